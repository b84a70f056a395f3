apiVersion: 1
providers:
  - name: restante
    type: file
    options:
      path: /etc/grafana/dashboards
