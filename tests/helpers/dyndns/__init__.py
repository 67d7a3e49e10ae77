"""Stand-ins for a DynDNS provider and for other web servers."""
