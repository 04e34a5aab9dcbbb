"""Scheduled backups of three masters."""

import time
from datetime import datetime
from itertools import pairwise

import pytest

from harness.settings import PATIENCE
from harness.waiting import eventually

from .ledgers import Ledger

MASTERS = ["master-1", "master-2", "master-3"]
# A master may begin its backup this long after the scheduled time.
LATENESS_SECONDS = 3


def list_backups(lab, master, since):
    """Returns a master's complete backups with volumes, by the times in their names."""
    backups = {}
    for file in (lab.directory / master / "backups").glob("skiff-*.volumes.tar"):
        time_in_name = file.name.removesuffix(".volumes.tar").rpartition("-")[2]
        began = datetime.fromisoformat(time_in_name).timestamp()
        if began > since:
            backups[began] = file
    return dict(sorted(backups.items()))


@pytest.mark.parametrize(("schedule", "period", "count"), [("* * * * *", 60, 1), ("@every 8s", 8, 3)], ids=["calendar", "every"])
def test_three_masters_cause_one_pause_for_each_scheduled_time(planned_lab, schedule, period, count):
    lab = planned_lab
    lab.up("--masters=3", f"--backup-schedule={schedule}", "--backup-volumes=20")
    # Each master makes its first backup at once, and the test is about the later backups.
    eventually("the first backups", lambda: all(list_backups(lab, master, since=0) for master in MASTERS))
    lab.create_claim("data")
    writer = Ledger(lab, "writer", ["data"])
    oldest = writer.progress()
    since = time.time()

    def have_all_backups():
        return all(len(list_backups(lab, master, since)) >= count for master in MASTERS)

    eventually("the backups of all masters", have_all_backups, seconds=period * (count + 1) + PATIENCE)
    times = list(list_backups(lab, MASTERS[0], since))[:count]
    assert all(later - earlier >= period - LATENESS_SECONDS for earlier, later in pairwise(times)), times
    for master in MASTERS:
        backups = list_backups(lab, master, since)
        assert list(backups)[:count] == times, master
        for began in times:
            writer.assert_saved_in(backups[began], oldest)

    next_backup = times[-1] + period - LATENESS_SECONDS
    pauses = [paused_at for paused_at in lab.event_times(writer.pod, "pause") if times[0] <= paused_at < next_backup]
    assert len(pauses) == count
    lab.assert_undisturbed(writer.pod)
