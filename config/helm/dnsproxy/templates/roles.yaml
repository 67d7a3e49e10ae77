{{- /*
Kubernetes adds these rules to its built-in roles, and `edit` and `admin` include `view`. Only `admin` may write,
because a policy can allow a pod more than the cluster-wide ones do.

Only `aggregateRoles: false` leaves the roles out. `--reuse-values` can pass on null or no value, which means true.
*/}}
{{- if and (ne (toString .Values.aggregateRoles) "false") (or .Values.agent.enabled .Values.controller.enabled) }}
{{- $verbsByRole := dict
  "view" (list "get" "list" "watch")
  "admin" (list "create" "update" "patch" "delete" "deletecollection") }}
{{- range $role, $verbs := $verbsByRole }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels:
    {{- include "dnsproxy.labels" (list $ "roles") | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules:
{{- if $.Values.agent.enabled }}
- {apiGroups: [policy.dnsproxy], resources: [egresspolicies], verbs: {{ toJson $verbs }}}
- {apiGroups: [cilium.io], resources: [ciliumnetworkpolicies], verbs: {{ toJson $verbs }}}
{{- end }}
{{- if $.Values.controller.enabled }}
- {apiGroups: [dyndns.contrib.strato.com], resources: [domains], verbs: {{ toJson $verbs }}}
{{- end }}
{{- end }}
{{- end }}
