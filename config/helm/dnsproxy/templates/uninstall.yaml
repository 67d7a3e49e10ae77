{{- if .Values.agent.enabled }}
{{- $cleanup := list . "cleanup" }}
{{- $uninstall := list . "uninstall" }}
# Rules outlive their agent. A pod on each node removes them as soon as the Job below has ended the agents.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "dnsproxy.metadata" $cleanup | nindent 2 }}
  {{- include "dnsproxy.uninstallHook" 0 | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "dnsproxy.labels" $cleanup | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "dnsproxy.labels" $cleanup | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "dnsproxy.nodePod" . | nindent 6 }}
      containers:
      - name: cleanup
        args: [uninstall, node, /run/dnsproxy/removed]
        {{- include "dnsproxy.nodeContainer" . | nindent 8 }}
        readinessProbe:
          exec: {command: [test, -e, /run/dnsproxy/removed]}
          periodSeconds: 1
          timeoutSeconds: 10
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "dnsproxy.metadata" $uninstall | nindent 2 }}
  {{- include "dnsproxy.uninstallHook" 1 | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "dnsproxy.metadata" $uninstall | nindent 2 }}
  {{- include "dnsproxy.uninstallHook" 1 | nindent 2 }}
rules:
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ .Release.Name }}-agent], verbs: [delete]}
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ .Release.Name }}-cleanup], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "dnsproxy.metadata" $uninstall | nindent 2 }}
  {{- include "dnsproxy.uninstallHook" 1 | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-uninstall}
subjects:
- {kind: ServiceAccount, name: {{ .Release.Name }}-uninstall, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "dnsproxy.metadata" $uninstall | nindent 2 }}
  {{- include "dnsproxy.uninstallHook" 2 | nindent 2 }}
spec:
  backoffLimit: 1
  template:
    spec:
      serviceAccountName: {{ .Release.Name }}-uninstall
      restartPolicy: Never
      # No policy and no dead agent may hold this pod back.
      hostNetwork: true
      nodeSelector: {{ toJson .Values.agent.nodeSelector }}
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      containers:
      - name: uninstall
        args: [uninstall, cluster, {{ .Release.Name }}-agent, {{ .Release.Name }}-cleanup]
        {{- include "dnsproxy.image" . | nindent 8 }}
        securityContext:
          runAsNonRoot: true
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
          capabilities: {drop: [ALL]}
{{- end }}
