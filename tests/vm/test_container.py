"""Skiff's container on a laptop, with Debian's kernel and then without the modules that desktop kernels lack.

The tests of one kernel share a cluster, and run in this order.
"""

import json
import re
import time

import pytest

from harness.settings import REPOSITORY

from .guest import end
from .host import eventually
from .laptop import Laptop
from .network import Network

BARRED = ["nft_fib", "nft_fib_ipv4", "nft_fib_ipv6", "nft_fib_inet", "nft_numgen", "nft_socket"]
BUSYBOX = {"name": "c", "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never"}
GUESTBOOK = "http://127.0.0.1:30080"
NODES = "docker compose -f compose.nodes.yaml -f busybox.yaml"


@pytest.fixture(scope="module")
def built(request):
    with Network() as network:
        guest, failures = Laptop(network), request.session.testsfailed
        try:
            guest.start()
            yield guest
        finally:
            end([guest], request.node.name, failed=request.session.testsfailed > failures)


@pytest.fixture(scope="module", params=["whole", "small"])
def laptop(built, request):
    if request.param == "small":
        bar(built, BARRED)
        built.sh("! nft -c 'table ip t { chain c { fib daddr type local; }; }'")
        built.sh("! nft -c 'table ip t { chain c { numgen random mod 2 0; }; }'")
    return built


def bar(guest, modules):
    guest.sh(f"printf 'install %s /bin/false\\n' {' '.join(modules)} >/etc/modprobe.d/barred.conf")
    guest.sh(f"for module in {' '.join(reversed(modules))}; do ! test -e /sys/module/$module || rmmod $module; done")


def create(laptop, kind, name, version="v1", **fields):
    metadata = {"name": name, "labels": {"app": name}}
    laptop.kubectl("apply --validate=false -f -", given=json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata, **fields}))


def run_pod(laptop, name, script, spec=None, **container):
    containers = [{**BUSYBOX, "command": ["sh", "-c", script], **container}]
    create(laptop, "Pod", name, spec={"terminationGracePeriodSeconds": 1, "containers": containers, **(spec or {})})


def test_a_missing_privilege_or_module_ends_it_with_one_sentence(built):
    def refusal(flags):
        said = built.sh(f"! docker run --rm {flags} skiff:local 2>&1")
        assert sum("waiting for" not in line for line in said.splitlines()) == 1, said
        return said

    assert "--privileged" in refusal("")
    assert "--cgroupns=private" in refusal("--privileged --cgroupns=host")
    assert "--network host" in refusal("--privileged --network host")
    assert "--force-recreate" in refusal("--privileged --network none -e SKIFF_PUBLISHED_PORTS=80:80")
    bar(built, ["nft_hash"])
    try:
        assert "lacks nft_hash" in refusal("--privileged")
    finally:
        built.sh("rm /etc/modprobe.d/barred.conf")


def test_start_beside_the_inner_docker(built, capsys):
    """Both times run from `docker compose up`, with new volumes, to a line in the log."""
    # A Skiff that ends at once leaves the start of Docker.
    stand_in = {"services": {"skiff": {"volumes": ["/bin/echo:/usr/bin/skiff:ro"]}}}
    built.type("cat >alone.yaml", given=json.dumps(stand_in))
    seconds = {"": [], "-f compose.yaml -f alone.yaml": []}
    for _ in range(3):
        for (files, times), line in zip(seconds.items(), ["skiff: ready", "^up$"]):
            began = time.monotonic()
            built.type(f"docker compose {files} up -d; grep -m1 '{line}' <(docker logs -f skiff 2>/dev/null)")
            times.append(round(time.monotonic() - began, 1))
            built.type("docker compose down -v")
    with capsys.disabled():
        print("\nseconds to a Ready node, and to the inner Docker alone:", *seconds.values())


def test_readme_leads_to_the_guestbook(laptop):
    commands = re.search(r"```console\n(\$ docker compose .*?)```", (REPOSITORY / "README.md").read_text(), re.DOTALL)[1]
    for line in re.findall(r"^\$ (.*)", commands, re.MULTILINE):
        # The shell gets no terminal here, and no input.
        laptop.type(line.replace(" -it ", " "))
    hint = re.search(r"docker exec .* > kubeconfig", laptop.type("docker compose logs"))[0]
    laptop.type(hint)
    assert laptop.field("nodes", ".items[*].status.conditions[?(@.type=='Ready')].status") == "True"
    laptop.inside("kubectl apply -f examples/guestbook/")
    assert laptop.inside("skiffctl service flask-app --url") == GUESTBOOK
    pods = set()
    eventually("both pods", lambda: pods.add(laptop.open(GUESTBOOK, "Redis counter").split("]")[0]) or len(pods) == 2)
    # Its probes take most of an emulated processor.
    laptop.kubectl("delete -f examples/guestbook/ --wait=false")
    assert "nft_" not in laptop.inside("skiff check || true").replace("nft_socket", "")


def test_ports_open_on_the_loopback_only(laptop):
    laptop.inside("kubectl apply -f examples/ingress/shop.yaml -f examples/ingress/ingress.yaml")
    laptop.open("http://127.0.0.1:80", "shop v1", "-H 'Host: shop.test'")
    assert laptop.sh("curl -fsSk --resolve shop.test:443:127.0.0.1 https://shop.test") == "shop v1"
    laptop.inside("kubectl delete -f examples/ingress/shop.yaml -f examples/ingress/ingress.yaml --wait=false")
    laptop.sh("docker exec -d skiff sh -c 'skiffctl dashboard --url >/run/dashboard'")
    laptop.open(eventually("the dashboard", lambda: laptop.inside("cat /run/dashboard")), "<html")
    listeners = laptop.sh("ss -Hltnp | awk '/docker-proxy/ { print $4 }'").split()
    assert len(listeners) > 30 and all(address.startswith("127.0.0.1:") for address in listeners)
    for port in [6443, 30080, 28000]:
        laptop.sh(f"! (: </dev/tcp/{laptop.address}/{port})")
    # Another container of the network reaches the node, but not its loopback.
    neighbour = "docker run --rm --network skiff_default base:13 curl -sk -o /dev/null"
    laptop.sh(f"{neighbour} https://skiff:6443; ! {neighbour} skiff:28000")


def test_images_names_and_policies(laptop):
    laptop.sh(f"docker tag {BUSYBOX['image']} mine:1; docker save mine:1 | docker exec -i skiff skiffctl image load -")
    run_pod(laptop, "mine", "exec httpd -f", image="mine:1")
    run_pod(laptop, "client", "sleep 9999")
    laptop.kubectl("expose pod mine --port=80")
    # The laptop's Docker resolves the names of its containers.
    eventually("a name of the laptop", lambda: "Address: 172." in laptop.kubectl("exec client -- nslookup -type=a skiff."))
    reach = "exec client -- sh -c 'nc -w 5 mine 80 -e true && echo open || echo closed'"
    for friend, expected in [("other", "closed"), ("client", "open")]:
        rule = {"from": [{"podSelector": {"matchLabels": {"app": friend}}}]}
        create(laptop, "NetworkPolicy", "mine", "networking.k8s.io/v1", spec={"podSelector": {}, "ingress": [rule]})
        eventually(f"a port that is {expected}", lambda expected=expected: laptop.kubectl(reach) == expected)
    laptop.kubectl("delete networkpolicy/mine pod/mine pod/client --wait=false")


def test_oom_kill(laptop):
    limits = {"limits": {"memory": "32Mi"}}
    run_pod(laptop, "greedy", "dd if=/dev/zero of=/dev/null bs=60M count=1; sleep 9999", {"restartPolicy": "Never"}, resources=limits)
    eventually("its end", lambda: laptop.field("pod greedy", ".status.containerStatuses[0].state.terminated.reason") == "OOMKilled")


def test_lesson_and_its_lab(laptop):
    laptop.inside("skiff learn start services")
    laptop.inside("! skiff learn check")
    laptop.inside("skiff learn shell", given="kubectl expose deployment web --port=80 --target-port=8080")
    eventually("the check", lambda: laptop.inside("skiff learn check"))
    laptop.open(laptop.inside("skiff learn shell 2>/dev/null | grep http", given="skiff lab open web"), "v1")
    laptop.type("docker compose restart; docker compose up --wait")
    assert "lab is gone" in laptop.inside("! skiff learn check 2>&1")
    laptop.inside("skiff learn stop")


def test_lab(laptop):
    laptop.inside("skiff lab up --nodes 1 --outside")
    laptop.type("docker exec skiff skiff kubeconfig --data-dir /var/lib/skiff-lab >lab.kubeconfig")
    assert laptop.type("kubectl --kubeconfig lab.kubeconfig get nodes -o name") == "node/node-1"
    laptop.open(laptop.inside("skiff lab open dashboard"), "<html")
    assert laptop.inside("skiff lab exec node-1 -- getent ahostsv4 skiff.")
    laptop.inside("skiff lab down")


def test_data_survives_each_restart(laptop):
    fields = {"provisioner": "skiff.dev/local", "parameters": {"enforceSize": "true"}, "volumeBindingMode": "WaitForFirstConsumer"}
    create(laptop, "StorageClass", "limited", "storage.k8s.io/v1", **fields)
    claim = {"storageClassName": "limited", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "32Mi"}}}
    create(laptop, "PersistentVolumeClaim", "diary", spec=claim)
    volumes = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "diary"}}]}
    script = "echo started >>/data/index.html; sync; exec httpd -f -h /data"
    run_pod(laptop, "diary", script, volumes, volumeMounts=[{"name": "data", "mountPath": "/data"}], ports=[{"containerPort": 80}])
    create(laptop, "Service", "diary", spec={"type": "NodePort", "selector": {"app": "diary"}, "ports": [{"port": 80, "nodePort": 30089}]})
    laptop.open("http://127.0.0.1:30089", "started")
    address = laptop.field("node skiff", ".status.addresses[0].address")
    ways = [
        "docker compose restart",
        "systemctl restart docker",
        "docker compose kill; docker compose up --wait",
        # Another network takes the range, so the node gets a new address.
        "docker compose down; docker network create taker; docker compose up --wait; docker network rm taker",
        "echo '# new' >>packaging/container/entrypoint; docker compose up --build --wait",
    ]
    for starts, way in enumerate(ways, start=2):
        laptop.type(way)
        laptop.open("http://127.0.0.1:30089", "\n".join(["started"] * starts))
    assert laptop.field("node skiff", ".status.addresses[0].address") != address


def test_down_leaves_nothing(laptop):
    # The container outlasts a stop from inside, so that this command can finish.
    laptop.inside("skiff down --purge")
    assert "stopped" in laptop.type("docker compose logs --tail 20")
    laptop.type("docker compose down -v")
    laptop.assert_nothing_is_left()


def test_three_containers(laptop):
    # Under emulation the guestbook's images take minutes to load, so the nodes get a small archive.
    small = {"volumes": ["./busybox.tar:/usr/share/skiff/skiff-images.tar.gz:ro"]}
    laptop.type("cat >busybox.yaml", given=json.dumps({"services": {"node-1": small, "node-2": small}}))
    laptop.type(f"docker save -o busybox.tar {BUSYBOX['image']}; {NODES} up --wait", timeout=1200)
    laptop.type("docker exec skiff-master skiff kubeconfig >kubeconfig")
    container = {**BUSYBOX, "command": ["sh", "-c", "echo $NODE >/tmp/index.html; exec httpd -f -h /tmp"]}
    container["env"] = [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]
    template = {"metadata": {"labels": {"app": "web"}}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}}
    create(laptop, "DaemonSet", "web", "apps/v1", spec={"selector": {"matchLabels": {"app": "web"}}, "template": template})
    create(laptop, "Service", "web", spec={"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": 30081}]})
    url = laptop.inside("skiffctl service web --url", "skiff-master")

    def both_nodes_answer():
        nodes = set()
        eventually("answers from both nodes", lambda: nodes.add(laptop.open(url, "skiff-node")) or len(nodes) == 2)
        assert "skiff-node" in laptop.kubectl("exec daemonset/web -- timeout 60 wget -qO- http://web")

    both_nodes_answer()
    laptop.type(f"{NODES} down; docker network create taker; {NODES} up --wait; docker network rm taker", timeout=1200)
    both_nodes_answer()
    laptop.sh("systemctl restart docker", timeout=1200)
    both_nodes_answer()
    laptop.type(f"{NODES} down -v")
    laptop.assert_nothing_is_left()
