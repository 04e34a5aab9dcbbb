#!/usr/bin/env bash
# kubelet.sh DIRECTORY [FLAG...]: runs containerd and a kubelet with the settings that real_nodes.py wrote there.
set -euo pipefail
[ $$ = 1 ] || { echo "$0 hides /run and /var/lib, so it needs mount and PID namespaces of its own" >&2; exit 2; }
cd "$1"

# The kubelet insists on these machine-wide settings, and gets copies.
for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    name=${pair%=*}
    echo "${pair#*=}" >"${name##*/}"
    mount --bind "${name##*/}" "/proc/sys/$name"
done
for hidden in /run /var/lib /var/log; do mount -t tmpfs none "$hidden"; done
mount --make-rshared /

containerd --config containerd.toml &
until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done
ctr -n k8s.io images import images.tar
kubelet --config kubelet.json --kubeconfig pki/node.conf --root-dir "$1/kubelet" --cert-dir "$1/pki" \
    --hostname-override real --node-ip "$PRIVATE_ADDRESS" "${@:2}" &
wait
