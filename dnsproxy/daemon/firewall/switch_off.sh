#!/bin/sh
# Lifts all restrictions of dnsproxy, and needs no Python. `dnsproxy firewall save` has written this file.
set -e
mkdir -p /var/lib/dnsproxy-boot && touch /var/lib/dnsproxy-boot/switched-off
rm -f /var/lib/dnsproxy-boot/*.nft
systemctl stop --job-mode=ignore-dependencies 'dnsproxy.s*'
nft list tables | grep -E ' dnsproxy(-gate-.*)?$' | while read -r table; do nft "delete $table"; done
if test -e /etc/systemd/system/dnsproxy-rules.service; then   # after `init sets`
  systemctl stop dnsproxy-rules
  nft 'add table inet allowlist; delete table inet allowlist'
fi
if test -e /etc/resolv.conf.before-dnsproxy && grep -qx 'nameserver 127.0.0.1' /etc/resolv.conf; then
  mount --bind /etc/resolv.conf.before-dnsproxy /etc/resolv.conf
  systemctl try-restart systemd-resolved || true
fi
resolvectl flush-caches || true
echo 'The restrictions of dnsproxy are off. Start the services that have failed.'
echo 'After the repair, run `dnsproxy firewall on`.'
if mountpoint -q /etc/resolv.conf && test -e /etc/resolv.conf.before-dnsproxy; then
  echo 'Before that, run `umount /etc/resolv.conf`. If you reboot first, run this script again.'
fi
