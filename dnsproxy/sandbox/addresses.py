"""The addresses inside a sandbox, IPv4 first. The command cannot reach the same ones outside.

They are the last of the range for benchmarks (RFC 2544), whose beginning some VPN clients use.
"""

PREFIX_LENGTHS = (30, 64)
GATEWAY, COMMAND = ("198.19.255.249", "fd53:6578:6563::1"), ("198.19.255.250", "fd53:6578:6563::2")
UPLINK, GATEWAY_OUTSIDE = ("198.19.255.253", "fd53:6578:6563:1::1"), ("198.19.255.254", "fd53:6578:6563:1::2")
