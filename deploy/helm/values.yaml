# One release is one region. docs/guides/deploy/kubernetes.md has the procedures.

image:
  # Required. No image is published: build one with `make image`, and push it to your registry.
  repository: ""
  # Default: the version of the chart's program. Append @sha256:… to pin a digest.
  tag: ""
  # Names of Secrets.
  pullSecrets: []
  # Default: that of Kubernetes.
  pullPolicy: ""

# For all objects and pods, but not for the claims of volumes, whose template cannot change.
commonLabels: {}

# The same in all releases of a cluster. `id`, `partitions`, `tenants`, `homes` and `regions` cannot be changed later.
cluster:
  # Required. 1-63 of a-z 0-9 and -.
  id: ""
  # Default: those of the installed release, or 4 for a new one (docs/guides/capacity.md). Set it if you render with
  # `helm template` or Argo CD, which do not see the installed release.
  partitions: null
  # Which tenants may have keys: `registered` or `any`.
  tenants: registered
  # The homes that keys belong to, including those of the regions. Default: one for each region.
  homes: []
  # For a cluster that is created with several regions: all of them, each as {name, firstNodeId, host}, and `witness: true` for a
  # witness. The entry that `region` names replaces `firstNodeId` and `host` below.
  regions: []

# The next five describe the nodes of this release. `region`, `nodes` and `firstNodeId` cannot be changed later.
# Required. 1-32 of a-z 0-9 and -.
region: ""
nodes: 3
# The nodes have consecutive numbers from this one on. No other node of the cluster may have them, or ever have had them.
firstNodeId: 1
# The name at which nodes and clients reach a pod, with {n} for its number. Default: that of the headless service.
host: ""
# For a release that adds nodes to a running cluster: addresses of some of its nodes, as HOST:7401.
join: []

# For a release whose volume `holdfast restore` has written. Pass it to that release only, and keep it out of your values file.
restore:
  # The number of the restored node. The release then has only this node, whatever `nodes`, `firstNodeId` and cluster.regions say.
  node: 0

tls:
  # Required. A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. A renewal needs no restart.
  secretName: ""
  # A ConfigMap whose key ca.crt has the CAs to trust, in place of ca.crt of the Secret. Needed to replace a CA without an outage.
  caConfigMap: ""
  # The DNS name that the certificates of all nodes have, and no other. Default: node.<cluster.id>.holdfast.internal
  nodeName: ""
# Runs without access tokens, and without TLS unless tls.secretName is set. For trials.
insecure: false

# Further settings of the nodes, by their names in docs/reference/configuration.md, such as {log_format: json}. Those for
# addresses, the data directory, the node's certificate and the shape of the cluster are set by the chart, and refused here.
settings: {}

# A Secret whose key `root.key` has the root keys of docs/guides/personal-data.md. Only nodes get it, and read it when they start.
# Required for backups to a bucket.
rootKeySecret: ""

# A Secret whose key `checks.toml` has the file of docs/guides/checks.md. Only nodes get it. A change needs no restart.
checksSecret: ""

# Issuers of JWTs for services and for logins to the console, by name, with the fields in docs/reference/access.md.
issuers: {}

# An update replaces one pod at a time, and an admission policy stops it while another node is down. The policy is cluster-scoped. If you
# may not create it, set this: an update then replaces no pod, and you evict one after the other.
manualUpdates: false

# The volume of each node. Kubernetes refuses a change; the guide says how to enlarge volumes.
storage:
  size: 32Gi
  # Default: that of the Kubernetes cluster. `holdfast ctl plan capacity` says how fast its volumes have to be.
  className: ""

# `holdfast ctl plan capacity` computes what a workload needs. A CPU limit would delay heartbeats.
resources:
  requests: { cpu: "1", memory: 2Gi }
  limits: { memory: 2Gi }

# Labels of machines. One value of each gets at most a third of the nodes, rounded up. Further nodes stay pending.
spreadOver: [topology.kubernetes.io/zone, kubernetes.io/hostname]

# The Service of the API. Callers from outside Kubernetes also need an entry in networkPolicy.clients.
service:
  type: ClusterIP
  annotations: {}
# The Service that gives each node its name.
headlessService:
  annotations: {}

# Who may connect, as entries of `from` in a NetworkPolicy. Pods of the same cluster.id in this namespace need no entry.
networkPolicy:
  enabled: true
  # To the API of the nodes (7400) and to the gateway (8080). Default: all pods of this namespace.
  clients:
    - podSelector: {}
  # Nodes of other regions, to 7400 and 7401.
  peers: []
  # To the metrics (7402, 9464), which have no authentication.
  monitoring: []

# Needs the Prometheus Operator. The jobs are named as the alerts and dashboards expect.
podMonitor:
  enabled: false
  labels: {}

gateway:
  enabled: false
  replicas: 2
  # A Secret whose key `token` has a token of the role `service`.
  tokenSecret: ""
  # In place of tokenSecret: presents a token of its pod's serviceAccountName for this audience. Needs Kubernetes among `issuers`.
  tokenAudience: ""
  # A Secret with tls.crt and tls.key, for clients of the gateway.
  tlsSecret: ""
  # Serves clients without TLS, for an ingress or a mesh that provides it.
  insecure: false
  # TOML with the routes and further settings of docs/reference/gateway.md. The chart sets the addresses, TLS and the token.
  # Unless this sets `elsewhere`, that has the nodes of the other regions in cluster.regions.
  config: ""
  service:
    type: ClusterIP
    annotations: {}
  # Fields of `pod` for the gateways. Each replaces that field as a whole.
  pod: {}
  resources:
    requests: { cpu: 250m, memory: 1Gi }
    limits: { memory: 1Gi }

# In a cluster of several regions, enable it in one: each node has the data of all.
backup:
  enabled: false
  schedule: "17 * * * *"
  keep: 24
  # Bytes in a second, such as 200MiB. Default: 50 MB.
  maxSpeed: ""
  # A job is ended after this long. Allow twice the size of a node's data over maxSpeed, since a backup is also read back.
  deadlineSeconds: 10800
  # A folder in a bucket, such as s3://backups/holdfast, and a Secret with the variables of its provider.
  url: ""
  envSecret: ""
  # Or a PersistentVolumeClaim of your own, with room for `keep` + 1 backups.
  claimName: ""
  # A Secret whose key `token` has a token of the role `backup` (`operator` before version 12 of the cluster).
  tokenSecret: ""
  # Fields of `pod` for the job, such as a serviceAccountName that may write to the bucket. Each replaces that field as a whole.
  pod: {}
  resources:
    requests: { cpu: 100m, memory: 256Mi }
    limits: { memory: 256Mi }

# For all pods.
pod:
  labels: {}
  annotations: {}
  nodeSelector: {}
  affinity: {}
  tolerations: []
  priorityClassName: ""
  # A ServiceAccount of your own. Its token is not mounted.
  serviceAccountName: ""
  # Added to those of the chart, as Kubernetes writes them. A variable takes precedence over `settings`.
  env: []
  volumes: []
  volumeMounts: []
  # Set all three to null where the platform assigns them, as OpenShift does.
  securityContext: { runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }
  # "[::]" for pods with IPv6 addresses.
  listen: 0.0.0.0
