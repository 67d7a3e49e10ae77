# Made by `make generate` from the chart. Do not edit.
---
# Source: dnsproxy/templates/uninstall.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: dnsproxy-uninstall
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: uninstall
---
# Source: dnsproxy/templates/uninstall.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: dnsproxy-uninstall
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: uninstall
rules:
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [dnsproxy-agent, dnsproxy-cleanup]
  verbs: [get, delete]
---
# Source: dnsproxy/templates/uninstall.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: dnsproxy-uninstall
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: uninstall
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: dnsproxy-uninstall}
subjects:
- {kind: ServiceAccount, name: dnsproxy-uninstall, namespace: "kube-system"}
---
# Source: dnsproxy/templates/uninstall.yaml
# Firewall rules outlive their agent. A pod on each node removes them once the Job below has stopped
# the agents.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: dnsproxy-cleanup
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: cleanup
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: dnsproxy
      app.kubernetes.io/instance: "dnsproxy"
      app.kubernetes.io/component: cleanup
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dnsproxy
        app.kubernetes.io/instance: "dnsproxy"
        app.kubernetes.io/component: cleanup
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 2
      hostNetwork: true
      # Use the node's DNS servers, because the cluster's DNS may itself be a client of the agent.
      dnsPolicy: Default
      enableServiceLinks: false
      priorityClassName: "system-node-critical"
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {"operator":"Exists"}
      - {key: "dnsproxy/agent-not-ready", operator: Exists}
      imagePullSecrets: []
      volumes:
      - {name: run, emptyDir: {medium: Memory}}
      - {name: state, hostPath: {path: "/var/lib/dnsproxy", type: DirectoryOrCreate}}
      - {name: config, configMap: {name: dnsproxy-agent, optional: true}}
      containers:
      - name: cleanup
        args: [uninstall, node, /run/dnsproxy/removed]
        env: [{name: DNSPROXY_CONFIG, value: /etc/dnsproxy-agent/dnsproxy.yaml}]
        image: "localhost/dnsproxy:0.15.0"
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          # The directories on the node belong to root.
          runAsUser: 0
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
          capabilities: {drop: [ALL], add: ["NET_ADMIN","NET_BIND_SERVICE"]}
        volumeMounts:
        - {name: config, mountPath: /etc/dnsproxy-agent, readOnly: true}
        - {name: run, mountPath: /run/dnsproxy}
        - {name: state, mountPath: /var/lib/dnsproxy}
        readinessProbe:
          exec: {command: [test, -e, /run/dnsproxy/removed]}
          periodSeconds: 1
          timeoutSeconds: 10
---
# Source: dnsproxy/templates/uninstall.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: dnsproxy-uninstall
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: uninstall
spec:
  backoffLimit: 1
  template:
    spec:
      restartPolicy: Never
      serviceAccountName: dnsproxy-uninstall
      enableServiceLinks: false
      # Use the host network, so that neither a policy nor a failed agent can block this pod.
      hostNetwork: true
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {key: node-role.kubernetes.io/control-plane, operator: Exists}
      - {key: "dnsproxy/agent-not-ready", operator: Exists}
      imagePullSecrets: []
      containers:
      - name: uninstall
        image: "localhost/dnsproxy:0.15.0"
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        resources: {requests: {cpu: 10m, memory: 64Mi}}
        securityContext:
          runAsNonRoot: true
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
          capabilities: {drop: [ALL]}
        args: [uninstall, cluster, dnsproxy-agent, dnsproxy-cleanup]

