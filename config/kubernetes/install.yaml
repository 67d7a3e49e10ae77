# Made by `make generate` from the chart. Do not edit.
---
# Source: dnsproxy/templates/agent.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: dnsproxy-agent
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
---
# Source: dnsproxy/templates/agent.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: dnsproxy-agent
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
data:
  revision-93f81148e1e2: ""
  dnsproxy.yaml: |
    kubernetes:
      unknown: hold
    listen:
    - 127.0.0.1:334
    metrics:
      listen: '[::]:9353'
      public: true
    policy:
      directory: /etc/dnsproxy/policies.d
---
# Source: dnsproxy/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dnsproxy-agent
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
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
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [dnsproxy-agent], verbs: [get]}
---
# Source: dnsproxy/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: dnsproxy-agent
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dnsproxy-agent}
subjects:
- {kind: ServiceAccount, name: dnsproxy-agent, namespace: "kube-system"}
---
# Source: dnsproxy/templates/agent.yaml
apiVersion: v1
kind: Service
metadata:
  name: dnsproxy-agent
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
  annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9353"}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
  ports: [{name: metrics, port: 9353}]
---
# Source: dnsproxy/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: dnsproxy-agent
  namespace: "kube-system"
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: agent
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: dnsproxy
      app.kubernetes.io/instance: "dnsproxy"
      app.kubernetes.io/component: agent
  # The new pod starts while the old one still runs, and takes over its sockets. It declares no
  # ports, because the scheduler would find them in use.
  updateStrategy:
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dnsproxy
        app.kubernetes.io/instance: "dnsproxy"
        app.kubernetes.io/component: agent
      annotations:
        checksum/settings: 93f81148e1e265eb4605fd4801b2393aa840414b081b3c27daf472eaa5a0aa38
        kubectl.kubernetes.io/default-container: agent
    spec:
      serviceAccountName: dnsproxy-agent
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
      - name: config
        projected:
          sources:
          - configMap: {name: dnsproxy-agent}
      - {name: cni, hostPath: {path: "/var/lib/cni", type: DirectoryOrCreate}}
      - {name: networks, hostPath: {path: "/etc"}}
      - {name: plugins, hostPath: {path: "/opt"}}
      - {name: gate, hostPath: {path: /run/dnsproxy-gate, type: DirectoryOrCreate}}
      # The plugin is a shell script, so it is installed only if this folder has a shell.
      - {name: shell, hostPath: {path: /bin}}
      - {name: report, emptyDir: {medium: Memory}}
      containers:
      - name: agent
        args: [run, --take-over, --linger]
        env:
        - {name: DNSPROXY_CONFIG, value: /etc/dnsproxy-agent/dnsproxy.yaml}
        - {name: DNSPROXY_DAEMON_SET, value: kube-system/dnsproxy-agent}
        - {name: DNSPROXY_CNI_GATE, value: "true"}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - name: DNSPROXY_POD_SETTINGS
          value: |-
            kubernetes:
              unknown: hold
            listen:
            - 127.0.0.1:334
            metrics:
              listen: '[::]:9353'
              public: true
            policy:
              directory: /etc/dnsproxy/policies.d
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
        - {name: cni, mountPath: /var/lib/cni, readOnly: true}
        - {name: report, mountPath: /run/dnsproxy-report}
        resources: {"requests":{"cpu":"100m","memory":"128Mi"}}
        startupProbe:
          # During an upgrade, the old pod answers on the node's port. This socket appears when the new one has taken over.
          exec: {command: [test, -S, /run/dnsproxy/admin.sock]}
          periodSeconds: 2
          timeoutSeconds: 10
          failureThreshold: 300
        readinessProbe:
          httpGet: {host: 127.0.0.1, port: 9353, path: /readyz}
          periodSeconds: 15
          timeoutSeconds: 10
        # A restart does not help a slow agent, so only five minutes without any answer end it.
        livenessProbe:
          httpGet: {host: 127.0.0.1, port: 9353, path: /livez}
          periodSeconds: 30
          timeoutSeconds: 30
          failureThreshold: 10
      # A separate container, so that the process that reads queries cannot change programs on the node.
      - name: gate
        args: [chart, gate, "/etc/cni/net.d", "/opt/cni/bin", "/var/lib/dnsproxy", $(NODE_NAME)]
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        image: "localhost/dnsproxy:0.15.0"
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          # The directories on the node belong to root.
          runAsUser: 0
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
          capabilities: {drop: [ALL], add: []}
        volumeMounts:
        - {name: config, mountPath: /etc/dnsproxy-agent, readOnly: true}
        - {name: run, mountPath: /run/dnsproxy}
        - {name: state, mountPath: /var/lib/dnsproxy}
        - {name: networks, mountPath: "/node/etc"}
        - {name: plugins, mountPath: "/node/opt"}
        - {name: gate, mountPath: /run/dnsproxy-gate}
        - {name: shell, mountPath: /node/bin, readOnly: true}
        - {name: report, mountPath: /run/dnsproxy-report, readOnly: true}
        resources: {requests: {cpu: 5m, memory: 32Mi}}

---
# Source: dnsproxy/templates/roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dnsproxy-admin
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: roles
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- {apiGroups: [policy.dnsproxy], resources: [egresspolicies], verbs: ["create","update","patch","delete","deletecollection"]}
- {apiGroups: [cilium.io], resources: [ciliumnetworkpolicies], verbs: ["create","update","patch","delete","deletecollection"]}
---
# Source: dnsproxy/templates/roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dnsproxy-view
  labels:
    app.kubernetes.io/name: dnsproxy
    app.kubernetes.io/instance: "dnsproxy"
    app.kubernetes.io/component: roles
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
- {apiGroups: [policy.dnsproxy], resources: [egresspolicies], verbs: ["get","list","watch"]}
- {apiGroups: [cilium.io], resources: [ciliumnetworkpolicies], verbs: ["get","list","watch"]}
