# A cluster of three nodes. Create its secret once, because the nodes need the same one at every start:
#   echo "WARREN_CLUSTER_SECRET=$(openssl rand -hex 32)" > deploy/.env
# Then start it: docker compose -f deploy/compose.yaml up --build
# AMQP on 127.0.0.1:5672, 5673 and 5674; the HTTP API on 15672, 15673 and 15674; metrics on 15692, 15693 and 15694.
name: warren

x-node: &node
  image: warren
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s

x-environment: &environment
  WARREN_CLUSTER_LISTEN: 0.0.0.0:7101
  WARREN_CLUSTER_SEEDS: warren1=warren1:7101,warren2=warren2:7101,warren3=warren3:7101
  WARREN_CLUSTER_SECRET: ${WARREN_CLUSTER_SECRET:?at least 16 random characters, the same at every start}

services:
  warren1:
    <<: *node
    environment: { <<: *environment, WARREN_NODE_NAME: warren1 }
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672", "127.0.0.1:15692:15692"]
    volumes: ["warren1:/var/lib/warren"]
  warren2:
    <<: *node
    environment: { <<: *environment, WARREN_NODE_NAME: warren2 }
    ports: ["127.0.0.1:5673:5672", "127.0.0.1:15673:15672", "127.0.0.1:15693:15692"]
    volumes: ["warren2:/var/lib/warren"]
  warren3:
    <<: *node
    environment: { <<: *environment, WARREN_NODE_NAME: warren3 }
    ports: ["127.0.0.1:5674:5672", "127.0.0.1:15674:15672", "127.0.0.1:15694:15692"]
    volumes: ["warren3:/var/lib/warren"]

volumes:
  warren1:
  warren2:
  warren3:
