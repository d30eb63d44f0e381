# The image of agents, controllers and routers, as REGISTRY/kvmesh:TAG. `make image` builds it; none is published.
image: kvmesh
imagePullPolicy: ""
imagePullSecrets: [] # as a subchart, global.imagePullSecrets and global.imageRegistry apply too
fullnameOverride: "" # the name of all objects, and of the socket's folder in /run. Default: the release's name
commonLabels: {} # for all objects and pods
# An existing Secret with the cluster key as cluster.key. For the ServiceMonitor, also its HTTP token as token.
secretName: kvmesh
serviceAccountName: "" # an existing one for all pods, such as one with an SCC on OpenShift. They call no API
# The gossip address of a mesh to join. Default: this release's own.
join: ""
logFormat: text # or json
probeTimeoutSeconds: 5 # of the liveness and readiness probes; raise it on nodes that stall

agent:
  enabled: true
  # The host memory cache: twice the KV cache of the node's GPUs. 64 suits one GPU of 48 GB; take 128 for each of 80 GB.
  memoryGiB: 64 # the pod gets 4 GiB more, 1 for each 128, and 1 for each 1024 of its disks
  extraMemoryGiB: 0 # for the pod beyond that, such as for a larger --map-entries
  hugePages: false # take it from the node's huge pages
  hugePageSize: 2Mi # must be the nodes' default, Hugepagesize in /proc/meminfo: 512Mi on Arm with pages of 64 KiB
  # Directories on the nodes' own drives, such as {path: /mnt/nvme/kvmesh, sizeGiB: 800}. They are given to user 7950.
  disks: []
  ephemeralDisks: false # true if those drives go away with their node: a stopping agent then drains to its peers
  # Instead of disks: an existing ReadWriteMany claim, such as {claimName: kv-cache, sizeGiB: 1000}. Each agent takes a
  # slot of that size there, which a later agent takes over. User 7950 must be able to write to the volume.
  sharedDisk: {}
  # A stopping agent writes its cache to its disks, or without one to its peers. The time that it gets follows from this.
  flushMiBPerSecond: 500
  rdma:
    enabled: false # needs an image with NIXL. Chunks then travel unencrypted (--bulk clear)
    resource: rdma/hca # as the device plugin names the NICs
    count: 1
    devices: "" # --nixl-devices
  # Keep chunks within each agent's zone, since clouds bill traffic between zones. The zone is the pod's label
  # topology.kubernetes.io/zone, which Kubernetes 1.35 and later copy from its node.
  zoneFromTopology: false
  hostNetwork: false # for RoCE without a secondary network
  seLinuxOptions: {} # {type: spc_t} where SELinux is enforcing: a hostPath is not relabelled. Engines need it, too
  cpu: "2"
  nodeSelector: {nvidia.com/gpu.present: "true"} # Helm adds yours to this label of NVIDIA's: set it to null to drop it
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  priorityClassName: "" # without a high one, an agent stays pending on a full node
  updateStrategy: {} # default: one node at a time. {type: OnDelete} upgrades an agent when you delete its pod
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  extraArgs: []
  extraEnv: [] # such as UCX_TLS
  extraVolumes: []
  extraVolumeMounts: []

# Agents on nodes without engines, which take what the others evict. Any value of `agent` can be set here too; those
# that are not set are the agents' own.
cacheNode:
  enabled: false
  memoryGiB: 256
  disks: []
  ephemeralDisks: false
  sharedDisk: {}
  # Instead of disks: persistent volumes, such as {sizeGiB: 2000, storageClassName: gp3}. The cache nodes then run as a
  # StatefulSet of `replicas` pods, whose cache outlives their nodes.
  volumeClaims: []
  replicas: 1
  podDisruptionBudget: {enabled: true, maxUnavailable: 1} # with volumeClaims
  nodeSelector: {kvmesh/cache-node: "true"} # label the nodes so, or set this one to null and add your own
  tolerations: []
  affinity: {}
  extraArgs: [] # repeat the agents' --quota here

controller:
  enabled: true
  replicas: 2
  mapEntries: 25000000 # 130 bytes each, at most
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 4Gi}
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  topologySpreadConstraints: [] # default: over hosts
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

router:
  enabled: false
  replicas: 2
  shutdownSeconds: 600 # for responses in flight
  accessLog: false
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 4Gi}
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  topologySpreadConstraints: [] # default: over hosts
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  extraArgs: []
  extraEnv: [] # such as SSL_CERT_FILE, with your CA in an extra volume
  extraVolumes: []
  extraVolumeMounts: []

# Limits who reaches the pods. Each list has peers as in a NetworkPolicy's `from`. It does not apply to hostNetwork.
networkPolicy:
  enabled: false
  meshFrom: [] # beside this release's pods: those of releases that join it, and the nodes with agent.hostNetwork
  clientsFrom: [] # of the router, and so of the engines. Default: this namespace
  monitoringFrom: [] # of metrics, web UI and HTTP API. Default: this namespace

monitoring:
  serviceMonitor: false # with a PrometheusRule of the alerts; needs the Prometheus Operator
  dashboard: false # a ConfigMap for Grafana's sidecar
  labels: {} # by which your Prometheus selects them, such as {release: kube-prometheus-stack}
