{{- $monitoring := .Values.monitoring | default dict }}
{{- $ports := dict }}
{{- if .Values.agent.enabled }}
{{- $_ := set $ports "agent" (int .Values.agent.metricsPort) }}
{{- end }}
{{- if .Values.controller.enabled }}
{{- $_ := set $ports "controller" 9353 }}
{{- end }}

{{- range $component, $port := $ports }}
{{- if and (not $port) (or $monitoring.podMonitor $monitoring.alerts) }}
{{- fail "monitoring needs the agent's metrics: set agent.metricsPort" }}
{{- end }}
{{- $job := print $.Release.Name "-" $component }}
{{- if $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "dnsproxy.metadata" (list $ $component) | nindent 2 }}
    {{- with $monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "dnsproxy.labels" (list $ $component) | nindent 6 }}
  # The agent's pod declares no port, so the address is built here.
  podMetricsEndpoints:
  - relabelings:
    - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_name], regex: {{ $component }}}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_ip], regex: "([^:]+)", targetLabel: __address__, replacement: "$1:{{ $port }}"}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_ip], regex: "(.*:.*)", targetLabel: __address__, replacement: "[$1]:{{ $port }}"}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
    - {action: replace, targetLabel: job, replacement: {{ $job }}}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "dnsproxy.metadata" (list $ $component) | nindent 2 }}
    {{- with $monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $.Files.Get (printf "alerts/%s.yaml" $component) | replace (print "job=\"dnsproxy-" $component) (print "job=\"" $job) | trim | nindent 2 }}
{{- end }}
{{- end }}
