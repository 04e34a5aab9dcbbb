"""Slips of the user, and ordinary events. A step begins and ends with three healthy masters."""

import dataclasses
import re

from .cluster import (
    DATA,
    DEFAULT,
    INSTALL,
    Cluster,
    members,
    request,
    secrets_on,
    serves,
)
from .machines import Machine, each, eventually
from .user import User, advice_in


def uninstall_in_turn(cluster: Cluster, user: User) -> None:
    """Two masters are erased one after the other, the claim's among them."""
    survivor = user.pick_without_claim()
    backup = cluster.back_up(survivor)
    cluster.stop_database()
    for machine in user.shrink_to(survivor):
        cluster.join(machine)
    user.restore_claim(backup)


def purge_copy(cluster: Cluster, user: User) -> None:
    """A copy of a master's data directory is purged. The original keeps its vote and its pods."""
    writer, machine = cluster.writer(), cluster.home
    machine.type(f"systemctl stop skiff; cp -ax {DATA} /var/lib/copy")
    for line in user.dice.sample(["systemctl start skiff", "skiff down --purge --data-dir /var/lib/copy"], 2):
        machine.type(line)
    assert cluster.writer() == writer, "the purge of a copy has ended the database"


def force_beside_quorum(cluster: Cluster, user: User) -> None:
    """A master that has missed writes is forced, while the others have a quorum."""
    machine = user.pick()
    machine.refused("skiff member recover")
    eventually("the master after the refusal", lambda: serves(machine))
    machine.type("systemctl stop skiff")
    cluster.write_secret(cluster.master())
    machine.refused("skiff member recover")
    machine.type("systemctl stop skiff")
    said = machine.run("skiff up --force-new-group", limit=20)
    assert said.code > 0 and "quorum" in said.text, f"--force-new-group is not refused: {said.text}"
    machine.type("systemctl start skiff")


def skip_last_copy(cluster: Cluster, user: User) -> None:
    """A volume is lost, and the nightly backup gets --skip-volume so that it passes again."""
    master = user.pick()
    backup = cluster.back_up(master)
    cluster.stop_database()
    cluster.home.type(f"rm -r {DATA}/volumes/pvc-*")
    master.refused(f"skiff backup {backup.path}")
    for _ in range(2):
        master.type(f"skiff backup {backup.path} --skip-volume default/data")
    copies = [path for path in master.sh(f"ls {backup.path}*").split() if "volumes/pvc-" in master.run(f"tar -tf {path}").text]
    assert copies, "--skip-volume has erased the last copy of the volume"
    cluster.backups.append(dataclasses.replace(backup, path=copies[0]))
    backup.files = set()
    user.restore_claim(cluster.backups[-1])


def failed_join(cluster: Cluster, user: User) -> None:
    """The second master of a cluster joins, but its node cannot start. The user purges it for a clean start."""
    machine, third = user.shrink_to(cluster.home)
    # Labels count only for a new Node.
    cluster.home.type(f"skiffctl delete node {machine}")
    for label in ["room=living room", "node-role.kubernetes.io/worker=yes"]:
        machine.refused(f"{INSTALL} {cluster.join_flags(machine)} --node-labels '{label}'")
        cluster.write_secret(cluster.home)
    # In a terminal, no installation undoes the join.
    machine.refused(f"skiff up {cluster.join_flags(machine)} --node-labels '{label}'")
    cluster.write_secret(cluster.home)
    user.erase(machine)
    assert len(members(cluster.home)) == 1, "the failed join has left a member"
    cluster.join(machine)
    cluster.join(third)


def uninstall_at_once(cluster: Cluster, user: User) -> None:
    """Two masters are erased at the same moment. One that cannot leave prints the survivor's command."""
    survivor, others = cluster.home, cluster.others(cluster.home)
    for line in advice_in("\n".join(each(others, lambda it: it.type("skiff uninstall --purge")))):
        survivor.attempt(line)
    cluster.write_secret(survivor)
    for machine in others:
        cluster.join(machine)


def uninstall_cut_off(cluster: Cluster, user: User) -> None:
    """A master is erased while its link is cut, and another time while it is stopped."""
    machine = user.pick_without_claim()
    machine.set_link(works=False)
    for line in advice_in(user.erase(machine)):
        if " member " in line:
            cluster.home.attempt(line)
    machine.set_link(works=True)
    assert len(members(cluster.master())) == 2, "the printed command does not remove the erased master"
    cluster.join(machine)
    machine.type("systemctl stop skiff")
    user.erase(machine)
    cluster.join(machine)


def return_from_image(cluster: Cluster, user: User, machine: Machine) -> None:
    """The master either catches up or stops with advice."""
    machine.put_image_back()
    cluster.write_secret(cluster.master(but=machine))
    outcome = eventually(f"{machine} to stop or catch up", lambda: user.complaint(machine) or secrets_on(machine) >= cluster.secrets)
    if isinstance(outcome, str):
        user.follow(machine, outcome)


def founders_image(cluster: Cluster, user: User) -> None:
    """The first master returns from an image that was made before the others joined."""
    return_from_image(cluster, user, cluster.machines[0])


def old_image(cluster: Cluster, user: User) -> None:
    """A master returns from an image that was made before a key rotation."""
    machine = user.pick_without_claim()
    machine.take_image()
    rotate_key(cluster, user)
    return_from_image(cluster, user, machine)


def backup_on_full_disk(cluster: Cluster, user: User) -> None:
    """A backup would fit on the node's own disk, but only below the eviction threshold of a tenth."""
    machine, writer = cluster.home, cluster.writer()
    cluster.in_database("head -c 30000000 /dev/urandom >photos")
    size, free = map(int, re.findall(r"\d\d+", machine.sh("sync -f /var/lib; df -B1 --output=size,avail /var/lib")))
    machine.type(f"fallocate --length {free - size // 10 - 20_000_000} /var/lib/filler")
    machine.refused("mkdir -p /var/lib/backups; skiff backup /var/lib/backups/all")
    machine.type("rmdir /var/lib/backups; rm /var/lib/filler")
    cluster.in_database("rm photos")
    assert cluster.writer() == writer, "the backup has evicted the database"


def rotate_key(cluster: Cluster, user: User) -> None:
    """The encryption key is rotated after a backup."""
    cluster.back_up(user.pick())
    user.pick().type("skiff key rotate")


def change_release(cluster: Cluster, user: User) -> None:
    """The masters go back to the released program, and forward again."""
    for program in ["old", "new"]:
        for machine in user.dice.sample(cluster.machines, 3):
            machine.type(f"/opt/{program}/skiff install")
            cluster.write_secret(machine)


def cut_link(cluster: Cluster, user: User) -> None:
    """A master is cut off. The user tries to rejoin it, and later does so on a healthy one."""
    machine = user.pick()
    machine.set_link(works=False)
    cluster.write_secret(cluster.master(but=machine))
    machine.refused("skiff member rejoin")
    machine.set_link(works=True)
    cluster.check()
    user.mend(user.dice.choice(cluster.others(machine)), "skiff member rejoin")


def delete_claim_in_use(cluster: Cluster, user: User) -> None:
    """The database's claim is deleted, and waits for its pod. Skiff's advice keeps the files that the backup lacks."""
    master = user.pick()
    backup = cluster.back_up(master)
    cluster.write()
    master.type("skiffctl delete pvc data --wait=false")
    restore = f"skiff restore {backup.path} --volume default/data"
    first_try = user.dice.choice([restore, f"{restore} --overwrite", "tar -C /etc -c hosts | skiffctl volume import data"])
    advice = advice_in(master.refused(first_try))
    assert advice, "the refusal does not say how to get the claim back"

    cluster.stop_database()
    eventually("the claim's end", lambda: not request(master, f"{DEFAULT}/persistentvolumeclaims")["items"])
    master.type(user.fill(master, advice[0]))
    # The volume keeps the policy Retain, but the other steps expect that of its class.
    volume = request(master, f"{DEFAULT}/persistentvolumeclaims/data")["spec"]["volumeName"]
    master.type(f"""skiffctl patch pv {volume} -p '{{"spec": {{"persistentVolumeReclaimPolicy": "Delete"}}}}'""")
    cluster.start_database()


def down_after_restore(cluster: Cluster, user: User) -> None:
    """A machine with another host name takes the place of the claim's node. Later the user runs a plain `skiff down` there."""
    master = cluster.home
    others = user.shrink_to(master)
    backup = cluster.back_up(master)
    master.renew()
    master.type("hostname spare; echo 127.0.1.1 spare >>/etc/hosts")
    user.may_reboot = False
    user.mend(master, f"skiff restore {backup.path} --recovery-key {backup.key} --install")
    cluster.write()

    master.type("skiff down")
    master.type("systemctl start skiff")
    cluster.write()
    nodes = [node["metadata"]["name"] for node in request(master, "/api/v1/nodes")["items"]]
    assert "spare" not in nodes, f"the node has lost its name, and the cluster has {nodes}"
    master.type(f"hostname {master}")
    for machine in others:
        cluster.join(machine)


SLIPS = [uninstall_in_turn, purge_copy, force_beside_quorum, skip_last_copy, failed_join]
SLIPS += [uninstall_at_once, uninstall_cut_off, founders_image, old_image, backup_on_full_disk]
SLIPS += [delete_claim_in_use, down_after_restore]
EVENTS = [rotate_key, change_release, cut_link]
