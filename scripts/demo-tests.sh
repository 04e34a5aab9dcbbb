# Tests the steps of `make demo` that come before the build. vagrant/tests/scripts sources this file,
# and has the helpers `fake`, `says`, `fails` and `deps`.
# shellcheck shell=bash disable=SC2154

# Gives the test its own directory for fake programs, so that the later tests do not see them.
use_own_fakes() {
    WORK=$PWD
    mkdir bin
    PATH=$WORK/bin:$PATH
}

# preflight FUNCTION [ARGUMENT...]
preflight() (
    # shellcheck source=scripts/preflight.sh
    . "$repository/scripts/preflight.sh"
    "$@"
)

# preflight_fails FUNCTION [ARGUMENT...]
preflight_fails() { ! preflight "$@"; }

test_the_demo_needs_room_for_the_build_and_for_pods() {
    use_own_fakes
    mkdir data images
    # Each directory describes its disk in the file `disk`: the device, the free MiB and the size in MiB.
    fake df <<'END'
read -r device free size <"${*: -1}/disk"
case $1 in
--output=source) printf 'Filesystem\n%s\n' "$device" ;;
*) printf 'Avail Size\n%sM %sM\n' "$free" "$size" ;;
esac
END
    fake docker "[ \$3 != info ] || echo '$PWD/images|[]'"

    echo 'sda 6000 100000' | tee disk data/disk images/disk >/dev/null
    says 'has 6000 MiB free, but needs 8192 MiB.*5120 MiB.*the build' preflight_fails need_room_for_pods data/new 3
    says '^$' preflight need_room_for_pods data/new 0
    SKIFF_EVICTION_HARD='' says '^$' preflight need_room_for_pods data/new 3

    # A build that was interrupted needs only its remaining files.
    mkdir -p target/debug && cp disk target
    says 'the build needs 30[67][0-9] MiB' preflight_fails need_room_for_pods data/new 3
    remove_tree target

    # On a small disk, the threshold is a tenth of the size.
    echo 'sda 6000 20000' | tee disk data/disk images/disk >/dev/null
    says '^$' preflight need_room_for_pods data/new 3
    echo 'sdb 1000 20000' >images/disk
    says 'images has 1000 MiB free, but needs 2000 MiB' preflight_fails need_room_for_pods data/new 3
}

test_the_demo_names_the_program_that_uses_a_port() {
    use_own_fakes
    fake ss <<'END'
[[ $* != *:10250 ]] || echo 'LISTEN 0 4096 *:10250 *:* users:(("k3s-server",pid=7,fd=9))'
END
    says 'port 10250, but the program k3s-server uses it.*SKIFF_AGENT_PORT' preflight_fails need_free_ports
    SKIFF_AGENT_PORT=10251 says '^$' preflight need_free_ports
}

test_the_demo_refuses_a_kernel_without_veth() {
    use_own_fakes
    says '^$' preflight need_pod_network
    fake ip 'echo "Error: Unknown device type." >&2; exit 2'
    says 'Unknown device type.*reboot' preflight_fails need_pod_network
}

test_deps_refuses_podman_and_rootless_docker() {
    says 'error: .*rootless Docker' fails deps 'Fedora Linux 44|/var/lib/docker|[name=seccomp name=rootless]'
    use_own_fakes
    fake docker 'echo podman version 5.6.0'
    says 'error: .*remove the package podman-docker' fails deps ''
}

test_without_apt_the_images_are_made_in_a_container() {
    use_own_fakes
    cat >hide <<'END'
command() { [ "$*" != '-v apt-get' ] && builtin command "$@"; }
END
    export BASH_ENV=$PWD/hide TEST_DIR=$PWD
    fake docker <<'END'
case $1 in
image) [ -e "$TEST_DIR/loaded" ] ;;
run) [[ $* =~ source=([^ ]*),target=/out\ debian:13-slim\ .*--archive\ /out/([^ ]*)$ ]] && echo images >"${BASH_REMATCH[1]}/${BASH_REMATCH[2]}" ;;
load) cp "${*: -1}" "$TEST_DIR/loaded" ;;
version) ;;
*) exit 1 ;;
esac
END
    local build_images=$repository/scripts/build-images
    says 'in a container of debian:13-slim.*loaded the images' "$build_images"
    says '^images$' cat loaded
    says '^$' "$build_images"
    says 'loaded the images' "$build_images" --force
    says 'in a container' "$build_images" --archive saved.tar.gz
    says '^images$' cat saved.tar.gz
    SKIFF_BASE=other says 'error: .*container of other' fails "$build_images" --force
}
