"""A host for `dnsproxy exec`, with its servers and clients. These need root."""
