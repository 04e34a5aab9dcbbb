"""The directory and the deadlines of the machine that runs the guests."""

from functools import partial

from harness import commands, waiting
from harness.settings import REPOSITORY, TARGET, path_from

WORK = path_from("VM_DIR", TARGET / "vm")
# Seconds for anything that a test waits for. Emulation is ten to twenty times slower.
LIMIT = 600

# A check has to pass its assertions, and to return something true.
eventually = partial(waiting.eventually, seconds=LIMIT, pause=3, tolerates=(AssertionError, LookupError))


def run(*words, check=True, timeout=LIMIT, **options):
    """Runs a program in the repository's root, and returns its output without the surrounding white space."""
    options.setdefault("cwd", REPOSITORY)
    result = commands.attempt(*words, timeout=timeout, **options)
    return (result.checked() if check else result.stdout).strip()
