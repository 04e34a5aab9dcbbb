"""Runs the writers of in_pods/ledger.py, and checks that copies of their files show one instant."""

import tarfile
from pathlib import Path, PurePath

from .backup_lab import HTTP_PROBE, python_command
from .in_pods.ledger import FILES_PER_DIRECTORY, number_files

EXEC_PROBE = {"exec": {"command": ["true"]}}


class Ledger:
    """A pod that writes an increasing number into files of its claims."""

    def __init__(self, lab, name, claims, *flags, node="node-1"):
        self.name = name
        command = python_command("ledger", name, *(f"/{claim}" for claim in claims), *flags)
        self.pod = lab.start_pod(name, command, claims, node, liveness=HTTP_PROBE, readiness=EXEC_PROBE)
        self.directories = [lab.directory_of(claim) for claim in claims]

    def progress(self):
        """Returns a number that all files have reached. A later copy must have at least this number."""
        return self.numbers_in(self.directories[-1])[-1]

    def numbers_in(self, directory):
        return [int.from_bytes(file.read_bytes()) for file in number_files(self.name, directory)]

    def numbers_in_archive(self, stream):
        wanted = [file.name for file in number_files(self.name, Path())]
        numbers = {}
        with tarfile.open(fileobj=stream, mode="r|*") as archive:
            for member in archive:
                if (name := PurePath(member.name).name) in wanted:
                    numbers[name] = int.from_bytes(archive.extractfile(member).read())
        return [numbers[name] for name in wanted]

    def assert_saved_in(self, backup, oldest):
        numbers = []
        with tarfile.open(backup) as archive:
            for directory in self.directories:
                numbers += self.numbers_in_archive(archive.extractfile(f"volumes/{directory.name}.tar.gz"))
        assert_one_instant(numbers, oldest)


def assert_one_instant(numbers, oldest):
    """At any instant, the first files have the writer's current number, and the other files have the previous number."""
    assert len(numbers) >= FILES_PER_DIRECTORY
    assert numbers == sorted(numbers, reverse=True)
    assert numbers[0] - numbers[-1] <= 1, numbers
    assert numbers[-1] >= oldest > 0


def assert_not_saved(lab, result, backup, claim):
    """Asserts that a backup has failed, and that its incomplete file, if there is one, does not offer the claim."""
    assert result.code != 0, result.output
    assert f"saved claim default/{claim}" not in result.output
    incomplete = backup.with_name(f"{backup.name}.incomplete")
    if incomplete.exists():
        [row] = [row for row in lab.restore(incomplete, "--list").splitlines() if row.startswith(f"default/{claim} ")]
        assert "<not saved>" in row
