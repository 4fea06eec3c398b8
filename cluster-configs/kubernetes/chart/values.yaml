# One release is one region of a cluster. docs/operate/kubernetes.md explains the steps.

# The name of the cluster, the same in all regions. It cannot be changed later.
cluster: helixflow
# The name of this region. Required.
region: ""
# gRPC addresses of coordinators in other regions. Without any, coordinator 1 founds a new cluster.
join: []

image:
  # Required: where you have pushed the image of ../Dockerfile.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullSecrets: []

# The DNS domain of the Kubernetes cluster, and whether its pods have IPv6 addresses first.
clusterDomain: cluster.local
ipv6: false

coordinators:
  # One pod for each id, in this order. An id is used once in the life of a cluster, and a new one is above all earlier ones.
  ids: [1, 2, 3]
  # The label of the machines over whose values the pods are spread.
  topologyKey: topology.kubernetes.io/zone
  # How long the streams of a stopping coordinator may go on.
  drainTimeoutSeconds: 600
  storage: 10Gi
  # Default: the default class.
  storageClassName: ""
  resources:
    requests: {cpu: "1", memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # Further keys of cluster-configs/coordinator.toml, as TOML.
  config: ""
  # Added to coordinators only: record keys, database passwords, credentials for backups, a public certificate.
  env: []
  volumes: []
  volumeMounts: []
  # For a cloud identity, such as eks.amazonaws.com/role-arn.
  serviceAccountAnnotations: {}
  # With a domain, each coordinator gets a load balancer and the name POD.DOMAIN, at which other regions reach it.
  expose:
    domain: ""
    # These keep the load balancers in the private network at AWS, Azure and Google Cloud, and open them to its other regions.
    annotations:
      service.beta.kubernetes.io/aws-load-balancer-scheme: internal
      service.beta.kubernetes.io/aws-load-balancer-internal: "true"
      service.beta.kubernetes.io/azure-load-balancer-internal: "true"
      networking.gke.io/load-balancer-type: Internal
      networking.gke.io/internal-load-balancer-allow-global-access: "true"

nodes:
  # True: privileged pods that lower the clocks of hot GPUs. False: pods without privileges that only read the GPUs.
  setClocks: true
  # The folder of each machine for model files, the engines' kernel caches and the record of clock limits. With "", a pod loses them
  # when it is replaced.
  # Pods without privileges need "", or a folder that belongs to the user 65532.
  hostPath: /var/lib/helixflow
  # How many nodes restart at the same time. Keep it below the number of replicas of each model.
  maxUnavailable: 1
  # How long the streams of a stopping replica may finish on its engine, before they continue on another one.
  drainTimeoutSeconds: 600
  # Whether nodes may reach each other on all ports, which a replica on several machines needs (docs/serve/multi-node.md). That traffic is
  # neither encrypted nor authenticated.
  multiNode: false
  priorityClassName: ""
  # Added to nodes only. Their pods are privileged, and engines inherit the variables.
  env: []
  volumes: []
  volumeMounts: []
  # For a cloud identity, such as eks.amazonaws.com/role-arn.
  serviceAccountAnnotations: {}
  # One DaemonSet each; no machine may be in two. A pool may also have:
  #   enabled       false leaves it out
  #   nodeSelector  labels besides that of the vendor's GPU Operator
  #   tolerations   besides that of the vendor's GPUs
  #   gpus          how many GPUs a pod reserves: all of its machine
  #   groups        numbers of the groups that own the devices, for pods without privileges
  #   rdma          the resource of an RDMA device plugin, such as rdma/rdma_shared_device_a; pods may then lock memory too
  #   networks      further networks of the pods, as Multus names them
  #   runtimeClassName, image, resources
  #   config        further keys of cluster-configs/node.toml, as TOML
  pools:
    nvidia: {vendor: nvidia}
    amd: {vendor: amd}

# The models to serve, as in the file for `helixflow apply` (docs/serve/deployments.md), so `--values` takes that file. A Job applies them
# after each install and upgrade. Give them to one region only.
deployments: {}
apply:
  # Whether to remove every model that `deployments` does not list. Nothing is removed while it is empty.
  prune: false
  # Whether the Job waits for all replicas, and fails if a rollout is rolled back. Raise Helm's --timeout for large models.
  wait: false

identity:
  # Who issues the certificates: cert-manager, istio, or built-in, the cluster's own CA, which needs nothing else. A release cannot
  # change to built-in or from it.
  provider: cert-manager
  # How long a certificate is valid. It is replaced in time, without a restart. The built-in CA keeps the value of the install.
  hours: 168
  builtIn:
    # A Secret with the keys coordinator, node and operator, of 32 random characters or more each. Argo CD and several regions need
    # one. Default: one that the chart makes.
    secretName: ""
    # Further names at which clients call the coordinators.
    dnsNames: []
  certManager:
    # The same CA must issue in all regions. Default: one that the chart makes, for a single region.
    issuerRef: {}
    # Each name gets an operator's certificate, in the Secret RELEASE-operator-NAME.
    operators: []
    # Further names at which clients call the coordinators.
    dnsNames: []
  istio:
    trustDomain: cluster.local
    # Who may send requests, and who may also change the cluster: principals such as cluster.local/ns/shop/sa/frontend.
    clients: []
    operators: []

# The Service for clients. Another type needs their addresses in networkPolicy.clients.
service:
  type: ClusterIP
  annotations: {}

# Who may connect to the pods; each list has the form of `from` in a NetworkPolicy.
networkPolicy:
  enabled: true
  clients:
    - namespaceSelector: {}
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
  # The coordinators and nodes of other regions, such as [{ipBlock: {cidr: 10.0.0.0/8}}]. With `expose`, also the machines and load
  # balancers of this region: its own pods call each other through them.
  regions: []

monitoring:
  # PodMonitors and a PrometheusRule for the Prometheus Operator, with the labels by which your Prometheus selects them.
  prometheus: false
  labels: {}
  # ConfigMaps that Grafana's sidecar loads.
  dashboards: false

sentry:
  # A Secret with this region's DSN under the key `dsn`.
  secretName: ""

# Added to all pods: HF_TOKEN, HTTPS_PROXY, a file system with models. The coordinators' secrets belong in `coordinators`.
env: []
volumes: []
volumeMounts: []
