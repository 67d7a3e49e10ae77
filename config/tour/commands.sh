# The prompt of the tour's shell, and its commands.
PS1='tour$ '

# on MACHINE COMMAND...: runs a command on laptop, runner or internet.
on() {
    nsenter --net="/run/netns/$1" "${@:2}"
}

# connect MACHINE NAME|ADDRESS: opens a TCP connection to port 80, and keeps it open until `disconnect`.
connect() {
    local machine=$1 address=${2:?usage: connect MACHINE NAME|ADDRESS}
    if [[ $address = *[a-z]* ]]; then
        address=$(on "$machine" dig +short @10.0.0.1 "$2" | tail -n 1)
        [ -n "$address" ] || { echo "$2: no address"; return 1; }
    fi
    # bash opens the socket, and leaves it to a process in the background.
    local hold='exec 3<>"/dev/tcp/$0/80" || exit; sleep infinity >/dev/null 2>&1 & echo $! >>~/connections'
    local error
    if error=$(on "$machine" setsid --wait bash -c "$hold" "$address" 2>&1); then
        echo "$address: connected"
    else
        echo "$address: ${error##*: }"
        return 1
    fi
}

# disconnect: closes all those connections.
disconnect() {
    [ -e ~/connections ] || return 0
    xargs kill <~/connections
    rm ~/connections
}

# waiting_for WHAT: says what the tour waits for, and pauses. The line goes with the end of the pause.
waiting_for() {
    local line="$(date +%T) waiting for $1"
    printf '%s' "$line" >&2
    sleep 2
    printf '\r%*s\r' "${#line}" '' >&2
}

# await TEXT COMMAND...: repeats a command until its output has the text, and prints that output.
await() {
    local output
    until output=$("${@:2}" 2>&1); [[ $output = *"$1"* ]]; do
        waiting_for "\"$1\" from $2, which can take a few minutes"
    done
    echo "$output"
}
