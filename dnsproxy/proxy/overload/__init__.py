"""What keeps one sender's flood from delaying the others. Read `floods.py` first.

Each file guards another resource; docs/design/floods.md compares them.
"""
