"""A reader's shell, with a directory of its own for `skiff lab`."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.commands import uninterrupted
from harness.directories import scratch_directory
from harness.lab import Lab
from harness.settings import REPOSITORY, SLOWDOWN

from .shell import Shell

# Seconds for one command, and for a build from nothing.
COMMAND_LIMIT = 300 * SLOWDOWN
BUILD_LIMIT = 1800 * SLOWDOWN
# With this kubeconfig, kubectl fails. Without one, it could reach a real cluster of the user.
NO_CLUSTER = "apiVersion: v1\nkind: Config\ncurrent-context: the-chapter-must-export-KUBECONFIG\n"


@dataclass
class Terminal:
    shell: Shell
    # The reader's commands start this lab.
    lab: Lab


@contextmanager
def open_terminal(directory: Path) -> Iterator[Terminal]:
    """Starts a shell in `directory`. In the end, the shell's processes and its lab are removed."""
    with scratch_directory("skiff-book-") as scratch, Lab(scratch) as lab:
        shell = Shell(directory, readers_environment(lab), scratch)
        try:
            yield Terminal(shell, lab)
        finally:
            with uninterrupted():
                shell.close()


def readers_environment(lab: Lab) -> dict[str, str]:
    kubeconfig = lab.home / "kubeconfig"
    kubeconfig.write_text(NO_CLUSTER)
    inherited = {name: value for name, value in lab.environment.items() if not name.startswith("SKIFF_")}
    inherited.pop("CARGO_TARGET_DIR", None)
    return inherited | {
        "SKIFF_SOURCE": str(REPOSITORY),
        "SKIFF_LAB_DIR": str(lab.directory),
        "KUBECONFIG": str(kubeconfig),
        "KUBECACHEDIR": str(lab.home / "cache"),
        "CARGO_TERM_COLOR": "never",
    }
