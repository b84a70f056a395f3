# Scrapes a cluster that `restante init` created. Copy server-ca.pem and metrics.token next to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # Use one job per cluster. The alerts cover every job whose name starts with "restante".
  - job_name: restante
    scheme: https
    tls_config:
      ca_file: server-ca.pem
    authorization:
      credentials_file: metrics.token
    # List every server, never a load balancer.
    static_configs:
      - targets: ["mq1.example.com:8080", "mq2.example.com:8080", "mq3.example.com:8080"]
