# A master and two nodes, each a container: `docker compose -f compose.nodes.yaml up`.
# compose.yaml explains the settings. Only one of the two clusters can have the ports.
name: skiff-nodes

x-machine: &machine
  privileged: true
  cgroup: private
  restart: unless-stopped
  stop_grace_period: 2m
  logging: {driver: local}

x-node: &node
  <<: *machine
  # The master builds or pulls it.
  image: ${SKIFF_PUBLISHED_IMAGE:-skiff:local}
  pull_policy: never
  command: [agent, --server, "https://master:6443"]
  # A healthy master has left a token in the volume `join`.
  depends_on:
    master: {condition: service_healthy}

services:
  master:
    <<: *machine
    extends:
      file: packaging/container/image.yaml
      service: master${SKIFF_PUBLISHED_IMAGE:+-published}
    command: [server]
    container_name: skiff-master
    hostname: skiff-master
    ports:
      - 127.0.0.1:${SKIFF_API_PORT:-6443}:6443
      - 127.0.0.1:${SKIFF_LOCAL_PORTS:-28000-28019}:${SKIFF_LOCAL_PORTS:-28000-28019}
    environment:
      SKIFF_PUBLISHED_PORTS: ${SKIFF_API_PORT:-6443}:6443,${SKIFF_HTTP_PORT:-80}:80,${SKIFF_HTTPS_PORT:-443}:443,${SKIFF_NODE_PORTS:-30080-30089}
      SKIFF_LOCAL_PORTS: ${SKIFF_LOCAL_PORTS:-28000-28019}
    volumes: ["master:/var/lib/skiff", "master-docker:/var/lib/docker", "home:/root", "join:/join"]

  node-1:
    <<: *node
    container_name: skiff-node-1
    hostname: skiff-node-1
    # They lead to the pods of both nodes.
    ports:
      - 127.0.0.1:${SKIFF_HTTP_PORT:-80}:80
      - 127.0.0.1:${SKIFF_HTTPS_PORT:-443}:443
      - 127.0.0.1:${SKIFF_NODE_PORTS:-30080-30089}:${SKIFF_NODE_PORTS:-30080-30089}
    volumes: ["node-1:/var/lib/skiff", "node-1-docker:/var/lib/docker", "join:/join:ro"]

  node-2:
    <<: *node
    container_name: skiff-node-2
    hostname: skiff-node-2
    volumes: ["node-2:/var/lib/skiff", "node-2-docker:/var/lib/docker", "join:/join:ro"]

volumes:
  home:
  join:
  master:
  master-docker:
  node-1:
  node-1-docker:
  node-2:
  node-2-docker:
