groups:
- name: dnsproxy-agent
  rules:
  - alert: DnsproxyAgentDown
    expr: up{job="dnsproxy-agent"} == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: The dnsproxy agent on {{ $labels.node }} is not responding.
      description: Pods with a policy have no DNS there, and new pods have no network. See the agent's log.
  - alert: DnsproxyAgentsMissing
    expr: absent(up{job="dnsproxy-agent"})
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: Prometheus finds no dnsproxy agent.
      description: If the DaemonSet was deleted, its rules are still on the nodes. Install it again.
  - alert: DnsproxyAgentNotReady
    expr: dnsproxy_ready{job="dnsproxy-agent"} == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: The dnsproxy agent on {{ $labels.node }} is not ready.
      description: It may not be enforcing policies. Run `dnsproxy status` in its pod for the reason.
  - alert: DnsproxyPodsClosed
    expr: dnsproxy_endpoints_closed{job="dnsproxy-agent"} > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Pods on {{ $labels.node }} are blocked because their rules cannot be loaded.
      description: Run `kubectl get events -A --field-selector reason=RulesNotLoaded` to see which.
  - alert: DnsproxyQueriesLost
    expr: dnsproxy_interfaces_losing_queries{job="dnsproxy-agent"} > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: DNS queries of pods on {{ $labels.node }} do not reach the dnsproxy agent.
      description: Another firewall probably drops them. Run `dnsproxy status` in the agent's pod.
  - alert: DnsproxyStateNotSaved
    expr: dnsproxy_store_problem{job="dnsproxy-agent"} == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The dnsproxy agent on {{ $labels.node }} cannot save its state.
      description: A restart would close the addresses that pods have looked up. Check the node's disk.
