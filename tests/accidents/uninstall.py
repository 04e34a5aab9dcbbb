"""A plain `skiff uninstall`, followed by the installation that it advises. The step begins and ends with three healthy masters."""

from .cluster import DATA, INSTALL, Cluster, check_objects, members, objects_on, serves
from .guest import Guest
from .machines import Machine
from .user import User, advice_in


def uninstall(cluster: Cluster, user: User) -> None:
    """Skiff is uninstalled and installed again: on a master among three, on a node, and on the only master."""
    reinstall_master_among_three(cluster, user)
    cluster.check()

    nodes = user.dice.sample(cluster.others(cluster.home), 2)
    for node in nodes:
        cluster.demote(node)
    guest = Guest(cluster, nodes[0])
    install = remove_skiff(guest.node)
    said = guest.node.refused(INSTALL)
    assert "guests/photos" in said, f"the refusal of a second cluster does not name the node's volume: {said}"
    user.install_node(guest.node, install)
    guest.check()

    reinstall_only_master(cluster, user, guest)
    guest.remove()
    for node in nodes:
        cluster.join(node)


def reinstall_master_among_three(cluster: Cluster, user: User) -> None:
    machine = user.pick()
    objects = objects_on(machine)
    install = remove_skiff(machine)
    survivor = cluster.master(but=machine)
    cluster.write_secret(survivor)
    assert len(members(survivor)) == 2, "the uninstalled master is still a member"

    # The kept store must not start as a second cluster, whether or not the other masters answer.
    machine.set_link(works=False)
    machine.refused(install)
    machine.set_link(works=True)
    assert not serves(machine), "the kept store serves after a refused installation"
    said = machine.run("skiff up", limit=20)
    assert said.code > 0 and "member rejoin" in said.text, f"`skiff up` does not refuse the kept store: {said.text}"

    user.mend(machine, user.dice.choice([install, f"{install} {cluster.join_flags(machine)}"]))
    cluster.await_vote(machine)
    check_objects(machine, objects)


def reinstall_only_master(cluster: Cluster, user: User, guest: Guest) -> None:
    master = cluster.home
    cluster.write()
    nightly = cluster.spend_night(master)
    objects = objects_on(master)
    container = guest.container()

    user.mend(master, remove_skiff(master))
    assert master.file(nightly).exists(), "the nightly backup is gone"
    check_objects(master, objects)
    guest.check()
    assert guest.container() == container, "the node's pod was replaced"


def remove_skiff(machine: Machine) -> str:
    """Uninstalls Skiff, and returns the printed command that uses the kept data again."""
    said = machine.type("skiff uninstall")
    assert machine.file(DATA).exists(), "the uninstallation has erased the data"
    assert not machine.file("/usr/local/bin/skiff").exists(), "the uninstallation has left the program"
    assert not machine.sh("docker ps --quiet"), "the uninstallation has left containers"
    commands = [line for line in advice_in(said) if " install " in line]
    assert commands, f"the uninstallation does not say how to use the data again: {said}"
    return commands[0]
