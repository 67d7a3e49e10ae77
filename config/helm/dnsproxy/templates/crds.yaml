{{- /*
With `manageCRDs`, this takes the place of Helm's own handling of crds/, which never upgrades a CRD, and in
Helm 4 fails at one of another program. It needs a value because a template cannot see --skip-crds.

Only the CRDs of enabled components are managed. None is part of the release, so Helm never deletes one.

    missing             a hook creates it
    ours, and older     a Job upgrades it: Helm cannot change an object that it does not own
    anything else       is left alone

Without a cluster to look at, nothing is rendered.
*/}}
{{- $outdated := list }}
{{- if and .Values.manageCRDs (include "dnsproxy.seesCluster" .) }}
{{- range $path, $_ := .Files.Glob "crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- if eq $crd.spec.names.kind "Domain" | ternary $.Values.controller.enabled $.Values.agent.enabled }}
{{- $installed := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $crd.metadata.name }}
{{- if $installed }}
{{- $signature := dig "schema" "openAPIV3Schema" "description" "" (first $installed.spec.versions) }}
{{- if regexMatch "^Defined by dnsproxy [0-9]+[.][0-9]+[.][0-9]+$" $signature }}
{{- if splitList " " $signature | last | semverCompare (print "<" $.Chart.AppVersion) }}
{{- $outdated = append $outdated $crd.metadata.name }}
{{- end }}
{{- end }}
{{- else }}
{{- $_ := set $crd.metadata "annotations" (dict "helm.sh/hook" "pre-install,pre-upgrade") }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- if $outdated }}
{{- $crds := list . "crds" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "dnsproxy.metadata" $crds | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Name }}-crds
  labels:
    {{- include "dnsproxy.labels" $crds | nindent 4 }}
rules:
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: {{ toJson $outdated }}
  verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Name }}-crds
  labels:
    {{- include "dnsproxy.labels" $crds | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Name }}-crds}
subjects:
- {kind: ServiceAccount, name: {{ .Release.Name }}-crds, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each revision has its own.
  name: {{ .Release.Name }}-crds-{{ .Release.Revision }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "dnsproxy.labels" $crds | nindent 4 }}
spec:
  ttlSecondsAfterFinished: 86400
  template:
    spec:
      restartPolicy: OnFailure
      {{- include "dnsproxy.clientPod" (list . (ternary "agent" "controller" .Values.agent.enabled) "crds") | nindent 6 }}
        args: {{ concat (list "chart" "crds") $outdated | toJson }}
{{- end }}
