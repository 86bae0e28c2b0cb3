# docs/kubernetes.md shows how to install the chart, and how to change a running cluster.

# Three or more. Changing this restarts no pod.
replicas: 3

# Build the Dockerfile, push the image, and name it here. An empty tag is the chart's appVersion.
image:
  repository: shoal
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# What a node needs to join. To replace it, move the old one to previousClusterSecret for one upgrade.
clusterSecret: ""
previousClusterSecret: ""

# The passwords of the user "default". All are valid, so list two while clients change over.
passwords: []

# Further users. The rules are those of ACL SETUSER: a text, or a list if a rule has blanks.
#   shop: {passwords: [...], rules: "~* db=1 +@all -@admin"}
# For a cluster that asks for no password:
#   default: {rules: "nopass ~* &* +@all"}
users: {}

# A Secret of your own, beside or instead of the four values above. Its key secrets.conf holds directives, such as
# cluster-secret, requirepass and user. Pods read it when they start. Without `passwords` or users.default, it must have
# requirepass or `user default`: the chart cannot check that, and anybody could use the cache.
existingSecret: ""

# Named caches, with the settings of docs/caches.md. The service gets their ports for RESP and memcached.
#   sessions: {db: 1, maxmemory: 1gb, policy: noeviction, ttl: 20m}
caches: {}

# Any directive of conf/shoal.conf, except those that the chart sets. A list gives a directive several words.
config:
  workers: 2
  # Of resources.limits.memory.
  maxmemory: 75%
  # A full pod refuses writes. If all keys are replaceable, choose allkeys-adaptive, or give one of `caches` that policy.
  maxmemory-policy: noeviction
  cluster-forget-timeout: 300
  shutdown-timeout: 120
  log-format: json
  log-timestamp-format: iso8601

# Directives that differ from pod to pod. They may use $(POD_NAME), $(POD_IP), $(HOST_IP) and $(ZONE).
#   - --cluster-announce-hostname=$(POD_NAME).cache.example.com
extraArgs: []

# Every pod has a volume for its identity and its keys.
persistence:
  # Whether keys outlive a stop of all pods. Rules in `save` keep them, too.
  appendonly: true
  # Rules for snapshots, such as "3600 1 300 100".
  save: ""
  # Three times maxmemory, or 1Gi if no keys are kept. To raise it later, follow docs/kubernetes.md.
  size: 10Gi
  storageClass: ""

tls:
  # Opens port 6380 for RESP and 11443 for memcached, and closes the plain ports unless they are kept.
  enabled: false
  keepPlainPorts: false
  # Whether links between nodes are encrypted, too.
  cluster: true
  # Whether clients need a certificate.
  authClients: false
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager makes it. Pods take renewed files without a restart.
  # Nodes are each other's clients, so the certificate needs the usages "server auth" and "client auth". ACME issuers give no ca.crt.
  existingSecret: ""
  # Or the same three as PEM: helm --set-file tls.certificate=node.crt
  certificate: ""
  key: ""
  authority: ""

service:
  type: ClusterIP
  annotations: {}
  # Whether the services get the ports of the State Server. These have no password and no TLS, and a load balancer may hide
  # the addresses that state-server-allow checks.
  stateServer: false

# Gateways hide the failure of any node from their clients: see docs/gateway.md. Their pods can read the cluster's secret.
gateway:
  # Makes a patch that gives an application's pods a gateway at 127.0.0.1.
  sidecar: false
  # Runs one on each machine. The service NAME-gateway leads a client to that of its own.
  daemonSet: false
  nodeSelector: {}
  tolerations: []
  # Further directives, such as workers.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 1Gi}

# Admits only the nodes and gateways to the cluster port, and only these peers to the others. Each list is the `from` of a NetworkPolicy,
# but an empty one admits nobody. `podSelector: {}` means all pods of this namespace.
networkPolicy:
  enabled: false
  clients: [{podSelector: {}}]
  # Metrics and the dashboard: add Prometheus here.
  admin: [{podSelector: {}}]
  stateServer: []

# These two need the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s
  # Prometheus logs in as this one of `users`, with its first password. It needs the rule +info.
  user: prometheus
  # Or with the keys username and password of this Secret.
  existingSecret: ""
  # With TLS, a name in the certificate. Empty means the service's: NAME.NAMESPACE.svc.
  serverName: ""
alertRules:
  # The rules of conf/prometheus-alerts.yml. They cover all clusters that a Prometheus scrapes, so one release is enough.
  enabled: false
  labels: {}

# Under a limit on CPU time, clients wait whenever it is used up.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {memory: 4Gi}

# Pods are spread over zones and machines where that is possible. With this, a pod waits rather than crowd a zone, and machines
# without a zone get none.
requireZones: false
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podLabels: {}
podAnnotations: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  # Otherwise each start would open the cluster's metadata to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# A limit for preStop and the hand-over together. A pod takes only as long as these do.
terminationGracePeriodSeconds: 3600
