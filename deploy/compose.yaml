# A cluster of three nodes. Create its cookie once, because the nodes need the same one at every start:
#   echo "RABBITMQ_ERLANG_COOKIE=$(openssl rand -hex 32)" > deploy/.env
# Then start it: docker compose -f deploy/compose.yaml up
# AMQP is on 127.0.0.1:5672, 5673 and 5674, the console on 15672, 15673 and 15674.
# With `--profile monitoring` before `up`, Grafana is on 127.0.0.1:3000 and Prometheus on 127.0.0.1:9090.

x-node: &node
  image: warren
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s
  environment:
    RABBITMQ_ERLANG_COOKIE: ${RABBITMQ_ERLANG_COOKIE:?the head of this file says how to make one}
    WARREN_CLUSTER_SEEDS: rabbit@a=a:25672,rabbit@b=b:25672,rabbit@c=c:25672
  healthcheck:
    test: [CMD, warrenctl, -q, check_running]
    interval: 5s
    start_period: 60s

services:
  a:
    <<: *node
    hostname: a
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672", "127.0.0.1:15692:15692"]
    volumes: ["data-a:/var/lib/rabbitmq"]
  b:
    <<: *node
    hostname: b
    ports: ["127.0.0.1:5673:5672", "127.0.0.1:15673:15672", "127.0.0.1:15693:15692"]
    volumes: ["data-b:/var/lib/rabbitmq"]
  c:
    <<: *node
    hostname: c
    ports: ["127.0.0.1:5674:5672", "127.0.0.1:15674:15672", "127.0.0.1:15694:15692"]
    volumes: ["data-c:/var/lib/rabbitmq"]

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./monitoring/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus
  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/warren.json
    volumes:
      - ./monitoring/grafana-datasource.yaml:/etc/grafana/provisioning/datasources/prometheus.yaml:ro
      - ./monitoring/grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/warren.yaml:ro
      - ./monitoring/dashboard.json:/etc/grafana/dashboards/warren.json:ro

volumes:
  data-a:
  data-b:
  data-c:
  prometheus:
