"""Manifests for the tests. No pod makes its node ask a registry for an image."""

import json

from harness.settings import REPOSITORY

BUSYBOX = "skiff-example/busybox:latest"
# This image has bash, less, top and vim.basic.
TERMINAL_IMAGE = "skiff-test/terminal:v1"
GUESTBOOK = REPOSITORY / "examples/guestbook"
MAX_LABEL = 63
SERVE = "echo serving; exec httpd -f -p 8080 -h /etc"
SLEEP = "exec sleep 3600"
CRASH = "echo the database is missing; exit 3"


def container(name, script=SERVE, **fields):
    return {"name": name, "image": BUSYBOX, "imagePullPolicy": "Never", "command": ["sh", "-c", script], **fields}


def manifest(api_version, kind, name, **fields):
    metadata = {"name": name, "labels": {"app": name[:MAX_LABEL].rstrip("-")}}
    return json.dumps({"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}) + "\n---\n"


def pod_spec(containers, fields):
    return {"containers": containers or [container("main")], "terminationGracePeriodSeconds": 0, **fields}


def pod(name, *containers, **spec):
    return manifest("v1", "Pod", name, spec=pod_spec(containers, spec))


def oversized_pod(name):
    """A pod for which no node has enough CPUs."""
    return pod(name, container("main", resources={"requests": {"cpu": "500"}}))


def deployment(name, *containers, replicas=1, **spec):
    template = {"metadata": {"labels": {"app": name}}, "spec": pod_spec(containers, spec)}
    selector = {"matchLabels": {"app": name}}
    return manifest("apps/v1", "Deployment", name, spec={"replicas": replicas, "selector": selector, "template": template})


def service(name, app, target_port=8080):
    return manifest("v1", "Service", name, spec={"selector": {"app": app}, "ports": [{"port": 80, "targetPort": target_port}]})


def guestbook():
    """The example without its fixed node port, which the namespace of an earlier test may still hold."""
    return "\n---\n".join(path.read_text().replace(", nodePort: 30080", "") for path in sorted(GUESTBOOK.glob("*.yaml")))
