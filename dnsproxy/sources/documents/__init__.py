"""From the texts of policies, endpoints and lists to the statements of `rules/`. Read `loading.py` first.

- The models of the documents: `documents.py` has ours and `cilium.py` Cilium's, and both use `fields.py`.
- From models to statements: `readers.py` chooses `native_reader.py` or `cilium_reader.py`.
- Files: `parsing.py` keeps the result of each file from one reload to the next, and `both_versions.py` joins
  the two versions of a held file.
- Lists in files: `lists.py` and `list_reader.py`.
- Likely mistakes: `lint.py`, `spelling.py`, `unmatched.py`, `unknown_labels.py`, `reshaping.py` and
  `manifests.py`.

The callers bring the texts: `sources/folder.py` and `sources/list_files.py` read them from the disk.
"""
