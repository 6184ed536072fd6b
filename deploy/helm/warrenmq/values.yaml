# docs/kubernetes.md describes the installation. All objects are named after the release.

image:
  repository: warrenmq
  # The default is the chart's appVersion.
  tag: ""
  # For example: [{name: registry-login}]
  pullSecrets: []

# Remove a pod from the cluster before you lower this number.
replicas: 3

# An existing Secret with the keys cluster-secret, username and password. The default is the release name.
secretName: ""

# For example: [rabbitmq_mqtt, rabbitmq_stomp]
plugins: []

# Lines that are appended to warrenmq.conf. They must not change the ports of the probe and the services.
config: ""
# With false, apply a changed configuration with `rabbitmqctl reload_config`.
restartOnConfigChange: true

# The memory watermark is relative to the memory limit.
resources:
  requests:
    cpu: "1"
    memory: 2Gi
  limits:
    memory: 2Gi

# Kubernetes refuses changes of size and className after the installation.
storage:
  size: 20Gi
  className: ""
  # Publishers are blocked below this much free space, so it must be well below the size. Use a whole number with a unit.
  diskFreeLimit: 2GB

tls:
  # A Secret with tls.crt and tls.key. It enables TLS for AMQP (5671), streams (5551) and the HTTP API (15671).
  secretName: ""
  # Closes the plain AMQP, stream, MQTT and STOMP ports, and removes the plain HTTP API from the service.
  only: false
  # Requires a client certificate from the CA in the Secret's ca.crt on the TLS ports of AMQP, streams, MQTT and STOMP.
  # It does not apply to the HTTP API.
  verifyClients: false
  # A Secret with tls.crt, tls.key and ca.crt for inter-node connections and backups. Use a dedicated CA.
  interNodeSecretName: ""

# With false, pods can share a worker node. Use that only for development.
onePodPerWorker: true
zones:
  # Leaves a pod pending if it would make the zones uneven. With false, different zones are only preferred.
  required: false
  # Spreads the voters by the pods' label topology.kubernetes.io/zone.
  tagNodes: false

service:
  type: ClusterIP
  annotations: {}
  # For example: {mqtt: 1883}. Also enable the plugin.
  extraPorts: {}

backup:
  enabled: true
  schedule: "17 2 * * *"
  # The number of complete backups to retain.
  keep: 7
  # Needs room for keep + 1 backups, and for up to 2 * keep + 4 if backups are incomplete.
  storage:
    size: 50Gi
    className: ""
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 1Gi

# These two objects need the Prometheus Operator. Set the labels that your Prometheus selects.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
  # The address of your copy of the runbook.
  runbookUrl: docs/runbook.md
  # For example: [WarrenmqNoBackup]
  disabledAlerts: []

# For the broker's pods.
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# For the broker's pods and the backup job.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  # Otherwise every start makes the node's private files readable by the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
