"""Driver for the official Python client, from version 22 on."""

import base64
import json
import socket
import sys
from pathlib import Path

from kubernetes import client, config, dynamic, stream, watch
from kubernetes.stream.ws_client import WSClient
from steps import DATA

config.load_kube_config()
core = client.CoreV1Api()
kinds = dynamic.DynamicClient(client.ApiClient(), cache_file=f"discovery-{client.__version__}.json")


def apply(name: str, value: str) -> str:
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": value}}
    # Version 22 does not serialize this content type.
    given = json.dumps(body).encode() if client.__version__.startswith("22.") else body
    maps = kinds.resources.get(api_version="v1", kind="ConfigMap")
    return maps.server_side_apply(body=given, name=name, namespace="default", field_manager="clients").data.a


def events(name: str) -> list[str]:
    apply(name, "1")
    seen = []
    for event in watch.Watch().stream(core.list_namespaced_config_map, "default", field_selector=f"metadata.name={name}"):
        seen.append(event["type"])
        if event["type"] == "ADDED":
            apply(name, "2")
            core.delete_namespaced_config_map(name, "default")
        if event["type"] == "DELETED":
            break
    return seen


def start(script: str) -> WSClient:
    options = {"command": ["sh", "-c", script], "stdin": True, "stdout": True, "stderr": True, "_preload_content": False}
    return stream.stream(core.connect_get_namespaced_pod_exec, "box", "default", **options)


def finish(process: WSClient, given: str = "") -> WSClient:
    if given:
        process.write_stdin(given)
    process.run_forever()
    return process


def forward(request: bytes) -> socket.socket:
    connection = stream.portforward(core.connect_get_namespaced_pod_portforward, "box", "default", ports="9000").socket(9000)
    connection.sendall(request)
    return connection


def perform(step: str, name: str, script: str) -> str | bytes | None:
    match step:
        case "kubeconfig":
            return core.read_namespace("default").status.phase
        case "apply":
            return f"{apply(name, '1')} {apply(name, '2')}"
        case "watch":
            return " ".join(events(name))
        case "logs":
            return core.read_namespaced_pod_log("counter", "default", follow=True)
        case "exec":
            process = finish(start(script), "hello\n")
            return f"{process.read_stdout()}{process.read_stderr()}{process.returncode}"
        case "latest":
            process, output = start(script), ""
            while not output.endswith("30000\n"):
                output += process.read_stdout(1)
            process.write_stdin("\n")
            process.close()
            return output
        # The client has no function to copy. Its older versions carry only text, and cannot close stdin.
        case "copy-to":
            text = base64.b64encode(DATA).decode()
            assert finish(start(f"head -c {len(text)} | base64 -d >/files/{name}/data"), text).returncode == 0
        case "copy-from":
            return base64.b64decode(finish(start("base64 /files/source/data")).read_stdout())
        case "download":
            connection = forward(b"get\n")
            received = b"".join(iter(lambda: connection.recv(65536), b""))
            connection.close()
            return received
        case "send":
            forward(f"{name}\n".encode() + DATA).close()
    return None


def play(step: str, name: str, script: str) -> None:
    if (result := perform(step, name, script)) is not None:
        Path(name, "data").write_bytes(result.encode() if isinstance(result, str) else result)


if __name__ == "__main__":
    for line in sys.stdin:
        play(*line.rstrip("\n").split("\t"))
        print("done", flush=True)
