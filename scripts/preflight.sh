# Checks of the machine that come before a long build. Sourced after lib.sh, not run.
# shellcheck shell=bash

# After `su` without a dash, PATH lacks the directories of nft and dockerd.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

# A node refuses pods if a disk has less free space than the smaller of these two amounts. They are
# the defaults of agent/src/config/thresholds.rs, and a test there compares the two files.
EVICTION_PERCENT=10
EVICTION_MIB=5120

# need_root TARGET
need_root() {
    [ "$(uname -s)" = Linux ] || die "Skiff needs Linux; \`docker compose up --wait\` runs it in a container"
    [ "$(id -u)" = 0 ] || die "a cluster needs root, for its interfaces and rules; run \`sudo make $1\`"
}

# need_build TARGET CPU_MINUTES OTHER_MINUTES GIGABYTES: checks Rust, memory and disk, and tells
# the time. The figures are for an empty target/, as in bench/README.md.
need_build() {
    need_rust
    need_memory
    need_disk "$4"
    local cores
    cores=$(nproc)
    [[ ! ${CARGO_BUILD_JOBS:-} =~ ^[1-9][0-9]*$ ]] || cores=$((CARGO_BUILD_JOBS < cores ? CARGO_BUILD_JOBS : cores))
    # The crates' order keeps at most six cores busy.
    step "make $1 takes about $(($2 / (cores < 6 ? cores : 6) + $3)) minutes on this machine, less after an earlier build"
}

need_rust() {
    local oldest version
    oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    # rustup installs a missing toolchain at this call.
    version=$("${CARGO:-scripts/cargo}" --version | cut -d ' ' -f 2) ||
        die "Skiff needs Rust $oldest or newer; with rustup, \`rustup toolchain install $oldest\` installs it"
    printf '%s\n' "$oldest" "$version" | sort --version-sort --check=quiet ||
        die "Skiff needs Rust $oldest or newer, and this is $version; install Rust with rustup, from https://rustup.rs"
}

need_memory() {
    local megabytes
    megabytes=$(awk '/^(Mem|Swap)Total:/ { sum += $2 } END { print int(sum / 1024) }' /proc/meminfo)
    [ "$megabytes" -ge 2700 ] ||
        die "the compiler needs 3 GB of memory, and this machine has $megabytes MB; add memory or swap," \
            "or build a package on another machine (docs/start/install.md)"
}

# An earlier build may have most of the files already.
need_disk() {
    local free target=${CARGO_TARGET_DIR:-target}
    [[ $target = target && ! -e target/debug && ! -L target ]] || return 0
    free=$(df --output=avail --block-size=G . | tr -dc 0-9)
    [ "$free" -ge "$1" ] || die "the build needs $1 GB in $PWD/target, and $free GB are free; make room there"
}

# need_room_for_pods DATA_DIR BUILD_GIGABYTES: checks that the node will accept pods after the
# build. The node watches two disks: the disk of DATA_DIR, and the disk of Docker's images.
need_room_for_pods() {
    local data_dir=$1 build_mib=$(($2 * 1024)) example_images_mib=300
    # The user has chosen other thresholds.
    [[ -z ${SKIFF_EVICTION_HARD+set} && -z ${SKIFF_CONFIG:-} ]] || return 0

    # Count only the files that are still to be written.
    local build_dir=${CARGO_TARGET_DIR:-target} built_mib
    built_mib=$(du --summarize --block-size=1M "$build_dir/debug/" 2>/dev/null | cut -f 1) || true
    build_mib=$((build_mib - ${built_mib:-0}))
    build_dir=$(nearest_existing_dir "$build_dir")
    if docker image inspect skiff-example/flask-web:v2 >/dev/null 2>&1; then example_images_mib=0; fi

    local image_dir dir free size threshold needed reason
    image_dir=$(nearest_existing_dir "$(docker_image_dir)")
    for dir in "$(nearest_existing_dir "$data_dir")" "$image_dir"; do
        read -r free size < <(df --output=avail,size --block-size=M "$dir" | tail -n 1 | tr -d M)
        threshold=$((size * EVICTION_PERCENT / 100))
        threshold=$((threshold < EVICTION_MIB ? threshold : EVICTION_MIB))
        needed=$threshold
        reason="a node refuses pods if less than $threshold MiB are free"
        if [ $example_images_mib -gt 0 ] && is_same_disk "$dir" "$image_dir"; then
            needed=$((needed + example_images_mib))
            reason+=", the example images need $example_images_mib MiB"
        fi
        if [ $build_mib -gt 0 ] && is_same_disk "$dir" "$build_dir"; then
            needed=$((needed + build_mib))
            reason+=", the build needs $build_mib MiB"
        fi
        [ "$free" -ge "$needed" ] ||
            die "the disk of $dir has $free MiB free, but needs $needed MiB ($reason);" \
                "delete files on that disk, or lower the node's thresholds with the variable SKIFF_EVICTION_HARD"
    done
}

nearest_existing_dir() {
    local dir=$1
    while [ ! -e "$dir" ]; do dir=$(dirname "$dir"); done
    echo "$dir"
}

is_same_disk() { [ "$(df --output=source "$1" 2>&1)" = "$(df --output=source "$2" 2>&1)" ]; }

# Prints the directory of Docker's images. The containerd image store may have its own directory.
docker_image_dir() {
    local info root
    info=$(docker --host "unix://${SKIFF_DOCKER_SOCKET:-/var/run/docker.sock}" info \
        --format '{{.DockerRootDir}}|{{.DriverStatus}}' 2>/dev/null) || true
    root=${info%%|*}
    if [[ $info == *io.containerd.snapshotter* && ! -d $root/containerd/daemon/io.containerd.content.v1.content ]]; then
        root=/var/lib/containerd
    fi
    echo "${root:-/var/lib/docker}"
}

# Checks that no other program, such as k3s or MicroK8s, listens on the ports of `skiff up`.
need_free_ports() {
    # Skiff could share a port with a program that listens on another address.
    [[ -z ${SKIFF_BIND_ADDRESS:-} && -z ${SKIFF_CONFIG:-} ]] || return 0
    need_free_port "${SKIFF_API_PORT:-6443}" SKIFF_API_PORT
    need_free_port "${SKIFF_AGENT_PORT:-10250}" SKIFF_AGENT_PORT
}

# need_free_port PORT VARIABLE
need_free_port() {
    local listener program="another program"
    listener=$(ss --no-header --listening --tcp --numeric --processes "sport = :$1" 2>/dev/null) || return 0
    [ -n "$listener" ] || return 0
    if [[ $listener =~ users:\(\(\"([^\"]*)\" ]]; then program="the program ${BASH_REMATCH[1]}"; fi
    die "Skiff needs the TCP port $1, but $program uses it;" \
        "stop that program, or choose another port, as in \`sudo $2=$(($1 + 1000)) make demo\`"
}

# Checks that the kernel can connect pods. The test changes only a temporary network namespace.
need_pod_network() {
    local output
    output=$(unshare --net sh -ec 'ip link add first type veth peer name second; nft add table inet test' 2>&1) ||
        die "this machine cannot create a network for pods ($output); if the kernel was upgraded, reboot;" \
            "if this machine is a container, it must be privileged (docs/start/container.md)"
}

# Some end-to-end tests outside the core run `skiff up` in the machine's own network namespace.
need_no_cluster() {
    [[ $(nft list tables 2>/dev/null) != *' skiff'* ]] ||
        die "these tests need a machine without a cluster; \`$(command -v skiff || echo target/demo/skiff) down\`" \
            "stops this one and keeps its data"
}
