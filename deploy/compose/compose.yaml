# Three servers, Prometheus and Grafana on one machine:
#
#     docker compose -f deploy/compose/compose.yaml up --wait
#
# The first start creates a CA, certificates and tokens in the volume `secrets`. In a server's container, `restante` acts as the
# administrator:
#
#     docker compose -f deploy/compose/compose.yaml exec a restante token create admin
#     docker compose -f deploy/compose/compose.yaml cp a:/secrets/cluster/server-ca.pem .
#
# Each server's port serves all protocols over TLS. Prometheus and Grafana show the metrics without a login, so every port is
# published on the loopback only.
name: restante

x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *confined
  image: ${RESTANTE_IMAGE:-restante}
  # The service `init` builds the image.
  pull_policy: never
  depends_on:
    init: { condition: service_completed_successfully }
  environment:
    RESTANTE_CONTEXTS: /secrets/cluster/admin.toml
    # Docker starts no container without its volumes.
    RESTANTE_REQUIRE_PREPARED: "false"
  restart: unless-stopped
  stop_grace_period: 30s
  # A server sizes its caches from this limit.
  mem_limit: 1g

x-prometheus-image: &prometheus-image docker.io/prom/prometheus:v3.5.0

services:
  init:
    <<: *confined
    image: ${RESTANTE_IMAGE:-restante}
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    command: [init, --if-not-exists, --dir=/data/cluster, "--servers=a=a,b=b,c=c",
              --alt-name=localhost, --alt-name=127.0.0.1, --valid-for=3650d]
    network_mode: none
    healthcheck: { disable: true }
    # A new volume gets the owner of the image's directory, and only /data belongs to the image's user.
    volumes: ["secrets:/data"]

  a:
    <<: *server
    command: [serve, --config=/secrets/cluster/servers/a/restante.toml]
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["data-a:/data", "secrets:/secrets:ro"]

  b:
    <<: *server
    command: [serve, --config=/secrets/cluster/servers/b/restante.toml]
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["data-b:/data", "secrets:/secrets:ro"]

  c:
    <<: *server
    command: [serve, --config=/secrets/cluster/servers/c/restante.toml]
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["data-c:/data", "secrets:/secrets:ro"]

  # Gives Prometheus the CA certificate and the metrics token, and none of the other secrets.
  scrape-credentials:
    <<: *confined
    image: *prometheus-image
    depends_on:
      init: { condition: service_completed_successfully }
    user: "0"
    cap_add: [DAC_OVERRIDE]
    entrypoint: [sh, -ec, "cd /secrets/cluster; cp server-ca.pem metrics.token /credentials; chmod 644 /credentials/*"]
    network_mode: none
    volumes: ["secrets:/secrets:ro", "scrape-credentials:/credentials"]

  prometheus:
    image: *prometheus-image
    depends_on:
      scrape-credentials: { condition: service_completed_successfully }
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - scrape-credentials:/credentials:ro
      - prometheus:/prometheus

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/restante.json
    volumes:
      - ./grafana-datasource.yml:/etc/grafana/provisioning/datasources/prometheus.yml:ro
      - ./grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/restante.yml:ro
      - ../grafana/restante.json:/etc/grafana/dashboards/restante.json:ro

volumes:
  secrets:
  scrape-credentials:
  data-a:
  data-b:
  data-c:
  prometheus:
