# A durable three-node cluster with the HTTP front end, for development on one machine. It is not
# for production. See "Docker Compose" in ../README.md.
#
# These variables can be set in the file `.env`:
#   PROGRAM      your own binary's name, if you copied `deploy` into your project
#   HTTP_PORT    the front end's port on the host
name: ${PROGRAM:-hovercraft}

x-build: &build
  context: ../..
  dockerfile: deploy/container/Dockerfile
  args:
    PROGRAM: ${PROGRAM:-hovercraft}
    CARGO_OPTIONS: --release

x-container: &container
  user: 65532:65532
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges:true]
  # A shell that is process 1 would ignore `docker compose stop`.
  init: true
  # The images are built here, by `network` and `node-1`.
  pull_policy: never

# The binary, with a shell and the scripts in `bin`.
x-tools: &tools
  <<: *container
  image: ${COMPOSE_PROJECT_NAME}-tools

# The image that you would also run in production.
x-node: &node
  <<: *container
  image: ${COMPOSE_PROJECT_NAME}-node
  network_mode: service:network
  depends_on:
    setup: {condition: service_completed_successfully}

services:
  # Clients send to the addresses that the nodes advertise, and on Docker Desktop the host can only
  # reach published ports. So the nodes advertise 127.0.0.1, and all containers share one network,
  # where that address works too. This idle container owns the network, so that any other can stop.
  network:
    <<: *tools
    build:
      <<: *build
      target: compose-tools
    command: [sleep, infinity]
    ports:
      - 127.0.0.1:${HTTP_PORT:-8080}:8080
      - 127.0.0.1:7510:7510/udp
      - 127.0.0.1:7520:7520/udp
      - 127.0.0.1:7530:7530/udp

  setup:
    <<: *tools
    network_mode: service:network
    command: [set-up-nodes]
    volumes: [cluster:/cluster]

  node-1:
    <<: *node
    build: *build
    command: [node, --config=/cluster/cluster.toml, --id=1]
    volumes: [cluster:/cluster:ro, node-1:/var/lib/hovercraft]

  node-2:
    <<: *node
    command: [node, --config=/cluster/cluster.toml, --id=2]
    volumes: [cluster:/cluster:ro, node-2:/var/lib/hovercraft]

  node-3:
    <<: *node
    command: [node, --config=/cluster/cluster.toml, --id=3]
    volumes: [cluster:/cluster:ro, node-3:/var/lib/hovercraft]

  init:
    <<: *tools
    network_mode: service:network
    depends_on: [node-1, node-2, node-3]
    command: [init-once]
    volumes: [cluster:/cluster, client:/client]

  # It runs from the tools' image because its health check and `credentials` need more than the
  # binary.
  http:
    <<: *tools
    network_mode: service:network
    depends_on:
      init: {condition: service_completed_successfully}
    command:
      - hovercraft
      - http
      - --config=/client/client.toml
      - --listen=0.0.0.0:8080
      - --tokens=/client/tokens
      # The port is published only on the host's loopback address.
      - --trusted-network
    volumes: [client:/client:ro]
    tmpfs: [/tmp]
    # Not /readyz: `init` has waited for the cluster, and a result from before the nodes came back
    # would fail `up --wait`.
    healthcheck:
      test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:8080/livez"]
      interval: 2s
      start_period: 1m

# Files in volumes belong to the containers' user. With bind mounts, the owner would depend on the
# host, and the binary refuses keys and configurations that another user can change.
volumes:
  # The cluster key, the nodes' configuration, and the record of `cluster init`.
  cluster:
  # The client key, the token, and the front end's configuration.
  client:
  node-1:
  node-2:
  node-3:
