"""Plays the kubelet in scenes: reports a status for each bound pod, and confirms deletions.

The tag of the image says what a pod does: `unready`, `exit-CODE`, or anything else for running and ready.
The annotation `act` overrides the tag; `act: hang` also keeps a deleted pod terminating.
"""

import itertools
import time

from .client import STRATEGIC, Client
from .values import Json, pick

ADDRESSES = itertools.count()


def tend(client: Client, pod: Json) -> bool:
    """Takes a pod one step further. Returns whether there was anything to do."""
    metadata = pod["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
    act = pick(metadata, "annotations.act") or pod["spec"]["containers"][0]["image"].rpartition(":")[2]
    is_stopping = "deletionTimestamp" in metadata and act != "hang"
    if not pod["spec"].get("nodeName"):
        return False
    if pod["status"]["phase"] in ("Succeeded", "Failed"):
        if not (is_stopping and metadata.get("deletionGracePeriodSeconds")):
            return False
        client.ask("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}})
        return True
    status = plan_status(pod, "exit-143" if is_stopping else act)
    if all(pick(status, field) == pick(pod["status"], field) for field in ("phase", "conditions.Ready.status")):
        return False
    client.ask("PATCH", path + "/status", {"metadata": {"uid": metadata["uid"]}, "status": status}, STRATEGIC)
    return True


def plan_status(pod: Json, act: str) -> Json:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    phase, is_ready, state = "Running", act != "unready", {"running": {"startedAt": now}}
    if act.startswith("exit-"):
        code = int(act.removeprefix("exit-"))
        phase, is_ready = "Failed" if code else "Succeeded", False
        state = {"terminated": {"exitCode": code, "startedAt": now, "finishedAt": now}}
    block, host = divmod(next(ADDRESSES), 250)
    address = pod["status"].get("podIP") or f"10.244.{block}.{host + 2}"
    return {
        "phase": phase,
        "podIP": address,
        "podIPs": [{"ip": address}],
        "startTime": pod["status"].get("startTime") or now,
        "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
        "containerStatuses": [
            {"name": c["name"], "image": c["image"], "imageID": "i", "restartCount": 0, "ready": is_ready, "state": state}
            for c in pod["spec"]["containers"]
        ],
    }
