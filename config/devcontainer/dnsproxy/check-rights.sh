# The entrypoint of `app`. It runs the command unless the container has a right that gets around the rules.
# compose.yaml may not show such a right: the dev container CLI adds those of features and of the image's label.
set -eu

refuse() {
    echo "cannot start: app has $1, which gets around the rules of dnsproxy." >&2
    echo "Remove it, or \`privileged\`, from compose.yaml, devcontainer.json, its features, or the image's label devcontainer.metadata." >&2
    exit 1
}

# Root can get every capability of the bounding set, whichever user runs this.
while read -r key value; do
    if [ "$key" = CapBnd: ]; then bounding_set=$((0x$value)); fi
done </proc/self/status

# Each has its number from linux/capability.h.
for capability in NET_ADMIN=12 NET_RAW=13 SYS_ADMIN=21 SYS_MODULE=16 SYS_RAWIO=17 DAC_READ_SEARCH=2 BPF=39; do
    if [ $((bounding_set >> ${capability#*=} & 1)) = 1 ]; then refuse "the capability ${capability%=*}"; fi
done

# An engine starts unrestricted containers. Its socket can be mounted under any name, or with its directory.
while read -r _ _ _ source target _; do
    case ${source##*/} in docker*.sock | podman.sock | containerd.sock) refuse "the socket $target" ;; esac
    for socket in "$target"/docker*.sock "$target/podman.sock" "$target/containerd.sock"; do
        if [ -S "$socket" ]; then refuse "the socket $socket"; fi
    done
done </proc/self/mountinfo
for socket in /var/run/docker*.sock; do    # On the host, it may have any name.
    if [ -S "$socket" ]; then refuse "the socket $socket"; fi
done

if [ $# = 0 ]; then
    echo "cannot start: app has no \`command\` in compose.yaml. Under this entrypoint, Docker ignores that of the image." >&2
    exit 1
fi
exec "$@"
