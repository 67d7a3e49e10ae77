# Build the image from the Dockerfile, and push it where the nodes can pull it.
image:
  repository: localhost/dnsproxy
  # Defaults to the version of the chart. The image must be newer than 0.12. The chart refuses an older
  # tag, but cannot tell the version of an image that is pinned by digest.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Audit mode: nothing is refused, and Events, `why` and `learn` show what would be.
audit: false

# Let the chart create the missing CRDs of the enabled components, and upgrade those that it has
# installed. It deletes none, and changes none of other programs. Use this together with Helm's --skip-crds.
# Without both, `helm install` creates all CRDs of the chart, and `helm upgrade` changes none. If the
# cluster then has a different CRD of the same name, even from another version of this chart, Helm 3
# leaves it alone. Helm 4 fails with a conflict, or replaces the CRD if Helm 4 had installed it.
manageCRDs: false

# Let the built-in role `view` read the policies and Domains of a namespace, and `admin` change them.
# Set it to false if the admin of a namespace must not allow more than your cluster-wide policies do.
aggregateRoles: true

# Create a PodMonitor and alert rules. This needs the CRDs of the Prometheus operator.
# The alerts fire if an agent or the controller is down or not ready, if a pod's rules cannot be loaded,
# if queries are lost, if the state cannot be written, or if a DynDNS record is wrong. The files in
# alerts/ also work as plain rule files, for jobs named dnsproxy-agent and dnsproxy-controller.
monitoring:
  podMonitor: false
  alerts: false
  # The labels by which your Prometheus selects them, such as {release: kube-prometheus-stack}.
  labels: {}

agent:
  enabled: true
  # Together with `enabled: false`, remove the agents and their firewall rules. You need this only
  # with `helm template`, because `helm upgrade` and `helm uninstall` do it automatically.
  cleanup: false
  # Settings of the daemon (docs/configuration.md), which override those of the chart. For example,
  # {kubernetes: {unknown: allow}} leaves new pods unrestricted while their node's agent is down.
  # The pod template has a copy of the settings, so after `kubectl rollout undo` the agents ignore the
  # newer ones in the ConfigMap dnsproxy-agent. They do use that ConfigMap if you edit it, and run
  # `kubectl rollout restart`. If you take the ConfigMap from another rendering of the chart, remove its
  # key revision-HASH, or the agents treat it as unedited.
  settings: {}
  # The port on each node for metrics and the probes, without authentication. Set 0 to disable it;
  # each probe then starts `dnsproxy health`, which takes several times the CPU of an idle agent.
  # The kubelet asks /readyz and /livez, and restarts an agent only after five minutes without an answer.
  metricsPort: 9353
  # Directories on the node: for the agent's state, and the container runtime's CNI cache.
  stateDirectory: /var/lib/dnsproxy
  cniDirectory: /var/lib/cni
  # After a node boots, keep its pods from starting until the agent has loaded its rules. While a
  # policy is enforced, this installs a CNI plugin in the two directories below.
  bootGate: true
  cniConfigDirectory: /etc/cni/net.d
  cniBinDirectory: /opt/cni/bin
  # Give nodes a NoSchedule taint with the key below while their agent is not ready. Running pods stay.
  # A small Deployment does that, and only it may change nodes. Change the key if your autoscaler expects
  # a certain prefix. If a node is tainted while you turn this off, run
  # `kubectl taint node NAME dnsproxy/agent-not-ready-`.
  taintNodes: false
  taintKey: dnsproxy/agent-not-ready
  # If SELinux is enforcing, the agent needs {type: spc_t} to access the node's directories.
  seLinuxOptions: {}
  priorityClassName: system-node-critical
  # On a full node, the agent may get no more than its request. For nodes with many pods whose names
  # change their addresses often, request 256Mi of memory, and 500m of CPU if these pods can use all CPUs
  # (docs/performance.md). An upgrade runs two agents on a node, so leave room for twice the request,
  # or Kubernetes may evict other pods. A CPU limit below 100m lowers the request to that limit.
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  nodeSelector: {kubernetes.io/os: linux}
  # Tolerate every taint, because pods on a node without an agent are unrestricted.
  tolerations: [{operator: Exists}]
  podAnnotations: {}

# DynDNS for Domain objects (docs/dyndns.md). It works without the agent.
controller:
  enabled: false
  # Only one replica is active at a time. The others are on standby.
  replicas: 1
  # Limit the controller to the Domains and Secrets of one namespace. Defaults to all namespaces.
  namespace: ""
  # Limit the controller to these Secrets. By default, it may read any Secret, but not list them.
  secretNames: []
  # The default update service, and other ones that a Domain may choose.
  endpoint: https://dyndns.strato.com/nic/update
  otherEndpoints: []
  # Where to detect the public address. A Domain may choose among these sources. Defaults to the
  # built-in web and DNS services.
  sources: {ipv4: [], ipv6: []}
  # Settings of the controller: the sections `log` and `dyndns` of docs/configuration.md.
  settings: {}
  env: []
  resources:
    requests: {cpu: 10m, memory: 96Mi}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []
