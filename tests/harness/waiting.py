"""Waits for a condition, with a deadline. pytest's `--log-cli-level=INFO` shows each wait as it happens."""

import logging
import time
from collections.abc import Callable

from .settings import PATIENCE

log = logging.getLogger(__name__)


class NotYet(Exception):
    """A check raises this exception to say why its condition does not hold yet."""


class TimedOut(AssertionError):
    """A condition has not come true before its deadline."""


def eventually[T](
    what: str,
    check: Callable[[], T],
    *,
    seconds: float = PATIENCE,
    pause: float = 0.1,
    tolerates: tuple[type[Exception], ...] = (),
) -> T:
    """Repeats `check` until it returns something true, and returns that. The tolerated exceptions mean "not yet"."""
    log.info("waiting for %s", what)
    deadline = time.monotonic() + seconds
    tolerated: tuple[type[Exception], ...] = (NotYet, *tolerates)
    previous_reason = ""
    while True:
        try:
            result = check()
        except tolerated as error:
            reason = str(error)
        else:
            if result:
                return result
            reason = f"the check gives {result!r}"

        if time.monotonic() > deadline:
            raise TimedOut(f"waited {seconds:g} s for {what}: {reason}")
        if reason != previous_reason:
            log.info("not yet: %s", " ".join(reason.split())[-200:])
            previous_reason = reason
        time.sleep(pause)


def stays(check: Callable[[], object], seconds: float) -> None:
    """Asserts that `check` is true for the whole time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert check()
        time.sleep(0.1)
