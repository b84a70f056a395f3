replicas: 5
image:
  repository: registry.example.com/restante
  digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
imagePullSecrets: [{ name: registry }]
hosts: [mq.example.com, 192.0.2.7]
settings:
  log-format: json
  connections: 1000000
  election-timeout: 2s..3s
tls:
  source: cert-manager
persistence: { size: 1Ti, storageClass: ssd }
service:
  type: LoadBalancer
  port: 443
  mqttPort: 8883
  amqpPort: 5671
  annotations: { example.com/internal: "true" }
serviceMonitor:
  enabled: true
  labels: { release: prometheus }
prometheusRule:
  enabled: true
  labels: { release: prometheus }
  disabled: [RestanteDeadLetters]
  repositoryUrl: https://git.example.com/restante/blob/main
dashboard:
  enabled: true
podAntiAffinity: required
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms: [{ matchExpressions: [{ key: disk, operator: In, values: [ssd] }] }]
nodeSelector: { pool: brokers }
tolerations: [{ key: brokers, operator: Exists }]
priorityClassName: high
podAnnotations: { example.com/team: platform }
podLabels: { team: platform }
podSecurityContext: { runAsUser: null, runAsGroup: null, fsGroup: null }
extraEnv: [{ name: TZ, value: UTC }]
extraVolumes: [{ name: audit, emptyDir: {} }]
extraVolumeMounts: [{ name: audit, mountPath: /audit }]
listeners:
  - { name: mqtt-plain, port: 1883, protocols: [mqtt, websocket], plaintext: true }
