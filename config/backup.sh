#!/bin/sh
# Writes /root/dnsproxy.tgz, and stops nothing. Run it as root. See "Back up" in docs/operations.md.
set -e; umask 077; cd /
work=$(mktemp -d -p /root); trap 'rm -r "$work"' EXIT
state=var/lib/dnsproxy
mkdir -p "$work/$state"
cp -r $state/. "$work/$state"
rm -f "$work/$state"/state.db* "$work/$state"/*.sock
# A plain copy of state.db can be torn while the daemon writes, so SQLite copies it.
! test -e $state/state.db || python3 -c 'import sqlite3, sys; sqlite3.connect(sys.argv[1]).backup(sqlite3.connect(sys.argv[2]))' \
  $state/state.db "$work/$state/state.db"
files=$(ls -d etc/dnsproxy* etc/systemd/system/dnsproxy* etc/systemd/system/*.d/dnsproxy.conf \
  etc/logrotate.d/dnsproxy etc/nftables.conf etc/sysconfig/nftables.conf 2>/dev/null || true)
tar czf "$work/dnsproxy.tgz" $files -C "$work" $state
mv "$work/dnsproxy.tgz" /root
