# Skiff with a Docker of its own. The context is the checkout; image.yaml sets the arguments.
ARG BASE=debian:13-slim
ARG RUST=rust:1.100-slim-trixie
ARG PACKAGE
ARG IMAGES
ARG PUBLISHED

# The package, from source or from the file PACKAGE. Docker skips the stage that is not used.
FROM $RUST AS package
RUN apt-get update && apt-get install -y --no-install-recommends make
ARG TARGETARCH
ARG BUILD_PROFILE=release
WORKDIR /src
RUN --mount=target=/src,rw \
    --mount=type=cache,id=skiff-target-$TARGETARCH,target=/src/target,sharing=locked \
    --mount=type=cache,id=skiff-crates,target=/usr/local/cargo/registry,sharing=locked \
    packaging/container/compile /out "$BUILD_PROFILE"

FROM scratch AS package-given
ARG PACKAGE
COPY $PACKAGE /out/

# The examples' images, from Debian's packages or from the file IMAGES.
# Debian publishes the sources of these packages: `apt-get source NAME`.
FROM $BASE AS images
RUN --mount=source=scripts,target=/src/scripts --mount=source=examples/images,target=/src/examples/images \
    /src/scripts/build-images --archive /skiff-images.tar.gz

FROM scratch AS images-given
ARG IMAGES
COPY $IMAGES /skiff-images.tar.gz

FROM package${PACKAGE:+-given} AS chosen-package
FROM images${IMAGES:+-given} AS chosen-images

FROM $BASE AS skiff
# A base that has all these needs no network. Docker does without the programs that are removed.
RUN --mount=source=packaging/container/packages,target=/packages --mount=type=tmpfs,target=/var/lib/apt/lists \
    set -- $(sed 's/#.*//' /packages) && dpkg --status "$@" >/dev/null 2>&1 || { \
    apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@" && apt-get clean && \
    rm -f /usr/bin/ctr /usr/bin/containerd-shim /usr/bin/containerd-shim-runc-v1; }
COPY --from=chosen-images /skiff-images.tar.gz /usr/share/skiff/
RUN --mount=from=chosen-package,source=/out,target=/out \
    dpkg --path-include='/usr/share/doc/skiff/*' --install /out/*.deb && \
    ln -s /usr/share/doc/skiff/docs /usr/share/skiff/examples /usr/share/skiff/example-images /root && \
    mkdir /root/.kube && ln -s /var/lib/skiff/admin.kubeconfig /root/.kube/config
COPY --chmod=755 packaging/container/entrypoint /usr/local/bin/

# `container` keeps the inner Docker from loading AppArmor profiles into the host's kernel.
ENV container=docker SKIFF_PUBLISHED_PORTS=6443 EDITOR=nano LANG=C.UTF-8
WORKDIR /root
# Docker's layers cannot lie on the container's own overlay.
VOLUME /var/lib/docker /var/lib/skiff
HEALTHCHECK --interval=1m --retries=1 --timeout=10m --start-period=10m --start-interval=1s \
    CMD ["flock", "/run/skiff-starting", "test", "-e", "/run/skiff-ready"]
ENTRYPOINT ["tini", "--", "entrypoint"]
CMD ["up"]

FROM $RUST AS toolchain

# The variant for the course adds Rust to the image above, or to the image PUBLISHED.
FROM ${PUBLISHED:-skiff} AS course
# Rust needs a C compiler as its linker.
RUN --mount=type=tmpfs,target=/var/lib/apt/lists \
    apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends gcc libc6-dev && apt-get clean
COPY --from=toolchain /usr/local/rustup /usr/local/rustup
COPY --from=toolchain /usr/local/cargo/bin /usr/local/cargo/bin
# Each workspace gets its own build directory. The course and a student's copy have crates with the
# same names, so in a shared directory Cargo could mistake the build of one for that of the other.
ENV RUSTUP_HOME=/usr/local/rustup CARGO_HOME=/usr/local/cargo PATH=/usr/local/cargo/bin:$PATH \
    CARGO_BUILD_BUILD_DIR=/var/cache/cargo-build/{workspace-path-hash}
WORKDIR /skiff/course

# Docker builds the last stage by default.
FROM skiff
