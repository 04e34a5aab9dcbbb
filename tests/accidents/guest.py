"""A second application, which has its volume on a node that is no master. It lives for one step."""

import shutil
from pathlib import Path

from .cluster import Cluster, request
from .machines import Machine, eventually


class Guest:
    def __init__(self, cluster: Cluster, node: Machine) -> None:
        self.cluster = cluster
        self.node = node
        self.photos: set[str] = set()
        shutil.copy(Path(__file__).with_name("guest.yaml"), cluster.room.usb)
        cluster.home.sh(f"""skiffctl apply -f /mnt/usb/guest.yaml
            mkdir -p empty/files; tar -C empty -c . | skiffctl volume import photos --node {node} -n guests
            skiffctl scale statefulset album --replicas 1 -n guests""")
        self.write()

    def run(self, script: str) -> str:
        """Runs a script in the pod. This works only if the master and the node trust each other's certificates."""
        line = f"skiffctl exec album-0 -n guests -- sh -ec 'cd /photos/files; {script}; echo .'"
        return eventually("the guest's pod", lambda: self.cluster.master().sh(line))[:-1]

    def container(self) -> str:
        return eventually("the guest's container", lambda: self.node.sh("docker ps --quiet --filter name=_album_album-0_"))

    def write(self) -> None:
        name = f"photo-{next(self.cluster.numbers)}"
        self.run(f"echo {name} >{name}")
        self.photos.add(name)

    def check(self) -> None:
        found = set(self.run("cat *").split())
        assert found == self.photos, f"the volume on {self.node} has {found} instead of {self.photos}"

    def remove(self) -> None:
        """Also waits for the end of the volume, because a later step may destroy the node."""
        master = self.cluster.master()
        volume = request(master, "/api/v1/namespaces/guests/persistentvolumeclaims/photos")["spec"]["volumeName"]
        master.type("skiffctl delete namespace guests")
        eventually("the end of the guest's volume", lambda: volume not in master.sh("skiffctl get pv -o name"))
