# A cluster, an HTTP gateway and the console, for development on a laptop. Start them from the root of a checkout:
#
#   docker compose --file deploy/compose/compose.yaml up --build
#
# Nothing here authenticates its callers, so the ports are published only on this machine's loopback address.
name: posting-engine

x-engine: &engine
  image: posting-engine-laptop
  pull_policy: never
  init: true
  environment:
    POSTING_ENGINE_SERVER: 127.0.0.1:7000

services:
  cluster:
    <<: *engine
    build:
      context: ../..
      dockerfile: deploy/compose/Containerfile
    command: [up, --folder, .]
    volumes:
      - data:/var/lib/posting-engine
      - ./cluster.yml:/var/lib/posting-engine/cluster.yml:ro
    ports:
      - 127.0.0.1:${GRPC_PORT:-7000}:7000 # gRPC
      - 127.0.0.1:${HTTP_PORT:-8080}:8080 # the gateway
      - 127.0.0.1:${CONSOLE_PORT:-7080}:7080 # the console
    healthcheck:
      test: [CMD, posting-engine, describe]
      interval: 10s
      start_period: 2m
    stop_grace_period: 1m

  # These services share the cluster's network, because the console connects to each replica on loopback. Other
  # containers therefore reach them by the name `cluster`, and they must restart with the cluster to stay in its network.
  gateway:
    <<: *engine
    command: [gateway, --listen, "0.0.0.0:8080", --plain, --host, cluster]
    network_mode: service:cluster
    depends_on:
      cluster: {condition: service_healthy, restart: true}

  console:
    <<: *engine
    command: [console, --listen, "0.0.0.0:7080", --plain]
    network_mode: service:cluster
    depends_on:
      cluster: {condition: service_healthy, restart: true}

volumes:
  data:
