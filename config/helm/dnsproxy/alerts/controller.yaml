groups:
- name: dnsproxy-controller
  rules:
  - alert: DnsproxyControllerDown
    expr: absent(up{job="dnsproxy-controller"} == 1)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: No dnsproxy controller is responding.
      description: DynDNS records are not updated. See the log of the controller's pod.
  - alert: DnsproxyRecordOutOfDate
    expr: dnsproxy_dyndns_in_sync{job="dnsproxy-controller"} == 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: The DynDNS record {{ $labels.host }} is not up to date.
      description: Run `kubectl describe domain` for the reason.
  - alert: DnsproxyRecordWrongInDns
    expr: dnsproxy_dyndns_dns_mismatch{job="dnsproxy-controller"} == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: DNS does not have the address that was published for {{ $labels.host }}.
      description: Another client may update the record. Run `kubectl describe domain` for both addresses.
