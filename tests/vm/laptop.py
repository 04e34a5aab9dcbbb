"""A guest as a student's laptop: Docker, a checkout, and no Skiff outside the container."""

import shlex
import subprocess

from harness.settings import REPOSITORY

from .guest import Guest
from .host import WORK, eventually

# The guest cannot download, so the build gets files.
VARIABLES = "SKIFF_BASE=base:13 SKIFF_PACKAGE=skiff.deb SKIFF_IMAGES=skiff-images.tar.gz"
# All of the laptop that a container could leave behind.
FOOTPRINT = """docker ps -aq; docker volume ls -q; docker network ls --format '{{.Name}}'; ip -br link | cut -d' ' -f1
    losetup; nft list tables | grep skiff || true; wc -l </proc/mounts; ss -Hltn | wc -l; pgrep -cx 'skiff|dockerd|containerd'
    find /sys/fs/cgroup -type d '(' -name '*skiff*' -o -name 'docker-*' -o -name init ')'"""


class Laptop(Guest):
    def __init__(self, network):
        super().__init__("solo", network, mebibytes=4096)

    def start(self):
        """Boots it, and builds the image with Compose."""
        self.start_bare()
        with subprocess.Popen("git ls-files -z | tar -c --null -T-", shell=True, cwd=REPOSITORY, stdout=subprocess.PIPE) as tar:
            self.sh("mkdir skiff; tar -xC skiff", stdin=tar.stdout)
        self.put(next(WORK.glob("package/*.deb")), "skiff/skiff.deb")
        self.put(WORK / "base/skiff-images.tar.gz", "skiff/skiff-images.tar.gz")
        with (WORK / "base/base.tar").open("rb") as base:
            self.sh("docker import - base:13", stdin=base)
        self.load_images("skiff-example/busybox")
        self.type("docker compose build", timeout=1800)
        self.footprint = self.sh(FOOTPRINT)

    def type(self, line, **options):
        """Runs a command line in the checkout."""
        return self.sh(f"cd skiff; export {VARIABLES}; {line}", **options)

    def inside(self, line, container="skiff", **options):
        return self.sh(f"docker exec -i {container} bash -eo pipefail -c {shlex.quote(line)}", **options)

    def kubectl(self, line, **options):
        """Runs the laptop's own kubectl."""
        return self.type(f"kubectl --kubeconfig kubeconfig {line}", **options)

    def field(self, what, path):
        return self.kubectl(f"get {what} -o {shlex.quote(f'jsonpath={{{path}}}')}")

    def open(self, url, part, flags=""):
        """Waits until the address answers on the laptop with a page that has `part`."""
        assert url.startswith("http://127.0.0.1:"), url

        def page():
            text = self.sh(f"curl -fsS -m 60 {flags} {shlex.quote(url)}")
            assert part in text, text
            return text

        return eventually(url, page)

    def assert_nothing_is_left(self):
        def is_as_before():
            assert self.sh(FOOTPRINT) == self.footprint
            return True

        eventually("the laptop as before", is_as_before)
