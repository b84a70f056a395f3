# Three servers, Prometheus and Grafana on one machine:
#
#     docker compose -f deploy/compose/compose.yaml up --wait
#
# There is no TLS and no authentication, so every port is published on the loopback only.
# Each server's port also serves MQTT and AMQP, as in amqp://guest:guest@localhost:8080/.
name: restante

x-server: &server
  image: ${RESTANTE_IMAGE:-restante}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A server sizes its caches from this limit.
  mem_limit: 1g

x-environment: &environment
  RESTANTE_CLUSTER: a=a:8080,b=b:8080,c=c:8080
  RESTANTE_INSECURE: "1"

services:
  a:
    <<: *server
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    environment: { <<: *environment, RESTANTE_NAME: a }
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["a:/data"]

  # b and c use the image of a. They wait for its start and not for its health, which needs all three servers.
  b: &other-server
    <<: *server
    pull_policy: never
    depends_on: [a]
    environment: { <<: *environment, RESTANTE_NAME: b }
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["b:/data"]

  c:
    <<: *other-server
    environment: { <<: *environment, RESTANTE_NAME: c }
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["c:/data"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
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
  a:
  b:
  c:
  prometheus:
