#!/bin/sh
# Lifts all restrictions of dnsproxy, and needs no Python. `dnsproxy firewall save` has written this file.
# It goes on after an error, since the rules must also go if the disk is full or read-only.
mkdir -p /var/lib/dnsproxy-boot && touch /var/lib/dnsproxy-boot/switched-off
rm -f /var/lib/dnsproxy-boot/*.nft
systemctl stop --job-mode=ignore-dependencies 'dnsproxy.s*'
nft list tables | grep -E ' dnsproxy(-gate-.*|-ended)?$' | while read -r table; do nft "delete $table"; done
if test -e /etc/systemd/system/dnsproxy-rules.service; then   # after `init sets`
  systemctl stop dnsproxy-rules
  nft 'add table inet allowlist; delete table inet allowlist'
fi
if test -e /etc/resolv.conf.before-dnsproxy && grep -qx 'nameserver 127.0.0.1' /etc/resolv.conf; then
  mount --bind /etc/resolv.conf.before-dnsproxy /etc/resolv.conf
  systemctl try-restart systemd-resolved || true
fi
resolvectl flush-caches || true
if ! tables=$(nft list tables) || echo "$tables" | grep -E ' dnsproxy(-gate-.*|-ended)?$'; then
  echo 'The rules of dnsproxy could not be removed. Run this script as root, and see the errors above.'
  exit 1
fi
if ! test -e /var/lib/dnsproxy-boot/switched-off; then
  echo 'The disk cannot be written, so restricted services do not start, and the next boot is closed again.'
fi
echo 'The restrictions of dnsproxy are off. Start the services that have failed.'
echo 'After the repair, run `dnsproxy firewall on`.'
if mountpoint -q /etc/resolv.conf && test -e /etc/resolv.conf.before-dnsproxy; then
  echo 'Before that, run `umount /etc/resolv.conf`. If you reboot first, run this script again.'
fi
