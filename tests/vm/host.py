"""Paths, commands and waiting on the machine that runs the guests."""

import os
import subprocess
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
WORK = Path(os.environ["VM_DIR"])
SKIFFCTL = Path(os.environ["SKIFF"]).with_name("skiffctl")
# Seconds for anything that a test waits for. Emulation is ten to twenty times slower.
LIMIT = 600


def run(*words, check=True, timeout=LIMIT, **options):
    """Runs a program and returns its output."""
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    words = [str(word) for word in words]
    ended = subprocess.run(words, capture_output=True, text=True, errors="replace", timeout=timeout, check=False, **options)
    assert ended.returncode == 0 or not check, f"{' '.join(words)}\n{ended.stdout}{ended.stderr}"
    return ended.stdout.strip()


def eventually(what, check):
    """Repeats `check` until it passes its assertions and returns something true."""
    print(time.strftime("%T"), "waiting for", what, flush=True)
    deadline = time.monotonic() + LIMIT
    last = None
    while True:
        before = str(last)
        try:
            if last := check():
                return last
        except (AssertionError, LookupError) as error:
            last = error
        if str(last) != before:
            print(time.strftime("%T"), " ", " ".join(str(last).split())[-200:], flush=True)
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what}: not within {LIMIT} s: {last}")
        time.sleep(3)
