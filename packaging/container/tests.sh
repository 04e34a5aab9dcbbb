# Tests of `entrypoint` and `compile`. vagrant/tests/scripts sources them, and runs each in an empty directory.
# shellcheck shell=bash

# Copies both scripts so that their system paths lead into the test's directory, and fakes their programs.
fake_container() {
    export WORK=$PWD PATH=$PWD/bin:$PATH
    unset "${!SKIFF_@}"
    mkdir -p bin packaging/container scripts target run/containerd var/{log,lib/docker} usr/share/skiff \
        proc/{self,sys/net/ipv4,sys/kernel/random}
    touch proc/sys/{net/ipv4/ip_forward,kernel/random/uuid} usr/share/skiff/skiff-images.tar.gz
    echo '0 0 1' >proc/self/uid_map
    cp "${repository:?}/scripts/lib.sh" scripts
    for script in packaging/container/{entrypoint,compile}; do
        sed -E 's#([ <>="])/(run|proc|sys|var|join|usr/share)\b#\1./\2#g; s/test -S/test -e/; s/^(PATIENCE_SECONDS)=.*/\1=2/' \
            "$repository/$script" >"$script"
    done
    for program in mount mknod docker getent make; do fake $program :; done
    fake ip 'echo 2: eth0 inet 172.18.0.2/16'
    fake containerd 'touch run/containerd/containerd.sock && exec sleep 60'
    fake dockerd 'touch run/docker.sock && exec sleep 60'
    fake skiff 'echo skiff: ready && exec sleep 60'
}

# boot ARGUMENT...: runs the entry point until it ends or is healthy, and prints which
boot() {
    rm -f run/skiff-*
    bash packaging/container/entrypoint "$@" &
    local pid=$!
    wait_for 30 has_settled $pid || echo hangs
    if [ -e run/skiff-ready ]; then echo healthy; fi
    kill $pid 2>/dev/null || true
    wait $pid || echo failed
}
has_settled() { [ -e run/skiff-ready ] || ! kill -0 "$1" 2>/dev/null; }

test_a_container_that_lost_its_network_fails() {
    fake_container
    SKIFF_PUBLISHED_PORTS=80:80 says 'healthy$' boot up
    fake ip :
    SKIFF_PUBLISHED_PORTS=80:80 says 'no network.*compose up --force-recreate.*failed$' boot up
    SKIFF_PUBLISHED_PORTS=80:80 says 'nodes.yaml up --force-recreate.*failed$' boot server
    SKIFF_PUBLISHED_PORTS=6443 says 'nodes.yaml up --force-recreate.*failed$' boot agent
    # As with `docker run --network none`.
    SKIFF_PUBLISHED_PORTS=6443 says 'healthy$' boot up
}

test_a_container_needs_no_curl_and_reports_a_long_wait() {
    fake_container
    fake curl 'exit 7'
    fake docker '[ -e asked ] || { touch asked; sleep 2; echo permission denied >&2; exit 1; }'
    says 'waiting for .*docker.*permission denied.*healthy$' boot up
}

test_a_container_waits_a_while_for_the_name_of_its_master() {
    fake_container
    fake getent 'echo "$*" >&2; exit 2'
    says '(ahosts master.){2,}skiff: ready.healthy$' boot agent --server https://master:6443
}

# compile KILOBYTES [PROFILE]
compile() {
    echo "MemTotal: $1 kB" >proc/meminfo
    ln -sf /bin/echo packaging/build
    bash packaging/container/compile out "${@:2}"
}

test_the_container_build_checks_memory_and_profile() {
    fake_container
    says 'error: .*needs 4 GB' fails compile 2000000
    says 'warning: .*needs 4 GB' compile 3000000
    says '^target/release/skiff out$' compile 3900000
    says '^target/demo/skiff out$' compile 3900000 demo
    says 'release or demo' fails compile 3900000 quick
}

test_each_profile_of_the_container_build_sees_a_changed_source() {
    fake_container
    fake make 'find main.rs -newermt 2002-01-01'
    for version in 1 2; do
        for profile in release demo; do
            echo $version >main.rs && touch -d 2001-01-01 main.rs
            says ^main.rs compile 3900000 $profile
            touch -d 2001-01-01 main.rs
            says ^target/ compile 3900000 $profile
        done
    done
}
