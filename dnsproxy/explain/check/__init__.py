"""The notes of `check` on policies that are valid, but may not do what their author expects."""
