"""The command's view of the file system: `--write`, `--hide`, and the files of which it gets a copy.

Read `view.py` first. `fileplan.py` decides in the supervisor, and `filemounts.py` mounts in process 1.
"""
