"""The accidents that have one command each. A step begins and ends with three healthy masters."""

import re

from .cluster import (
    DATA,
    DEFAULT,
    INSTALL,
    Cluster,
    member_id,
    request,
    secrets_on,
    serves,
)
from .machines import Machine, each, eventually
from .new_keys import lost_key, stolen_master
from .uninstall import uninstall
from .user import User, advice_in


def damage(machine: Machine, user: User) -> None:
    overwrite = f"find {DATA}/store -type f -size +1 -exec shred --exact -n 1 {{}} +"
    machine.type(f"systemctl stop skiff; {user.dice.choice([overwrite, f'rm -r {DATA}/store'])}; systemctl start --no-block skiff")


def broken_master(cluster: Cluster, user: User) -> None:
    """A master's store is damaged, and then a master is removed by mistake."""
    machine = user.pick()
    damage(machine, user)
    cluster.write_secret(cluster.master(but=machine))
    user.follow_journal(machine)
    cluster.check()
    machine = user.pick()
    cluster.master(but=machine).type(f"skiff member remove {member_id(machine)}")
    user.follow_journal(machine)
    assert "former/" in machine.type("skiff status"), "the status does not list the store that was set aside"


def own_cluster(cluster: Cluster, user: User) -> None:
    """A machine founds a cluster for lack of --join. That cluster's backup stays usable after the join."""
    machine = user.pick_without_claim()
    user.erase(machine)
    machine.type(INSTALL)
    assert not secrets_on(machine), "a purged machine has joined again without being asked"
    machine.type("skiffctl create secret generic own --from-literal note=own; skiff backup own.backup")
    master = cluster.master(but=machine)
    for token in [cluster.token(machine), cluster.token(master, flags="")]:
        machine.refused(f"skiff member rejoin {master.url} --token {token}")
        assert eventually("its own cluster after a wrong token", lambda: secrets_on(machine)) == {"own"}
    line = f"skiff install up {cluster.join_flags(machine)}"
    if user.dice.random() < 0.7:
        user.follow(machine, machine.refused(line))
    else:
        # The way by hand that the released program advises.
        machine.type(f"systemctl stop skiff; mv {DATA}/store $(mktemp -d); {line}")
    cluster.await_vote(machine)
    kept = machine.sh(f"find {DATA} -name pki").split()
    restores = (machine.attempt(f"skiff restore own.backup --pki {pki} --data-dir $(mktemp -d)").code == 0 for pki in kept)
    assert any(restores), "the join has destroyed the keys of the machine's former cluster"


def dead_master(cluster: Cluster, user: User) -> None:
    """A master dies. The user first restores a backup on its successor, and removes the wrong member."""
    dead = user.pick_without_claim()
    master, wrong = user.dice.sample(cluster.others(dead), 2)
    number, backup = member_id(dead), cluster.back_up(dead)
    dead.renew()
    cluster.write_secret(master)
    dead.refused(f"skiff restore {backup.path} --recovery-key {backup.key} --install")
    master.refused(f"skiff member remove {member_id(wrong)}")
    user.mend(master, f"skiff member remove {number}")
    cluster.join(dead)


def lost_quorum(cluster: Cluster, user: User) -> None:
    """Two masters die, and return after the third has gone on alone."""
    survivor = user.pick()
    # After this read the survivor has every write.
    secrets_on(survivor)
    each(cluster.others(survivor), Machine.cut_power)
    eventually("the loss of the quorum", lambda: not serves(survivor))
    user.follow(survivor, survivor.refused("skiff member rejoin"))
    cluster.write_secret(survivor)
    user.bring_back(cluster.others(survivor))


def new_addresses(cluster: Cluster, user: User) -> None:
    """After a power cut, a new router gives two or all masters other addresses."""
    numbers = {machine: member_id(machine) for machine in cluster.machines}
    each(cluster.machines, Machine.cut_power)
    for machine in user.dice.sample(cluster.machines, user.dice.choice([2, 3])):
        machine.number += 10
    each(cluster.machines, Machine.power_on)
    master = user.pick()
    user.mend(master, "skiff member set-address " + " ".join(f"{numbers[it]}={it.address}:6443" for it in cluster.others(master)))


def node_to_master(cluster: Cluster, user: User) -> None:
    """A node becomes a master, after attempts with a node's token and without --join. Its pod keeps running."""
    node, master = user.pick_without_claim(), cluster.home
    user.may_reboot = False
    cluster.demote(node)
    token = cluster.token(master, flags="")
    place = f"""--overrides '{{"spec": {{"nodeName": "{node}", "terminationGracePeriodSeconds": 0}}}}'"""
    master.type(f"skiffctl run guest --image skiff-example/busybox:latest --image-pull-policy Never {place} -- sleep 9999")
    guest = "docker ps --quiet --filter name=_guest_guest_"
    container = eventually("the node's pod", lambda: node.sh(guest))
    for flags in [f"--join {master.url} --token {token}", f"--token {cluster.token(master)}"]:
        advice_in(node.refused(f"{INSTALL} {flags}"))
        node.sh("systemctl is-active skiff-agent")
    user.mend(node, f"{INSTALL} {cluster.join_flags(node)}")
    cluster.await_vote(node)
    assert node.run("systemctl is-enabled skiff-agent").text != "enabled", "the agent would start beside the master"
    assert node.sh(guest) == container, "the node's pod was replaced"
    master.type("skiffctl delete pod guest")


def lost_objects(cluster: Cluster, user: User) -> None:
    """The Secrets are deleted. The restore meets a database that is newer than the backup."""
    master, user.may_reboot = user.pick(), False
    backup = cluster.back_up(user.pick())
    master.type("skiffctl delete pod db-0")
    cluster.write()
    writer = cluster.writer()
    master.type("skiffctl delete secrets --all")
    master.refused(f"skiff restore {backup.path} --replace")
    each(cluster.others(master), lambda it: it.type("systemctl stop skiff"))
    user.mend(master, f"skiff restore {backup.path} --replace")
    cluster.secrets = set(backup.secrets)
    user.bring_back(cluster.others(master))
    eventually("the backup's database", lambda: cluster.writer() != writer)
    assert f"ended-{writer}" in cluster.in_database("ls"), "the newer database did not get its grace period"


def all_gone(cluster: Cluster, user: User) -> None:
    """All disks die after a key rotation. A scheduled backup and the recovery key remain; the addresses may not."""
    master, directory = user.pick(), f"/mnt/usb/scheduled-{next(cluster.numbers)}"
    user.pick().type("skiff key rotate")
    cluster.write()
    master.type(f"skiff install up --backup-dir {directory}")
    backup = cluster.retain(master, eventually("a scheduled backup with volumes", lambda: master.sh(f"ls {directory}/*.tar")))
    for machine in user.dice.choice([[], cluster.machines]):
        machine.number += 10
    each(cluster.machines, Machine.renew)
    master.refused(f"skiff restore {backup.path} --install")
    master.refused(f"skiff restore {backup.path} --recovery-key {backup.pki}/sealing.key --install")
    user.mend(master, f"skiff restore {backup.path} --recovery-key {backup.key} --install")
    assert directory in master.file("/etc/skiff/up.env").read_text(), "the restored master schedules no backups"
    for machine in cluster.others(master):
        cluster.join(machine)


def mistaken_restore(cluster: Cluster, user: User) -> None:
    """The only master gets a backup from before a key rotation, and goes back. Then it loses its store."""
    master = cluster.home
    wrong = cluster.back_up(master)
    others = user.shrink_to(master)
    master.type("skiff key rotate")
    master.refused(f"head -c -2000 {wrong.path} >cut.backup; skiff restore cut.backup --replace")
    cluster.write()
    before = set(re.findall(r"former/[\w:.-]*\w", master.type("skiff status")))
    user.mend(master, f"skiff restore {wrong.path} --replace")
    assert secrets_on(master) - cluster.doubtful == wrong.secrets
    former = set(re.findall(r"former/[\w:.-]*\w", master.type("skiff status"))) - before
    user.mend(master, f"skiff restore {min(former)} --replace")
    assert secrets_on(master) >= cluster.secrets, "the way back has lost Secrets"
    cluster.write()
    cluster.back_up(master)
    damage(master, user)
    user.follow_journal(master)
    for machine in others:
        cluster.join(machine)


def lost_claim(cluster: Cluster, user: User) -> None:
    """The claim is deleted, and then its node dies."""
    master = user.pick_without_claim()
    backup = cluster.back_up(master)
    assert "default/data" in master.type(f"skiff restore {backup.path} --list")
    cluster.write()
    cluster.stop_database()
    master.refused(f"skiff restore {backup.path} --volume default/data")
    master.refused(f"skiffctl volume import data {backup.path} --overwrite")
    master.type("skiffctl delete pvc data")
    user.restore_claim(backup, f"--node {cluster.home}")
    cluster.check()
    dead, number = cluster.home, member_id(cluster.home)
    dead.renew()
    cluster.write_secret(master)
    master.type(f"skiff member remove {number}; skiffctl delete node {dead}")
    eventually("the end of the dead node's pod", lambda: "nodeName" not in request(master, f"{DEFAULT}/pods/db-0")["spec"])
    cluster.home = user.pick_without_claim()
    user.restore_claim(backup, f"--node {cluster.home}")
    cluster.join(dead)


ACCIDENTS = [broken_master, own_cluster, dead_master, lost_quorum, new_addresses]
ACCIDENTS += [node_to_master, lost_objects, all_gone, mistaken_restore, lost_claim]
ACCIDENTS += [lost_key, stolen_master, uninstall]
