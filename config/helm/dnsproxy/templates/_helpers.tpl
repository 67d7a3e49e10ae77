{{/* The labels of a component, also its selector. Takes (list $ "agent"). */}}
{{- define "dnsproxy.labels" -}}
app.kubernetes.io/name: dnsproxy
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name, namespace and labels of a component's object. Takes the same. */}}
{{- define "dnsproxy.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "dnsproxy.labels" . | nindent 2 }}
{{- end }}

{{/* Empty under `helm template`, and so under Argo CD, where `lookup` finds nothing. */}}
{{- define "dnsproxy.seesCluster" -}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}true{{ end }}
{{- end }}

{{- define "dnsproxy.image" -}}
{{- /* A colon before the last slash is a port. After `@sha256`, the tag is the digest. */ -}}
{{- if regexMatch ":[^/@]*$" .Values.image.repository }}
{{- fail (printf "image.repository %q must not contain a tag: move it to image.tag" .Values.image.repository) }}
{{- end }}
{{- if regexMatch "^v?0\\.([0-9]|1[0-2])\\." (toString .Values.image.tag) }}
{{- fail "this chart needs an image newer than 0.12: remove image.tag, or use the chart of that release" }}
{{- end -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "dnsproxy.agentSettings" -}}
{{- $settings := dict
  "listen" (list "127.0.0.1:334")
  "kubernetes" (dict "unknown" "hold")
  "policy" (dict "directory" "/etc/dnsproxy/policies.d") }}
{{- with .Values.agent.metricsPort }}
{{- $_ := set $settings "metrics" (dict "listen" (printf "[::]:%d" (int .)) "public" true) }}
{{- end }}
{{- $settings = mergeOverwrite $settings (deepCopy .Values.agent.settings) }}
{{- if .Values.audit }}
{{- $_ := set $settings.policy "enforcement" "audit" }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{/*
Under `helm upgrade --reuse-values`, the values lack every key that the previous chart did not have. So the
templates read keys that came after 0.2.0 with a default of their own.
*/}}
{{- define "dnsproxy.taintKey" -}}
{{- .Values.agent.taintKey | default "dnsproxy/agent-not-ready" }}
{{- end }}

{{- define "dnsproxy.taintToleration" -}}
{key: {{ include "dnsproxy.taintKey" . | quote }}, operator: Exists}
{{- end }}

{{/* What the agent's pod and the one that removes its rules have in common. It ends within `volumes`. */}}
{{- define "dnsproxy.nodePod" -}}
hostNetwork: true
# Use the node's DNS servers, because the cluster's DNS may itself be a client of the agent.
dnsPolicy: Default
enableServiceLinks: false
priorityClassName: {{ .Values.agent.priorityClassName | quote }}
nodeSelector: {{ toJson .Values.agent.nodeSelector }}
tolerations:
{{- range .Values.agent.tolerations }}
- {{ toJson . }}
{{- end }}
- {{ include "dnsproxy.taintToleration" . }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- with .Values.agent.seLinuxOptions }}
securityContext: {seLinuxOptions: {{ toJson . }}}
{{- end }}
volumes:
- {name: run, emptyDir: {medium: Memory}}
- {name: state, hostPath: {path: {{ quote .Values.agent.stateDirectory }}, type: DirectoryOrCreate}}
{{- end }}

{{/* The same for their containers. It ends within `volumeMounts`. Takes (list $ capabilities). */}}
{{- define "dnsproxy.nodeContainer" -}}
{{ include "dnsproxy.image" (first .) }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  # The directories on the node belong to root.
  runAsUser: 0
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  seccompProfile: {type: RuntimeDefault}
  capabilities: {drop: [ALL], add: {{ toJson (rest .) }}}
volumeMounts:
- {name: config, mountPath: /etc/dnsproxy-agent, readOnly: true}
- {name: run, mountPath: /run/dnsproxy}
- {name: state, mountPath: /var/lib/dnsproxy}
{{- end }}

{{/* A pod that only talks to the API server. It ends within its container.
Takes (list $ "agent" "component"), where "agent" or "controller" selects the nodes on which it runs. */}}
{{- define "dnsproxy.clientPod" -}}
{{- $root := first . -}}
serviceAccountName: {{ $root.Release.Name }}-{{ last . }}
enableServiceLinks: false
{{- if eq (index . 1) "agent" }}
# Use the host network, so that neither a policy nor a failed agent can block this pod.
hostNetwork: true
nodeSelector: {{ toJson $root.Values.agent.nodeSelector }}
tolerations:
- {key: node-role.kubernetes.io/control-plane, operator: Exists}
- {{ include "dnsproxy.taintToleration" $root }}
{{- else }}
nodeSelector: {{ toJson $root.Values.controller.nodeSelector }}
tolerations: {{ toJson $root.Values.controller.tolerations }}
{{- end }}
imagePullSecrets: {{ toJson $root.Values.imagePullSecrets }}
containers:
- name: {{ last . }}
  {{- include "dnsproxy.image" $root | nindent 2 }}
  terminationMessagePolicy: FallbackToLogsOnError
  resources: {requests: {cpu: 10m, memory: 64Mi}}
  securityContext:
    runAsNonRoot: true
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    seccompProfile: {type: RuntimeDefault}
    capabilities: {drop: [ALL]}
{{- end }}

{{/* Makes an object a hook, unless the event is empty. Takes (list event weight). */}}
{{- define "dnsproxy.hook" -}}
{{- if first . }}
  annotations:
    helm.sh/hook: {{ first . }}
    helm.sh/hook-weight: {{ last . | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- end }}

{{- /*
A pod gets its settings twice: from the ConfigMap, which an operator may edit, and from its own template, which
`kubectl rollout undo` restores. It uses the template's copy while the ConfigMap has the checksum of its own
content as a key (dnsproxy/sources/pod_settings.py). These two take the settings.
*/}}
{{- define "dnsproxy.revisionKey" -}}
revision-{{ sha256sum . | trunc 12 }}
{{- end }}

{{- /* This is no annotation, because log collectors pass those on. The kubelet turns `$$` into `$`. */}}
{{- define "dnsproxy.settingsVariable" -}}
- name: DNSPROXY_POD_SETTINGS
  value: |-
    {{- replace "$" "$$" . | nindent 4 }}
{{- end }}

{{- define "dnsproxy.settingsVolume" -}}
- name: config
  projected:
    sources:
    - configMap: {name: {{ .name }}}
{{- end }}

{{/* The agent's resources. Kubernetes refuses a request above the limit, so a lower limit replaces the default request. */}}
{{- define "dnsproxy.agentResources" -}}
{{- $resources := deepCopy (.Values.agent.resources | default dict) }}
{{- $limit := ($resources.limits).cpu }}
{{- if and $limit (eq (toString ($resources.requests).cpu) "100m") }}
{{- $cores := float64 (trimSuffix "m" (toString $limit)) }}
{{- if hasSuffix "m" (toString $limit) }}
{{- $cores = divf $cores 1000 }}
{{- end }}
{{- if lt $cores 0.1 }}
{{- $_ := set $resources.requests "cpu" $limit }}
{{- end }}
{{- end }}
{{- toJson $resources }}
{{- end }}
