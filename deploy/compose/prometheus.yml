global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: restante
    scheme: https
    tls_config:
      ca_file: /credentials/server-ca.pem
    authorization:
      credentials_file: /credentials/metrics.token
    static_configs:
      - targets: ["a:8080", "b:8080", "c:8080"]
