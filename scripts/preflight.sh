# Checks of the machine that come before a long build. Sourced after lib.sh, not run.
# shellcheck shell=bash

# After `su` without a dash, PATH lacks the directories of nft and dockerd.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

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
        die "Skiff needs Rust $oldest or newer; with rustup, \`rustup toolchain install $oldest.0\` installs it"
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

# Some end-to-end tests outside the core run `skiff up` in the machine's own network namespace.
need_no_cluster() {
    [[ $(nft list tables 2>/dev/null) != *' skiff'* ]] ||
        die "these tests need a machine without a cluster; \`$(command -v skiff || echo target/demo/skiff) down\`" \
            "stops this one and keeps its data"
}
