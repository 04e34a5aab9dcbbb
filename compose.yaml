# A one-node cluster in a container: `docker compose up`. See docs/start/container.md.
name: skiff

services:
  skiff:
    # Builds the image, or pulls SKIFF_PUBLISHED_IMAGE.
    extends:
      file: packaging/container/image.yaml
      service: master${SKIFF_PUBLISHED_IMAGE:+-published}
    container_name: skiff
    hostname: skiff
    # It runs a Docker of its own, and sets up the pods' network.
    privileged: true
    cgroup: private
    restart: unless-stopped
    # Pods get their grace period.
    stop_grace_period: 2m
    logging: {driver: local}
    ports:
      - 127.0.0.1:${SKIFF_API_PORT:-6443}:6443
      - 127.0.0.1:${SKIFF_HTTP_PORT:-80}:80
      - 127.0.0.1:${SKIFF_HTTPS_PORT:-443}:443
      - 127.0.0.1:${SKIFF_NODE_PORTS:-30080-30089}:${SKIFF_NODE_PORTS:-30080-30089}
      # For the dashboard, labs, lessons and port-forward.
      - 127.0.0.1:${SKIFF_LOCAL_PORTS:-28000-28019}:${SKIFF_LOCAL_PORTS:-28000-28019}
    # The same ports, so that Skiff prints addresses that open on the host.
    environment:
      SKIFF_PUBLISHED_PORTS: ${SKIFF_API_PORT:-6443}:6443,${SKIFF_HTTP_PORT:-80}:80,${SKIFF_HTTPS_PORT:-443}:443,${SKIFF_NODE_PORTS:-30080-30089}
      SKIFF_LOCAL_PORTS: ${SKIFF_LOCAL_PORTS:-28000-28019}
    volumes:
      - data:/var/lib/skiff
      - docker:/var/lib/docker
      - home:/root
      - lab:/var/lib/skiff-lab
      - learn:/var/lib/skiff-learn

volumes:
  data:
  docker:
  home:
  lab:
  learn:
