# The architecture to build for: ARCH, or else the host's. Sourced after lib.sh.
# shellcheck shell=bash disable=SC2034

# `arch` is the name in Debian and Docker, `machine` the name in Linux, Rust and RPM.
case ${ARCH:-$(uname -m)} in
amd64 | x86_64) arch=amd64 machine=x86_64 ;;
arm64 | aarch64) arch=arm64 machine=aarch64 ;;
*) die "Skiff is built for amd64 and arm64, not for ${ARCH:-$(uname -m)}" ;;
esac
triple=$machine-unknown-linux-gnu

is_cross() { [ "$machine" != "$(uname -m)" ]; }

emulator() { command -v "qemu-$machine" || echo "qemu-$machine-static"; }

# `runner` goes before a program of that architecture, and `built` is Cargo's directory for it.
runner=() built=${CARGO_TARGET_DIR:-target}
if is_cross; then
    # The loader must not take the C library of a multiarch host, which is of another build.
    runner=("$(emulator)" -L "/usr/$machine-linux-gnu" -E "LD_LIBRARY_PATH=/usr/$machine-linux-gnu/lib")
    built+=/$triple
fi

# Runs a Cargo command for that architecture.
cargo_for_arch() {
    local cargo=${CARGO:-scripts/cargo} linker=CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_GNU_LINKER
    if is_cross; then
        [ -d "$(scripts/with-rust rustc --print target-libdir --target "$triple")" ] ||
            scripts/with-rust rustup target add "$triple" >&2 ||
            die "Rust's library for $triple is missing; add it with rustup, or put a Rust that has it first in PATH"
        # A Rust that has this library without rustup may be a release behind.
        env "$linker=${!linker:-$machine-linux-gnu-gcc}" "$cargo" "$@" --target "$triple" --ignore-rust-version
    else
        "$cargo" "$@"
    fi
}
