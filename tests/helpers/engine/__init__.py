"""The caches, the NameManager and the exchange, with stand-ins for the kernel and the network."""
