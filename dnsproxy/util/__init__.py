"""Helpers that know neither policies nor DNS messages, such as those for files, times and YAML."""
