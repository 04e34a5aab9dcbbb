"""A user of a lab, who runs skiffctl and opens the dashboard."""

import os
import shutil

from harness.settings import REPOSITORY

from .samples import SLEEP, container, deployment


class Account:
    """A kubeconfig and a namespace, with which a test runs skiffctl and opens the dashboard."""

    def __init__(self, lab, namespace, kubeconfig=None):
        self.lab = lab
        self.namespace = namespace
        self.flags = [f"--kubeconfig={kubeconfig or lab.kubeconfig}", f"--namespace={namespace}"]
        self.servers = []

    def run(self, *arguments, given=""):
        """Runs skiffctl, which must succeed, and returns its output."""
        return self.lab.run("skiffctl", *self.flags, *arguments, given=given)

    def apply(self, manifests):
        self.run("apply", "-f", "-", given=manifests)

    def deploy(self, name, replicas=1):
        """Creates a Deployment whose pods only sleep."""
        self.apply(deployment(name, container(name, SLEEP), replicas=replicas))

    def add_user(self, name, directory, namespace):
        """Creates a user, and returns the user's account. Its servers stop with the servers of this account."""
        self.lab.run("skiff", "user", "add", name, "-o", str(directory))
        account = Account(self.lab, namespace, directory / f"{name}.kubeconfig")
        account.servers = self.servers
        return account

    def field(self, object_name, path):
        """Returns a field of an object, as in `field("deploy/web", ".spec.replicas")`."""
        return self.run("get", object_name, "-o", f"jsonpath={{{path}}}")

    def start_dashboard(self, *flags):
        """Starts `skiffctl dashboard`, and returns its address."""
        page_dir = [f"--page-dir={REPOSITORY / os.environ['PAGE_DIR']}"] if os.environ.get("PAGE_DIR") else []
        server = self.lab.start("skiffctl", *self.flags, "dashboard", "--url", *page_dir, *flags)
        self.servers.append(server)
        address = server.stdout.readline().strip()
        assert address, server.stderr.read()
        return address

    def start_kubectl_proxy(self):
        """Starts `kubectl proxy`, and returns the dashboard's address behind it."""
        kubectl = shutil.which("kubectl")
        assert kubectl, "this test needs kubectl"
        server = self.lab.start(kubectl, *self.flags, "proxy", "--port=0")
        self.servers.append(server)
        # kubectl prints "Starting to serve on 127.0.0.1:PORT".
        return f"http://{server.stdout.readline().split()[-1]}/ui/#namespace={self.namespace}"

    def stop_servers(self):
        while self.servers:
            server = self.servers.pop()
            server.kill()
            server.communicate()
