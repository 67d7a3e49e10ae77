# Loads the rules, and keeps the daemon running.
# With the line ends of Windows, the shell can run only a single line that ends in a comment.
if grep -q "$(printf '\r')" "$0"; then echo "cannot start: save start.sh and rules.nft with LF line ends, not CRLF" >&2; exit 1; fi #
set -eu
nft -f /etc/dnsproxy/rules.nft

# Docker's resolver asks the servers of this line from inside our network, unless they are written as host(ADDRESS).
servers=$(sed -n 's/^# ExtServers: \[\(.*\)\]$/\1/p' /etc/resolv.conf)
if [ -z "$servers" ]; then
    echo "cannot start: the engine lists no DNS servers in /etc/resolv.conf; this needs Docker 26 or newer" >&2
    exit 1
fi
for server in $servers; do
    case $server in
        host*) ;;
        *:*) nft add element inet allowlist forwarders6 "{ $server }" ;;
        *) nft add element inet allowlist forwarders4 "{ $server }" ;;
    esac
done

# This lets `app` start. The folder must not outlast the rules, which end with this container.
trap 'rmdir /run/gate/rules-loaded' EXIT
trap 'kill $! && wait; exit 0' TERM
mkdir -p /run/gate/rules-loaded

# If this container ended, `app` would have no network until its own restart. So the daemon restarts in here.
while true; do
    dnsproxy run &
    wait $! && code=0 || code=$?
    # A restart cannot fix an error in the files, or a missing capability or kernel feature.
    case $code in 3 | 5 | 6) exit "$code" ;; esac
    echo "dnsproxy ended with code $code; starting it again" >&2
    sleep 1
done
