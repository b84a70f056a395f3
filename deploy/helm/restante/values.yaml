# The number of servers. Three tolerate one failure, and five tolerate two. Changing it does not change the cluster's
# membership: see "Add and remove servers" in docs/how-to/deploy-on-kubernetes.md.
replicas: 3

image:
  repository: restante
  # The default is the chart's appVersion.
  tag: ""
  # Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The prefix of all names. The default is the release's name, followed by "-restante" unless it contains that. Servers are
# named after their pods, so this must never change.
fullnameOverride: ""
clusterDomain: cluster.local

# Further DNS names and IP addresses under which clients connect, such as a load balancer's.
hosts: []

# Any setting of `restante serve`, by its name in docs/reference/cli.md. Changing one restarts the servers in turn.
settings: {}
#   log-format: json
#   election-timeout: 2s..3s
#   listen: "[::]:8080"    # in an IPv6 cluster

# Turns TLS and authentication off. Everything that can reach a pod then has full access.
insecure: false

tls:
  # Where the servers' certificate comes from. They use it among themselves, and by default for clients too.
  #   generated     Helm creates a CA and a certificate for ten years, and keeps them across upgrades. That needs access to
  #                 the cluster, which `helm template` and Argo CD lack: use another source with them.
  #   cert-manager  cert-manager creates a CA for this release, and renews the certificate.
  #   secret        existingSecret.
  source: generated
  # A Secret with tls.crt, tls.key and ca.crt. The CA must sign nothing else, because its certificates give full access.
  # The certificate must be valid for *.NAME-headless.NAMESPACE.svc.cluster.local, NAME.NAMESPACE.svc and `hosts`.
  existingSecret: ""
  # A Secret of the same form that is presented to clients instead. Its CA may be shared with other services.
  existingSecretForClients: ""
  # A Secret whose ca.crt signs the certificates with which clients may log in.
  clientCaSecret: ""
  # Accept clients in plain text, because an ingress or a service mesh encrypts. Servers still use mutual TLS.
  byProxy: false

auth:
  # A Secret with admin-token, admin-token-hash, metrics-token and metrics-token-hash. By default Helm creates one and keeps
  # it across upgrades, which also needs access to the cluster.
  existingSecret: ""

persistence:
  # Kubernetes does not allow changing these later. To grow a volume, edit its PersistentVolumeClaim.
  size: 10Gi
  # The default is the cluster's default class.
  storageClass: ""

# A server sizes its caches from the memory limit. A CPU limit would delay heartbeats.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 1Gi

service:
  type: ClusterIP
  # Serves every protocol, including MQTT and AMQP.
  port: 8080
  # A second port for devices that expect MQTT on 8883, or on 1883 without TLS. 0 means none.
  mqttPort: 0
  # Likewise for AMQP on 5671, or on 5672 without TLS.
  amqpPort: 0
  annotations: {}

# Further ports of the pods and the Service. Each has a name, a port, and the keys of docs/reference/listeners.md other than
# `address`. Mount their files with extraVolumes and extraVolumeMounts. For example:
#   - { name: mqtt-plain, port: 1883, protocols: [mqtt], plaintext: true }
listeners: []

# For the console and the HTTP API. Unless tls.byProxy is set, tell the controller to use HTTPS towards the pods.
ingress:
  enabled: false
  className: ""
  host: ""
  # Anything but "/" becomes the servers' base path.
  path: /
  # The Secret with the certificate for `host`. The default is the controller's own certificate.
  tlsSecret: ""
  annotations: {}

# These two need the Prometheus Operator. `labels` must match its selectors, such as `release: kube-prometheus-stack`.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
  # Names of alerts to leave out.
  disabled: []
  # The URL of the repository's root, which makes each alert's runbook_url absolute.
  repositoryUrl: ""

# A ConfigMap for Grafana's dashboard sidecar.
dashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"

podDisruptionBudget:
  enabled: true

# "required" never puts two servers on one node. Use it in production. "preferred" also works with fewer nodes.
podAntiAffinity: preferred
nodeAffinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

terminationGracePeriodSeconds: 45

# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

extraEnv: []
extraVolumes: []
extraVolumeMounts: []
