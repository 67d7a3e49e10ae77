{{/* The version whose defaults this installation has. The agent's ConfigMap remembers it. */}}
{{- define "dnsproxy.defaultsVersion" -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-agent") }}
{{- if .Values.agent.defaults }}
{{- .Values.agent.defaults }}
{{- else if $installed }}
{{- dig "metadata" "annotations" "dnsproxy/defaults" "0.2.0" $installed }}
{{- else if not (include "dnsproxy.seesCluster" .) }}
{{- /* `helm template` renders an upgrade exactly like a new installation, so it has to be told. */ -}}
0.2.0
{{- else if regexMatch "^v?0\\.[23]\\." (toString .Values.image.tag) }}
{{- /* An image before 0.4.0 would refuse the setting `defaults`. */ -}}
0.3.0
{{- else if regexMatch "^v?0\\.4\\." (toString .Values.image.tag) }}
{{- /* An image refuses the defaults of a later version. */ -}}
0.4.0
{{- else if regexMatch "^v?0\\.5\\." (toString .Values.image.tag) -}}
0.5.0
{{- else if regexMatch "^v?0\\.6\\." (toString .Values.image.tag) -}}
0.6.0
{{- else if regexMatch "^v?0\\.7\\." (toString .Values.image.tag) -}}
0.7.0
{{- else if regexMatch "^v?0\\.8\\." (toString .Values.image.tag) -}}
0.8.0
{{- else if regexMatch "^v?0\\.9\\." (toString .Values.image.tag) -}}
0.9.0
{{- else if regexMatch "^v?0\\.10\\." (toString .Values.image.tag) -}}
0.10.0
{{- else if regexMatch "^v?0\\.11\\." (toString .Values.image.tag) -}}
0.11.0
{{- else }}
{{- .Chart.AppVersion }}
{{- end }}
{{- end }}

{{/*
The agent's settings that select these defaults. `agent.settings` overrides them. The agent has the values of
each version (dnsproxy/defaults.py), but those of 0.3.0 are written out, so that its image can still read them.
*/}}
{{- define "dnsproxy.defaultSettings" -}}
{{- $version := include "dnsproxy.defaultsVersion" . }}
{{- if semverCompare ">=0.4.0" $version }}
defaults: {{ quote $version }}
{{- else if semverCompare ">=0.3.0" $version }}
firewall: {transparent: true}
kubernetes: {node_backends: deny, port_53: policy}
policy: {server_names: check}
{{- end }}
{{- end }}

{{/*
The controller's `defaults`, which its own ConfigMap remembers, since there may be no agent. It is empty for
versions before 0.6.0: they change nothing for DynDNS, and their charts did not write the setting.
*/}}
{{- define "dnsproxy.controllerDefaults" -}}
{{- $version := include "dnsproxy.defaultsVersion" . }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-controller") }}
{{- if and $installed (not .Values.agent.defaults) }}
{{- $version = dig "metadata" "annotations" "dnsproxy/defaults" "0.2.0" $installed }}
{{- end }}
{{- if semverCompare ">=0.6.0" $version }}{{ $version }}{{ end }}
{{- end }}

{{/* Not empty if the roles for namespaces are wanted. An upgrade must not give anybody new rights by itself. */}}
{{- define "dnsproxy.aggregatesRoles" -}}
{{- if kindIs "bool" .Values.aggregateRoles }}
{{- if .Values.aggregateRoles }}true{{ end }}
{{- else if not (include "dnsproxy.seesCluster" .) }}
{{- if semverCompare ">=0.4.0" (include "dnsproxy.defaultsVersion" .) }}true{{ end }}
{{- else if .Release.IsInstall -}}
true
{{- else }}
{{- /* An operator may have written a role of this name before the chart had one. */}}
{{- $role := lookup "rbac.authorization.k8s.io/v1" "ClusterRole" "" (print .Release.Name "-view") }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $role) .Release.Name }}true{{ end }}
{{- end }}
{{- end }}
