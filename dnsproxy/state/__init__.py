"""The database on disk, which carries caches and sources over a restart. Read `keeper.py` first."""
