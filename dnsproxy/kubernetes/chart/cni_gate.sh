#!/bin/sh
# A chained CNI plugin that dnsproxy has installed. After a boot, it lets no pod start until the node's
# agent has loaded its rules, apart from those in the namespaces that the file $wanted lists.
PATH=$PATH:/usr/bin:/bin
networks=@NETWORKS@
copy=$networks/@COPY@
source=@SOURCE@
wanted=@WANTED@
opened=@OPENED@
refusal=@REFUSAL@

input=$(cat)
case $CNI_COMMAND in
    VERSION)
        echo '{"cniVersion":"1.0.0","supportedVersions":["0.3.0","0.3.1","0.4.0","1.0.0","1.1.0"]}'
        exit 0 ;;
    ADD) ;;
    *) exit 0 ;;
esac

# The agent was removed from this node, or no policy is enforced any more.
if [ ! -e "$wanted" ]; then
    if [ ! -e "$networks/00-multus.conf" ] && [ ! -e "$networks/00-multus.conflist" ]; then
        rm -f "$copy"
    elif [ -f "$copy" ] && [ ! -L "$copy" ] && [ -f "$networks/$source" ]; then
        # Multus may open the copy for each pod. As a link, it follows the network without us.
        case $source in *.conflist) ln -sf "$source" "$copy" ;; esac
    fi
fi

is_listed() {
    while read -r namespace; do
        case ";$CNI_ARGS;" in *";K8S_POD_NAMESPACE=$namespace;"*) return 0 ;; esac
    done
    return 1
}

seconds=0
while [ -e "$wanted" ] && [ ! -e "$opened" ] && ! is_listed <"$wanted"; do
    if [ $seconds -ge 5 ]; then
        printf '%s\n' "$refusal"
        exit 1
    fi
    sleep 1
    seconds=$((seconds + 1))
done

# Pass the result of the network plugin on. The CNI library sorts the keys, so only "type" follows it.
result=${input#*\"prevResult\":}
printf '%s\n' "${result%,\"type\":*}"
