# Three regions of one node each, a gateway in front of a sample service, Prometheus and Grafana: to try Holdfast on one machine.
# docs/guides/deploy/laptop.md has the steps.
#
#   make image
#   docker compose -f deploy/compose.yaml up -d
#   docker compose -f deploy/compose.yaml exec eu holdfast init     only the first time
#
# Nothing here has TLS or tokens, so every port is published on 127.0.0.1 only. Do not use this file in production.

name: holdfast

x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-holdfast: &holdfast
  <<: *confined
  image: ${HOLDFAST_IMAGE:-localhost/holdfast:0.11.0}
  stop_grace_period: 45s

x-node: &node
  <<: *holdfast
  environment:
    HOLDFAST_REGION_FILE: /etc/holdfast/regions.toml
    HOLDFAST_DATA_DIR: /var/lib/holdfast
    HOLDFAST_HEALTH_LISTEN: 0.0.0.0:7402
    HOLDFAST_INSECURE: "true"
    # No load balancer has to notice a shutdown.
    HOLDFAST_LINGER_MS: "0"
  healthcheck:
    test: [CMD, /usr/bin/holdfast, ctl, status]
    interval: 5s
    timeout: 5s
    start_period: 60s

x-python: &python
  <<: *confined
  image: docker.io/library/python:3.15-alpine
  user: "65534:65534"
  volumes: ["./compose:/sample:ro,z"]

services:
  eu:
    <<: *node
    command: [server, --node-id, "1"]
    volumes: ["./compose/regions.toml:/etc/holdfast/regions.toml:ro,z", "eu:/var/lib/holdfast"]
    ports: ["127.0.0.1:7510:7400"]

  us:
    <<: *node
    command: [server, --node-id, "2"]
    volumes: ["./compose/regions.toml:/etc/holdfast/regions.toml:ro,z", "us:/var/lib/holdfast"]
    ports: ["127.0.0.1:7520:7400"]

  ap:
    <<: *node
    command: [server, --node-id, "3"]
    volumes: ["./compose/regions.toml:/etc/holdfast/regions.toml:ro,z", "ap:/var/lib/holdfast"]
    ports: ["127.0.0.1:7530:7400"]

  gateway:
    <<: *holdfast
    stop_grace_period: 90s
    command: [gateway, --config, /etc/holdfast/gateway.toml]
    volumes: ["./compose/gateway.toml:/etc/holdfast/gateway.toml:ro,z"]
    ports: ["127.0.0.1:8080:8080"]

  payments:
    <<: *python
    command: [python3, /sample/payments.py, 0.0.0.0, "9000"]

  customers:
    <<: *python
    command: [python3, /sample/customers.py, "gateway:8080"]

  prometheus:
    <<: *confined
    image: docker.io/prom/prometheus:v3.5.0
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.size=1GB
    volumes:
      - ./compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro,z
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    <<: *confined
    image: docker.io/grafana/grafana:12.1.0
    environment:
      # Visitors can look without a login, and no account with a default password exists.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/holdfast/duplicates.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    volumes:
      - ./grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro,z
      - ./grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro,z
      - ./grafana/dashboards:/etc/grafana/dashboards/holdfast:ro,z
      - grafana:/var/lib/grafana
    tmpfs: [/tmp]
    ports: ["127.0.0.1:3000:3000"]

volumes:
  eu:
  us:
  ap:
  prometheus:
  grafana:
