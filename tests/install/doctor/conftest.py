"""The checks of `dnsproxy doctor` read settings, which must not lead them to this machine's files."""

from helpers.isolation import private_default_paths as private_default_paths  # noqa: PLC0414 - a fixture
