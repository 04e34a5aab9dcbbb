"""The user, who runs the commands that Skiff prints, interrupts repairs, and repeats them."""

import random
import re

from .cluster import DATA, Backup, Cluster, serves
from .machines import Machine, Said, each, eventually, note

# These change nothing, only supply a capital, or manage access instead of repairing a master.
SIDE_COMMANDS = re.compile(r"skiff (status|check|member list|token |user )|--list")
# Kills a background command once it changes the store, which takes too short a time for a random delay to hit.
KILL_MIDWAY = f"""repair=$!; exec 3<> <(:)
    while [ -e /proc/$repair ]; do [ ! -e {DATA}/store/RESTORING ] || kill -9 0; read -t 0.002 -u 3 || true; done; wait $repair"""


def advice_in(text: str) -> list[str]:
    """The commands of Skiff that a message recommends, in its order."""
    assert not re.search(r"`(sudo )?(mv|rm|cp) |\bmove \S*/\S* .*away", text), f"a message has the user move files: {text}"
    return [line for line in re.findall(r"`((?:sudo )?\S*skiff [^`]+)`", text) if not SIDE_COMMANDS.search(line)]


class User:
    def __init__(self, cluster: Cluster, dice: random.Random) -> None:
        self.cluster, self.dice = cluster, dice
        # A step that watches a pod turns this off.
        self.may_reboot = True
        # The output of all repairs, including those that were killed or repeated.
        self.terminal = ""

    def pick(self) -> Machine:
        return self.dice.choice(self.cluster.machines)

    def pick_without_claim(self) -> Machine:
        return self.dice.choice(self.cluster.others(self.cluster.home))

    def fill(self, machine: Machine, line: str) -> str:
        """Replaces the capitals of a printed command."""
        cluster = self.cluster
        values = {
            "URL": lambda: cluster.master(but=machine).url,
            "TOKEN": lambda: cluster.token(cluster.master(but=machine)),
            "BACKUP": lambda: cluster.backups[-1].path,
            "KEY": lambda: cluster.backups[-1].key,
            "NODE": lambda: cluster.home.name,
        }
        return re.sub(rf"(?<= )({'|'.join(values)})\b", lambda capital: values[capital[0]](), line)

    def repair(self, machine: Machine, line: str) -> Said:
        """Types a command once, or twice, or kills it and types it again, perhaps after a reboot."""
        manner = self.dice.choice(["once", "twice", "killed by time", "killed midway", "killed midway"])
        delay, reboots = round(0.05 * 80 ** self.dice.random(), 2), self.dice.random() < 0.4 and self.may_reboot
        if manner.startswith("killed"):
            note(f"{machine}$ {line}   # {manner}")
            first = machine.run(line, limit=delay) if manner == "killed by time" else machine.run(f"{line} & {KILL_MIDWAY}")
            note(f"  {first.text} [exit code {first.code}]")
            self.remember(first)
            if first.code >= 0:
                return first
            if reboots:
                machine.cut_power()
                machine.power_on()
            # A repair that has begun to change the store has passed its checks.
            return self.remember(Said(0, machine.type(line)) if manner == "killed midway" else machine.attempt(line))
        said = self.remember(machine.attempt(line))
        if manner == "twice" and said.code == 0:
            self.remember(machine.attempt(line))
        return said

    def remember(self, said: Said) -> Said:
        self.terminal += said.text + "\n"
        return said

    def printed_command(self, start: str) -> str:
        """The last command for another machine that a repair has printed. A repeated restore makes the earlier tokens invalid."""
        commands = re.findall(rf"^skiff: +({start} .*)$", self.terminal, re.MULTILINE)
        assert commands, f"no repair has printed `{start}`: {self.terminal}"
        return str(commands[-1])

    def install_node(self, node: Machine, line: str) -> None:
        said = self.repair(node, line)
        assert said.code == 0, f"{node}: `{line}` fails: {said.text}"

    def mend(self, machine: Machine, line: str) -> str:
        """Runs the one command for an accident. Its repetition may be refused if the killed run has done the work."""
        said = self.repair(machine, line)
        eventually(f"{machine} to serve after `{line}`, which said: {said.text}", lambda: serves(machine))
        return said.text

    def follow(self, machine: Machine, message: str) -> None:
        """Runs the printed commands, and those that their refusals print. One of the first three must succeed."""
        waiting, tried = advice_in(message), []
        while waiting and len(tried) < 3:
            if " URL" in waiting[0] and not any(map(serves, self.cluster.others(machine))):
                waiting.pop(0)
                continue
            tried.append(waiting[0])
            said = self.repair(machine, self.fill(machine, waiting[0]))
            waiting = [line for line in advice_in(said.text) + waiting if line not in tried]
            if said.code == 0 or (not waiting and serves(machine)):
                eventually(f"{machine} to serve after {tried}", lambda: serves(machine))
                self.cluster.await_vote(machine)
                return
        raise AssertionError(f"the commands {tried} do not repair {machine}, which said: {message}")

    def complaint(self, machine: Machine) -> str:
        """The error of a service that does not start, or nothing."""
        journal = machine.sh("journalctl --boot --unit skiff --output cat")
        last = re.findall(r"^skiff: (?:error: |ready ).*", journal, re.MULTILINE)[-1]
        if last.startswith("skiff: ready"):
            return ""
        note(f"{machine}'s journal: {last}")
        return str(last)

    def follow_journal(self, machine: Machine) -> None:
        self.follow(machine, eventually(f"{machine} to stop with advice", lambda: self.complaint(machine)))

    def bring_back(self, machines: list[Machine]) -> None:
        """Starts masters whose group has a successor. Started together, they have that group's quorum."""
        for batch in self.dice.choice([[machines], [[machine] for machine in machines]]):
            each(batch, lambda it: it.type("systemctl start --no-block skiff") if it.process else it.power_on())
            for machine in batch:
                self.follow_journal(machine)

    def erase(self, machine: Machine) -> str:
        said = machine.type(self.dice.choice(["skiff uninstall --purge", "skiff down --purge"]))
        if f"{DATA} remains" in said:
            # An uninstallation erases only the clusters of services.
            said = machine.type("skiff down --purge")
        assert machine is not self.cluster.home or "default/data" in said, f"the erased claim is not named: {said}"
        assert re.search(r"erased .*backups", said), f"the purge does not say that it erases the backups: {said}"
        assert not machine.file(DATA).exists(), f"the purge leaves {machine.sh(f'ls -A {DATA}')}"
        return said

    def shrink_to(self, survivor: Machine) -> list[Machine]:
        """Erases the other masters in turn. The survivor must go on without any repair."""
        others = self.dice.sample(self.cluster.others(survivor), 2)
        for machine in others:
            self.erase(machine)
            self.cluster.write_secret(survivor)
        return others

    def restore_claim(self, backup: Backup, flags: str = "") -> None:
        self.cluster.master().type(f"skiff restore {backup.path} --volume default/data {flags}")
        self.cluster.files = set(backup.files)
        self.cluster.start_database()
