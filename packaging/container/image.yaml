# Image sources for the master of both Compose files. SKIFF_PUBLISHED_IMAGE selects the second.
services:
  master:
    image: skiff:local
    pull_policy: never
    build:
      context: ../..
      dockerfile: packaging/container/Dockerfile
      args:
        BASE: ${SKIFF_BASE:-debian:13-slim}
        BUILD_PROFILE: ${SKIFF_PROFILE:-release}
        PACKAGE: ${SKIFF_PACKAGE:-}
        IMAGES: ${SKIFF_IMAGES:-}

  # With a `build`, Compose would compile the checkout under this name if the pull failed.
  master-published:
    image: ${SKIFF_PUBLISHED_IMAGE:-}
