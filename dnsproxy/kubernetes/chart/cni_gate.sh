#!/bin/sh
# A chained CNI plugin that dnsproxy has installed. After a boot, it lets no pod start until the node's
# agent has loaded its rules.
PATH=$PATH:/usr/bin:/bin
network=@NETWORK@
wanted=@WANTED@
opened=@OPENED@

input=$(cat)
case $CNI_COMMAND in
    VERSION)
        echo '{"cniVersion":"1.0.0","supportedVersions":["0.3.0","0.3.1","0.4.0","1.0.0","1.1.0"]}'
        exit 0 ;;
    ADD) ;;
    *) exit 0 ;;
esac

# The agent was removed from this node, or no policy is enforced any more.
[ -e "$wanted" ] || rm -f "$network"

seconds=0
while [ -e "$wanted" ] && [ ! -e "$opened" ]; do
    if [ $seconds -ge 5 ]; then
        echo '{"cniVersion":"1.0.0","code":11,"msg":"the dnsproxy agent of this node has not loaded its rules since the boot",'
        echo "\"details\":\"to start pods without restrictions, delete the file cni-gate in the agent's state directory\"}"
        exit 1
    fi
    sleep 1
    seconds=$((seconds + 1))
done

# Pass the result of the network plugin on. The CNI library sorts the keys, so only "type" follows it.
result=${input#*\"prevResult\":}
printf '%s\n' "${result%,\"type\":*}"
