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
{{- $image := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- /* An image up to 0.12 needs the setting `defaults`, which this chart does not write. A digest hides the version. */}}
{{- if regexMatch ":v?0[.]([0-9]|1[0-2])([^0-9]|$)" $image }}
{{- fail (printf "the image %q is too old for this chart, and would run with the unsafe defaults of 0.2.0: set image.tag to %s, or remove it. To go back to an earlier release, use `helm rollback`" $image .Chart.AppVersion) }}
{{- end -}}
image: {{ quote $image }}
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
A release that is always upgraded with `--reuse-values` keeps the values of its first chart, and lacks every
later key. So the templates read keys that came after 0.2.0 with a default of their own.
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
content as a key (dnsproxy/sources/pod_settings.py). So a pod that restarts during an upgrade keeps the settings
that were written for its image. These two take the settings.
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

{{- /*
Takes the name of the ConfigMap. Installed workloads have this volume as a projected one, so it keeps that type.
Server-side apply would leave the former type beside a new one once kubectl owns it, and the upgrade would fail.
*/}}
{{- define "dnsproxy.settingsVolume" -}}
- name: config
  projected:
    sources:
    - configMap: {name: {{ . }}}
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
