{{- if .Values.agent.enabled }}
{{- $agent := list . "agent" }}
{{- /* `--reuse-values` passes on no value from an earlier chart, which means true. */}}
{{- $hasGate := ne (toString .Values.agent.bootGate) "false" }}
{{- $settings := include "dnsproxy.agentSettings" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "dnsproxy.metadata" $agent | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Name }}-agent
  labels:
    {{- include "dnsproxy.labels" $agent | nindent 4 }}
rules:
- {apiGroups: [""], resources: [pods, namespaces, nodes, services], verbs: [list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
- {apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list, watch]}
- {apiGroups: [policy.dnsproxy], resources: [egresspolicies], verbs: [list, watch]}
- apiGroups: [cilium.io]
  resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies, ciliumcidrgroups]
  verbs: [list, watch]
- {apiGroups: [policy.dnsproxy], resources: [egresspolicies/status], verbs: [patch]}
- apiGroups: [cilium.io]
  resources: [ciliumnetworkpolicies/status, ciliumclusterwidenetworkpolicies/status]
  verbs: [patch]
- {apiGroups: [""], resources: [events], verbs: [create, patch]}
# `why` names the NetworkPolicy that blocks a connection.
- {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list]}
# When an agent exits, it checks whether its node will get a new one.
- {apiGroups: [""], resources: [nodes], verbs: [get]}
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ .Release.Name }}-agent], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Name }}-agent
  labels:
    {{- include "dnsproxy.labels" $agent | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Name }}-agent}
subjects:
- {kind: ServiceAccount, name: {{ .Release.Name }}-agent, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "dnsproxy.metadata" $agent | nindent 2 }}
data:
  {{ include "dnsproxy.revisionKey" $settings }}: ""
  dnsproxy.yaml: |
    {{- $settings | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "dnsproxy.metadata" $agent | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "dnsproxy.labels" $agent | nindent 6 }}
  # The new pod starts while the old one still runs, and takes over its sockets. It declares no
  # ports, because the scheduler would find them in use.
  updateStrategy:
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        {{- include "dnsproxy.labels" $agent | nindent 8 }}
      annotations:
        checksum/settings: {{ $settings | sha256sum }}
        {{- if $hasGate }}
        kubectl.kubernetes.io/default-container: agent
        {{- end }}
        {{- with .Values.agent.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}-agent
      {{- include "dnsproxy.nodePod" . | nindent 6 }}
      {{- include "dnsproxy.settingsVolume" (print .Release.Name "-agent") | nindent 6 }}
      - {name: cni, hostPath: {path: {{ quote .Values.agent.cniDirectory }}, type: DirectoryOrCreate}}
      {{- $networks := .Values.agent.cniConfigDirectory | default "/etc/cni/net.d" }}
      {{- $plugins := .Values.agent.cniBinDirectory | default "/opt/cni/bin" }}
      {{- /* The default folders may be missing on a read-only disk, so their parents are mounted. */}}
      {{- $networksMount := ternary "/etc" $networks (eq $networks "/etc/cni/net.d") }}
      {{- $pluginsMount := ternary "/opt" $plugins (eq $plugins "/opt/cni/bin") }}
      {{- if $hasGate }}
      - {name: networks, hostPath: {path: {{ quote $networksMount }}}}
      - {name: plugins, hostPath: {path: {{ quote $pluginsMount }}}}
      - {name: gate, hostPath: {path: /run/dnsproxy-gate, type: DirectoryOrCreate}}
      # The plugin is a shell script, so it is installed only if this folder has a shell.
      - {name: shell, hostPath: {path: /bin}}
      - {name: report, emptyDir: {medium: Memory}}
      {{- end }}
      containers:
      - name: agent
        args: [run, --take-over, --linger]
        env:
        - {name: DNSPROXY_CONFIG, value: /etc/dnsproxy-agent/dnsproxy.yaml}
        - {name: DNSPROXY_DAEMON_SET, value: {{ .Release.Namespace }}/{{ .Release.Name }}-agent}
        {{- if $hasGate }}
        - {name: DNSPROXY_CNI_GATE, value: "true"}
        {{- end }}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        {{- include "dnsproxy.settingsVariable" $settings | nindent 8 }}
        {{- include "dnsproxy.nodeContainer" (list . "NET_ADMIN" "NET_BIND_SERVICE") | nindent 8 }}
        - {name: cni, mountPath: /var/lib/cni, readOnly: true}
        {{- if $hasGate }}
        - {name: report, mountPath: /run/dnsproxy-report}
        {{- end }}
        resources: {{ include "dnsproxy.agentResources" . }}
        {{- include "dnsproxy.agentProbes" . | nindent 8 }}
      {{- if $hasGate }}
      # A separate container, so that the process that reads queries cannot change programs on the node.
      - name: gate
        args: [chart, gate, {{ quote $networks }}, {{ quote $plugins }}, {{ quote .Values.agent.stateDirectory }}, $(NODE_NAME)]
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        {{- include "dnsproxy.nodeContainer" (list .) | nindent 8 }}
        - {name: networks, mountPath: {{ print "/node" $networksMount | quote }}}
        - {name: plugins, mountPath: {{ print "/node" $pluginsMount | quote }}}
        - {name: gate, mountPath: /run/dnsproxy-gate}
        - {name: shell, mountPath: /node/bin, readOnly: true}
        - {name: report, mountPath: /run/dnsproxy-report, readOnly: true}
        resources: {requests: {cpu: 5m, memory: 32Mi}}
      {{- end }}
{{- with .Values.agent.metricsPort }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "dnsproxy.metadata" $agent | nindent 2 }}
  annotations: {prometheus.io/scrape: "true", prometheus.io/port: {{ quote . }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "dnsproxy.labels" $agent | nindent 4 }}
  ports: [{name: metrics, port: {{ . }}}]
{{- end }}
{{- end }}
