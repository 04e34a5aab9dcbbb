"""The accidents that `skiff restore --new-keys` repairs. A step begins and ends with three healthy masters."""

import json
import re
import ssl

from .cluster import (
    DATA,
    INSTALL,
    Backup,
    Cluster,
    Credential,
    check_objects,
    objects_on,
    read_kubeconfig,
    request,
    secrets_on,
    send,
)
from .guest import Guest
from .machines import Machine, each
from .user import User


def lost_key(cluster: Cluster, user: User) -> None:
    """All masters and the recovery key are gone. Last night's backup and one or two nodes remain."""
    master = cluster.home
    nodes = user.dice.sample(cluster.others(master), user.dice.choice([1, 2]))
    masters = [machine for machine in cluster.machines if machine not in nodes]
    for node in nodes:
        cluster.demote(node)
    guest = Guest(cluster, nodes[0])
    container = guest.container()
    cluster.write()

    path = f"/mnt/usb/nightly-{next(cluster.numbers)}"
    master.type(f"cp {cluster.spend_night(master)} {path}")
    backup = cluster.retain(master, path)
    objects = objects_on(master)
    secrets = user_secrets_on(master)
    # The node's volume must keep this file, although the backup lacks it.
    guest.write()

    master.number += user.dice.choice([0, 10])
    each(masters, Machine.renew)
    check_refusals_without_key(master, backup)
    user.mend(master, f"skiff restore {backup.path} --install --new-keys")
    listed = set(re.findall(r"^skiff: +([\w.-]+/[\w.-]+)$", user.terminal, re.MULTILINE))
    assert listed == secrets, f"the restore lists {listed} as lost, instead of {secrets}"
    assert not user_secrets_on(master), "a Secret has returned without its key"
    check_objects(master, objects)
    cluster.secrets = set()

    user.may_reboot = False
    for node in nodes:
        user.install_node(node, user.printed_command("skiff install agent"))
    for machine in masters:
        if machine is not master:
            cluster.join(machine)
    guest.check()
    assert guest.container() == container, "the node's pod was replaced"
    # Promoting a node restarts it, so let the database's volume return first.
    cluster.write()
    guest.remove()

    # The master's flags were encrypted with the lost key.
    master.type(INSTALL)
    for node in nodes:
        cluster.join(node)
    cluster.check()
    cluster.take_new_key(master)


def stolen_master(cluster: Cluster, user: User) -> None:
    """A master is stolen. The cluster gets new keys and keeps its Secrets, and no old credential works afterwards."""
    stolen = user.pick_without_claim()
    master, other = user.dice.sample(cluster.others(stolen), 2)
    # Only a node that has joined with a token has a certificate on its disk.
    cluster.demote(stolen)
    identity = json.loads(stolen.file(f"{DATA}/agent/pki/identity.json").read_text())
    cluster.join(stolen)
    # A key that the user has set normally wins against the cluster's key.
    other.type(f"skiff key recovery {cluster.key}")

    join_token = cluster.token(stolen)
    _, admin = read_kubeconfig(stolen)
    credentials = {
        "admin kubeconfig": admin,
        "node certificate": Credential(pem=f"{identity['certificatePem']}\n{identity['keyPem']}"),
        "join token for masters": bootstrap_credential(join_token),
        "join token for nodes": bootstrap_credential(cluster.token(stolen, flags="")),
        "service account token": Credential(token=stolen.sh("skiffctl create token default 2>/dev/null")),
    }
    # After this read, the master knows the new tokens.
    objects = objects_on(master)
    for name, credential in credentials.items():
        assert is_authenticated(master, credential), f"the {name} does not work even before the theft"

    stolen.cut_power()
    cluster.write_secret(master)
    backup = cluster.back_up(user.dice.choice([master, other]))
    other.type("systemctl stop 'skiff*'")
    key_flag = user.dice.choice(["", f" --recovery-key {backup.key}"])
    user.mend(master, f"skiff restore {backup.path} --new-keys --replace{key_flag}")
    assert secrets_on(master) - cluster.doubtful == backup.secrets, "the restore with the key has not kept the Secrets"
    check_objects(master, objects)
    user.mend(other, user.printed_command("skiff member rejoin"))
    cluster.await_vote(other)

    stolen.renew()
    stolen.refused(f"{INSTALL} --join {master.url} --token {join_token}")
    cluster.join(stolen)
    cluster.check()
    for machine in cluster.machines:
        for name, credential in credentials.items():
            assert not is_authenticated(machine, credential), f"{machine} accepts the old {name}"
        # This proves that the refusals did not come from a master that refuses everybody.
        secrets_on(machine)

    cluster.take_new_key(master)
    for machine in cluster.machines:
        machine.refused(f"skiff key recovery {backup.key}")
    for machine in [master, other]:
        new_backup = cluster.back_up(machine)
        for old_keys in [f"--recovery-key {backup.key}", f"--pki {backup.pki}"]:
            said = machine.refused(f"skiff restore {new_backup.path} {old_keys} --data-dir $(mktemp -d)")
            assert cluster.key_id in said, f"the refusal does not name the new recovery key: {said}"


def user_secrets_on(master: Machine) -> set[str]:
    """The Secrets that Skiff has not made for itself, as NAMESPACE/NAME."""
    secrets = [item["metadata"] for item in request(master, "/api/v1/secrets")["items"]]
    return {f"{secret['namespace']}/{secret['name']}" for secret in secrets if secret["namespace"] != "kube-system"}


def check_refusals_without_key(machine: Machine, backup: Backup) -> None:
    """On an empty machine, a restore with no key or a wrong key must change nothing, and must name the way out."""
    list_files = "find /etc /usr/local /var/lib -path /var/lib/docker -prune -o -path '*skiff*' -print | sort"
    before = machine.sh(list_files)
    machine.sh("head -c 32 /dev/urandom | base64 >wrong.key")
    for flags in ["", "--install", "--replace --install", "--recovery-key wrong.key --install"]:
        said = machine.refused(f"skiff restore {backup.path} {flags}")
        assert "--new-keys" in said, f"the refusal does not say how to restore without the key: {said}"
    # A user who gives a key expects to keep the Secrets, and may only have picked the wrong file.
    machine.refused(f"skiff restore {backup.path} --recovery-key wrong.key --install --new-keys")
    after = machine.sh(list_files)
    assert after == before, f"a refused restore has left these files: {after}"


def bootstrap_credential(join_token: str) -> Credential:
    """A join token is `skiff1.PIN.ID.SECRET`. The API server gets only `ID.SECRET`."""
    return Credential(token=join_token.split(".", 2)[2])


def is_authenticated(master: Machine, credential: Credential) -> bool:
    """The client trusts the master's present CA, so that only the master can reject the connection."""
    ca, _ = read_kubeconfig(master)
    try:
        status, _ = send(master, ca, credential, "/api")
    except ssl.SSLCertVerificationError:
        raise
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError):
        return False
    return status != 401
