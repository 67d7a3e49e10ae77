"""The bits of a packet's mark that tell how it has arrived. common.py and the bridge's table set them."""

# The sysctl bridge-nf-call-iptables, which Docker sets, brings packets between two ports of a bridge to the
# chains for routed ones. They look the same there, so a table of the family "bridge" marks them on their way.
BRIDGED = 0x10000000
# No route leads back to the sender through its interface. Before Linux 5.19 only prerouting can test that,
# and there DHCP and bridged packets must not be dropped yet.
UNROUTABLE = 0x20000000
# These two, and the bits that intercept.py and managed.py set in the bridge's table.
ALL_BITS = 0x3E000000
