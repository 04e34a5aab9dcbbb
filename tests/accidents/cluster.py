"""The cluster of three masters, the record of all that it has acknowledged, and the checks against that record."""

import base64
import http.client
import itertools
import json
import re
import shutil
import ssl
import tempfile
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from .machines import MORNING, Machine, Room, each, eventually, note

DATA = "/var/lib/skiff"
DEFAULT = "/api/v1/namespaces/default"
# A setting that every repair has to keep.
SETTING = "skiff.home.test"
INSTALL = f"skiff install up --tls-san {SETTING}"


@dataclass
class Backup:
    path: str
    master: Machine
    # The file with the recovery key that opens this backup.
    key: str
    # A copy of the keys for the released program.
    pki: str
    secrets: set[str]
    files: set[str]


@dataclass
class Credential:
    # A client certificate and its key, in PEM format.
    pem: str = ""
    token: str = ""


def read_kubeconfig(master: Machine, data: str = DATA) -> tuple[str, Credential]:
    """Returns the master's CA certificate and the credential of its administrator."""
    found = re.findall(r"([\w-]+)-data\W+([\w+/=]+)", master.file(f"{data}/admin.kubeconfig").read_text())
    pem = {name: base64.b64decode(value).decode() for name, value in found}
    return pem["certificate-authority"], Credential(pem=f"{pem['client-certificate']}\n{pem['client-key']}")


def send(master: Machine, ca: str, credential: Credential, path: str, body: object = None) -> tuple[int, str]:
    """Sends one request to a master, and returns the status and the text of the response."""
    context = ssl.create_default_context(cadata=ca)
    headers = {"Content-Type": "application/json"}
    if credential.pem:
        with tempfile.NamedTemporaryFile("w", buffering=1) as identity:
            print(credential.pem, file=identity)
            context.load_cert_chain(identity.name)
    if credential.token:
        headers["Authorization"] = f"Bearer {credential.token}"
    connection = http.client.HTTPSConnection(master.address, 6443, context=context, timeout=15)
    connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
    response = connection.getresponse()
    return response.status, response.read().decode()


def request(master: Machine, path: str, body: object = None, data: str = DATA) -> Any:
    """Asks one master, as its own administrator."""
    ca, admin = read_kubeconfig(master, data)
    status, text = send(master, ca, admin, path, body)
    assert status < 300, f"{master} answers {path} with {status}: {text}"
    return json.loads(text) if text.startswith("{") else text


def serves(master: Machine) -> bool:
    try:
        return bool(master.process and request(master, "/readyz"))
    except (AssertionError, OSError):
        return False


def members(master: Machine) -> list[dict[str, Any]]:
    return list(request(master, "/skiff/v1/members")["members"])


def member_id(master: Machine) -> int:
    return int(request(master, "/skiff/v1/members")["member"])


def secrets_on(master: Machine, data: str = DATA) -> set[str]:
    return {base64.b64decode(item["data"]["note"]).decode() for item in request(master, f"{DEFAULT}/secrets", data=data)["items"]}


def objects_on(master: Machine) -> set[str]:
    """The names and UIDs of the namespaces, the volumes and the user's objects, except pods and Secrets."""
    core = ["namespaces", "persistentvolumes", "persistentvolumeclaims", "configmaps", "services", "serviceaccounts"]
    objects = set()
    for path in [f"/api/v1/{resource}" for resource in core] + ["/apis/apps/v1/statefulsets"]:
        for item in request(master, path)["items"]:
            metadata = item["metadata"]
            if metadata.get("namespace") != "kube-system":
                objects.add(f"{path}/{metadata['name']} {metadata['uid']}")
    return objects


def check_objects(master: Machine, expected: set[str]) -> None:
    """Asserts that a master has the objects that `objects_on` returned earlier. Another cluster would have other UIDs."""
    missing = expected - objects_on(master)
    assert not missing, f"{master} has lost {missing}"


def needed_key_id(message: str) -> str:
    """The fingerprint of the recovery key that the output of `skiff backup` names."""
    found = re.search(r"you need the recovery key (\w+)", message)
    assert found, f"the backup names no recovery key: {message}"
    return found[1]


class Cluster:
    def __init__(self, room: Room) -> None:
        self.room, self.machines = room, room.machines
        self.numbers = itertools.count(1)
        self.secrets: set[str] = set()
        # Writes without an answer, which may or may not exist.
        self.doubtful: set[str] = set()
        self.files: set[str] = set()
        self.backups: list[Backup] = []
        # The file and the fingerprint of the recovery key that the user has taken away.
        self.key = ""
        self.key_id = ""
        # The machine with the claim's files.
        self.home = self.machines[0]

    def found(self, home: Machine, with_image: bool) -> None:
        first, *others = self.machines
        first.type(INSTALL)
        self.take_new_key(first)
        if with_image:
            first.type("systemctl stop skiff")
            first.take_image()
            first.type("systemctl start skiff")
        for machine in others:
            self.join(machine)
        shutil.copy(Path(__file__).with_name("workload.yaml"), self.room.usb)
        first.sh(f"""skiffctl apply -f /mnt/usb/workload.yaml
            mkdir -p empty/files; tar -C empty -c . | skiffctl volume import data --node {home}""")
        self.home = home
        self.start_database()

    def others(self, machine: Machine) -> list[Machine]:
        return [other for other in self.machines if other is not machine]

    def master(self, but: Machine | None = None) -> Machine:
        return eventually("a master that serves", lambda: next((it for it in self.machines if it is not but and serves(it)), None))

    def token(self, master: Machine, flags: str = "--master") -> str:
        return eventually("a token", lambda: master.sh(f"skiff token create {flags} 2>/dev/null"))

    def join_flags(self, machine: Machine) -> str:
        master = self.master(but=machine)
        return f"--join {master.url} --token {self.token(master)}"

    def join(self, machine: Machine) -> None:
        machine.type(f"{INSTALL} {self.join_flags(machine)}")
        self.await_vote(machine)

    def demote(self, machine: Machine) -> None:
        """Erases a master that does not have the claim, and installs it as a node."""
        machine.type("skiff uninstall --purge")
        self.write_secret(self.home)
        token = self.token(self.home, flags="")
        machine.type(f"skiff install agent --server {self.home.url} --token {token}")

    def await_vote(self, machine: Machine) -> None:
        eventually(f"the vote of {machine}", lambda: member_id(machine) in [it["id"] for it in members(machine) if it["voter"]])

    def stop_database(self) -> None:
        master = self.master()
        master.type("skiffctl scale statefulset db --replicas 0")
        eventually("the database's end", lambda: not request(master, f"{DEFAULT}/pods")["items"])

    def start_database(self) -> None:
        self.master().type("skiffctl scale statefulset db --replicas 1")

    def in_database(self, script: str) -> str:
        return eventually("the database", lambda: self.master().sh(f"skiffctl exec db-0 -- sh -ec 'cd /data; {script}; echo .'"))[:-1]

    def writer(self) -> str:
        return self.in_database("tail -n 1 writers").strip()

    def write_secret(self, master: Machine) -> None:
        def create() -> str:
            name = f"note-{next(self.numbers)}"
            self.doubtful.add(name)
            request(master, f"{DEFAULT}/secrets", {"metadata": {"name": name}, "stringData": {"note": name}})
            self.doubtful.remove(name)
            return name

        self.secrets.add(eventually(f"a write on {master}", create))

    def write(self) -> None:
        self.write_secret(self.master())
        name = f"file-{next(self.numbers)}"
        self.in_database(f"echo {name} >files/{name}")
        self.files.add(name)

    def take_new_key(self, master: Machine) -> None:
        """Makes the backup that creates a recovery key, and moves the key's file away as the backup advises."""
        number = next(self.numbers)
        said = master.type(f"skiff backup first-{number}.backup")
        waiting = re.search(r"move (/\S+) to another machine", said)
        assert waiting, f"the backup does not tell the user to take a new key away: {said}"
        assert needed_key_id(said) != self.key_id, "the cluster still uses the old recovery key"
        self.key = f"/mnt/usb/recovery-{number}.key"
        self.key_id = needed_key_id(said)
        master.type(f"mv {waiting[1]} {self.key}")
        assert waiting[1] not in master.type("skiff status"), "the status reminds the user of a key that is gone"

    def back_up(self, master: Machine) -> Backup:
        path = f"/mnt/usb/backup-{next(self.numbers)}"
        key_id = needed_key_id(master.type(f"skiff backup {path}"))
        assert key_id == self.key_id, f"{master} has replaced the recovery key {self.key_id}, which the user has taken away, by {key_id}"
        return self.retain(master, path)

    def spend_night(self, master: Machine) -> str:
        """Lets the master's clock pass 03:00. Returns the path of the backup with volumes that `skiff status` then shows."""

        def shown_backups() -> set[str]:
            return set(re.findall(rf"/\S+-{master}-\d+T\d+Z\.volumes\.tar(?!\.\w)", master.sh("skiff status")))

        def new_backup() -> str:
            paths = shown_backups() - earlier
            return next((path for path in paths if master.file(path).exists()), "")

        earlier = shown_backups()
        note(f"night falls on {master}")
        master.set_time_of_day(timedelta(hours=3, seconds=-15))
        master.type("systemctl restart skiff")
        path = eventually("the nightly backup with volumes", new_backup)
        master.set_time_of_day(MORNING)
        return path

    def retain(self, master: Machine, path: str) -> Backup:
        """Records a backup that has just been made."""
        pki = f"/mnt/usb/pki-{next(self.numbers)}"
        master.sh(f"cp -a {DATA}/pki {pki}")
        self.backups.append(Backup(path, master, self.key, pki, set(self.secrets), set(self.files)))
        return self.backups[-1]

    def check(self) -> None:
        """Asserts that the three machines form one group, which has exactly the acknowledged data, with one writer."""
        eventually("one group of three voters with ready nodes", self.is_whole)
        for machine in self.machines:
            self.write_secret(machine)
        for machine in self.machines:
            found = eventually(f"the Secrets on {machine}", lambda it=machine: secrets_on(it)) - self.doubtful
            assert found == self.secrets, f"{machine} lacks {self.secrets - found or '{}'}, and adds {found - self.secrets or '{}'}"
            assert SETTING in machine.file("/etc/skiff/up.env").read_text(), f"{machine} has lost its settings"
            assert machine.run("systemctl is-enabled skiff").text == "enabled", f"{machine} would not start at boot"
        self.write()
        found = set(self.in_database("cat files/*").split())
        assert found == self.files, f"the claim has {found} instead of {self.files}"
        turns = self.in_database("uniq writers").split()
        assert len(turns) == len(set(turns)), f"two databases wrote at once: {turns}"
        expected = [int(machine is self.home) for machine in self.machines]
        running = "docker ps --quiet --filter name=_db_db-0_ | wc -l"
        eventually(f"one database, on {self.home}", lambda: each(self.machines, lambda it: int(it.sh(running))) == expected)
        note(f"one group has {len(self.secrets)} Secrets and {len(self.files)} files")

    def is_whole(self) -> bool:
        expected = sorted((f"{machine.address}:6443", True) for machine in self.machines)
        for machine in self.machines:
            request(machine, "/readyz")
            found = sorted((member["address"], member["voter"]) for member in members(machine))
            assert found == expected, f"{machine} knows the members {found}"
            conditions = request(machine, f"/api/v1/nodes/{machine}")["status"]["conditions"]
            assert [it["type"] for it in conditions if it["status"] == "True"] == ["Ready"], f"{machine}: {conditions}"
            machine.sh("systemctl is-active skiff")
        return True

    def check_backups(self) -> None:
        """Restores each backup on an empty machine with both programs, and reads its Secrets and files."""
        each(self.machines, Machine.cut_power)
        machine = self.machines[0]
        machine.renew()
        for backup in self.backups:
            for program, keys in [("new", f"--recovery-key {backup.key}"), ("old", f"--pki {backup.pki}")]:
                skiff, data = f"/opt/{program}/skiff", f"/var/lib/restored-{next(self.numbers)}"
                machine.type(f"{skiff} restore {backup.path} {keys} --data-dir {data}")
                files = machine.sh(f"find {data}/store -name '*.tar.gz' -exec tar -xzOf {{}} \\;")
                assert set(re.findall(r"file-\d+", files)) == backup.files, f"{backup.path} restores other files than {backup.files}"
                machine.sh(f"systemd-run --collect --unit skiff-restored {skiff} server --data-dir {data}")
                found = eventually("the restored Secrets", lambda it=data: secrets_on(machine, it)) - self.doubtful
                assert found == backup.secrets, f"{backup.path} has {found} instead of {backup.secrets}"
                machine.sh("systemctl stop skiff-restored")
