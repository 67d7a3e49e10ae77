"""The keys of set elements."""

from dnsproxy.namemanager.elements import key_suffix


def key_of(address, protocol, port):
    """Return the key of address . protocol . port as nf_tables lays out a concatenation."""
    return address + key_suffix(protocol, port)
