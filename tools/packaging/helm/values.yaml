# The settings of the chart. docs/kubernetes.md in Tandem's repository is the manual.

# No image is published. Build tools/packaging/Containerfile, and push it to your registry.
image:
  repository: tandem
  tag: ""  # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # such as [registry] or [{name: registry}]

fullnameOverride: ""  # the prefix of all object names; default: derived from the release name
clusterDomain: cluster.local
ipFamily: IPv4  # that of the pods' primary addresses: IPv4 or IPv6
logFormat: text  # or json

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
admins: [ops]  # the admin pod and the backup job use the first
access: {}  # the [access] section, such as {app: {write: [shop/]}}
extraConfig: ""  # TOML text with an [elastic] section or [[keys]] sections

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
spread:
  nodes: required
  zones: preferred

server:
  count: 3
  workers: 2  # threads, each with a UDP port; cannot be changed later
  zones: []  # the zone of each server's volume, in the order of their IDs
  stopWaitSeconds: 90  # --stop-wait
  terminationGracePeriodSeconds: 150  # stopWaitSeconds plus the time for the handover
  storage:
    size: 20Gi
    storageClassName: ""
  # A CPU limit is not advisable: a throttled server misses heartbeats, which causes a failover.
  # A server uses up to a quarter of its memory limit, or else of the node's memory. Either set a
  # memory limit of four times the request, or a memory_budget below the request, such as "768MiB".
  resources:
    requests: {cpu: "1", memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []

meta:
  count: 1  # more than one requires etcd
  etcd:
    endpoints: []  # such as [https://etcd.etcd.svc:2379]
    prefix: /tandem/
    user: ""
    # A Secret that only the metaservers mount, and the names of its keys. Leave unused keys empty.
    secretName: ""
    secretKeys: {ca: "", certificate: "", key: "", password_file: ""}
  # Rebuilds a lost state from the servers before the metaserver starts. See the manual.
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
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  env: []

podDisruptionBudgets: true
upgradeCheck: true  # a hook that tries the image and cluster.toml before an installation or upgrade

# An idle pod with an administrator's certificate, for `kubectl exec`.
admin:
  enabled: true
  mountBackups: false  # mounts the backup volume read-only at /backup, for a restore
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  nodeSelector: {}
  tolerations: []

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

# An application that increments a counter through the Redis sidecar, as the first of `clients`.
example:
  enabled: false
  image: docker.io/library/redis:7.2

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
