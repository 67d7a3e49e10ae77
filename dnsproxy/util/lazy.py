"""Puts off an import that takes long and that many runs do not need."""

from __future__ import annotations

from importlib import import_module


class LazyModule:
    """Stands for a module, which is imported at the first use of one of its names.

    Import the module itself under `TYPE_CHECKING`, so that mypy and the import contracts see it.
    Import the types of a dataclass's fields there too, by their names: from Python 3.15 on, `dataclass`
    looks up an annotation such as `module.Name`, and that would import the module.
    """

    def __init__(self, module: str) -> None:
        self.__module = module

    def __getattr__(self, name: str) -> object:
        value = getattr(import_module(self.__module), name)
        setattr(self, name, value)  # the next use is as fast as that of a module
        return value
