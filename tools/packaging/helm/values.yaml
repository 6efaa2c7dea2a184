# The settings of the chart. docs/kubernetes.md in Tandem's repository is the manual.

enabled: true  # for the `condition` of a parent chart; this chart ignores it
global:
  imageRegistry: ""  # replaces the registry of all images
  imagePullSecrets: []  # in addition to image.pullSecrets

# No image is published. Build tools/packaging/Containerfile, and push it to your registry.
image:
  repository: tandem
  tag: ""  # default: the chart's appVersion
  digest: ""  # such as sha256:0123...; takes precedence over the tag
  pullPolicy: IfNotPresent
  pullSecrets: []  # such as [registry] or [{name: registry}]

fullnameOverride: ""  # the prefix of all object names; default: derived from the release name
clusterDomain: cluster.local
ipFamily: IPv4  # that of the pods' primary addresses: IPv4 or IPv6
logFormat: text  # or json
commonLabels: {}  # for all objects and pods

# No pod uses the Kubernetes API, so the account's token is not mounted.
serviceAccount:
  create: false
  name: ""  # default: <fullname> if `create` is set, otherwise the namespace's default account
  annotations: {}

# The [cluster] section of cluster.toml. It accepts every key of docs/configuration.md.
cluster:
  name: ""  # part of every certificate; default: the release name
  key_sets: 64  # cannot be changed later
  hash_tags: true  # cannot be changed later
  replicas: 2  # replicas per key set, or all; to change it later, see the manual

# The [limits] section. If it is empty, a new release accepts keys of 63 KiB and values of 64 MiB, and
# a release that has had no such section keeps 1 KiB and 1 MiB.
limits: {}

# Changes to the next four values restart no server.
clients: [app]
admins: [ops]  # the admin pod, the jobs and the archiver use the first
access: {}  # the [access] section, such as {app: {write: [shop/]}}
extraConfig: ""  # TOML text with [elastic], [[keys]] or [[cache]] sections

# Tandem's namespaces by name, with the keys of [[namespace]] in docs/configuration.md, such as
# {shop: {size: 20GiB, cache_databases: [2]}, blog: {}}. Each gets the Secret <fullname>-namespace-NAME,
# unless its `existingSecret` names a Secret with the key `password`. Changes restart no pod.
namespaces: {}

certificates:
  # A Secret with the files of tandem-certs, except ca.key. Default: <fullname>-certs.
  secretName: ""
  certManager:
    enabled: false  # if true, cert-manager issues the certificates, and secretName is ignored
    # Such as {name: vault, kind: ClusterIssuer}. Default: a CA that the chart creates.
    issuerRef: {}
    duration: 2160h  # in days (90d), or in hours, minutes and seconds (1h30m)
    renewBefore: 840h  # shorter than duration; Tandem warns 30 days before the expiry
    # A ConfigMap whose key ca.pem has the trusted CAs. Default: ca.crt of the issued Secrets.
    trustBundle: ""

# How strictly the servers, and likewise the metaservers, are kept apart: required, preferred or none.
# The rules in server.affinity and meta.affinity apply in addition.
spread:
  nodes: required
  zones: preferred

server:
  count: 3
  workers: 2  # threads, each with a UDP port; cannot be changed later
  zones: []  # the zone of each server, in the order of their IDs; default: that of the pod's label
  stopWaitSeconds: 90  # --stop-wait
  terminationGracePeriodSeconds: 150  # stopWaitSeconds plus the time for the handover
  storage:
    size: 20Gi
    storageClassName: ""
  # A CPU limit is not advisable: a throttled server misses heartbeats, which causes a failover.
  resources:
    requests: {cpu: "1", memory: 1Gi}
  # Derives a memory limit if `resources` has none, so that the memory budget equals the request.
  # A release whose servers already run without a limit gets none.
  autoMemoryLimit: true
  memoryCapacity: ""  # with cluster.engine: memory, the size of each server's data, such as 2GiB
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []

meta:
  count: 3  # odd, unless the store is etcd
  # majority, etcd or file. Default: etcd if it has endpoints, file if count is 1, otherwise majority.
  store: ""
  etcd:
    endpoints: []  # such as [https://etcd.etcd.svc:2379]
    prefix: /tandem/
    user: ""
    # A Secret that only the metaservers mount, and the names of its keys. Leave unused keys empty.
    secretName: ""
    secretKeys: {ca: "", certificate: "", key: "", password_file: ""}
  # Rebuilds a lost state from the servers before metaserver 1 starts. See the manual.
  rebuild:
    enabled: false
    without: []  # the IDs of the servers whose data is lost too
  storage:
    size: 1Gi
    storageClassName: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []

# Redis sidecars that the applications in other pods reach with TLS and a namespace's password, at the
# Service <fullname>-redis or as Sentinel clients.
sidecars:
  enabled: false
  count: 3
  extraHosts: []  # further DNS names for their certificate
  existingSecret: ""  # its key `password` protects the shared keyspace; default: a generated one
  extraArgs: []  # such as [--timeout=15s]
  resources:
    requests: {cpu: 500m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []

podDisruptionBudgets: true
upgradeCheck: true  # a hook that tries the image and cluster.toml before an installation or upgrade

# Restricts the incoming traffic of servers, metaservers and sidecars. The lists have NetworkPolicy
# peers. The release's own pods are always admitted.
networkPolicy:
  enabled: false
  clients: [{podSelector: {}}]  # default: all pods of the namespace
  monitoring: [{namespaceSelector: {}}]  # metrics and the console; default: all pods of the cluster

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}  # such as {release: prometheus}
  interval: ""  # default: that of Prometheus

# An idle pod with an administrator's certificate, for `kubectl exec`. The hooks also use its
# resources, podAnnotations and podLabels.
admin:
  enabled: true
  mountBackups: false  # mounts the backup volume read-only at /backup, for a restore
  mountArchive: false  # likewise archive.existingClaim at /archive, while no archiver runs
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []

backup:
  enabled: false
  schedule: "17 3 * * *"
  keep: 7  # older backups are deleted; the volume needs room for keep + 1
  activeDeadlineSeconds: 43200  # ends a stuck job, which would block all later ones
  existingClaim: ""  # default: a new claim, which `helm uninstall` keeps
  storage:
    size: 50Gi
    storageClassName: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []

# The archiver, for point-in-time recovery.
archive:
  enabled: false
  keep: 7d  # the retention period
  fullEvery: 1d  # the interval between base backups
  maxSize: ""  # the size limit, such as 40GiB; default: the space on the volume
  existingClaim: ""  # default: a new claim, which `helm uninstall` keeps
  storage:
    size: 50Gi
    storageClassName: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []

# An application that increments a counter through the Redis sidecar, as the first of `clients`.
example:
  enabled: false
  image: docker.io/library/redis:7.2
  sidecarResources:
    requests: {cpu: 250m, memory: 128Mi}

# These meet the "restricted" Pod Security Standard. On OpenShift, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 4700
  runAsGroup: 4700
  fsGroup: 4700
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
