"""Backups, exports and clones of busy volumes, and the cases in which no pod may be paused."""

import re

from .backup_lab import PAUSE_LIMIT, python_command
from .ledgers import Ledger, assert_not_saved, assert_one_instant

REPETITIONS = 3


def test_claims_on_two_nodes_and_their_writers_show_one_instant(lab):
    lab.create_claim("local")
    lab.create_claim("shared", "shared")
    # The first pod of a shared volume decides which node stores it.
    neighbour = Ledger(lab, "neighbour", ["shared"], node="node-2")
    writer = Ledger(lab, "writer", ["local", "shared"], node="node-1")
    assert [directory.parents[1].name for directory in writer.directories] == ["node-1", "node-2"]

    backup = lab.files / "backup"
    for _ in range(REPETITIONS):
        oldest = {ledger: ledger.progress() for ledger in (writer, neighbour)}
        lab.back_up(backup)
        for ledger, number in oldest.items():
            ledger.assert_saved_in(backup, number)

        # Neither pod may resume before both pods are paused.
        pauses = [lab.event_times(ledger.pod, "pause")[-1] for ledger in oldest]
        resumes = [lab.event_times(ledger.pod, "unpause")[-1] for ledger in oldest]
        assert max(pauses) < min(resumes)
    assert len(lab.event_times(writer.pod, "pause")) == REPETITIONS
    lab.assert_undisturbed(writer.pod, neighbour.pod)


def test_writes_through_a_memory_mapping_count_as_changes(lab):
    lab.create_claim("data")
    writer = Ledger(lab, "writer", ["data"], "--mmap")

    backup = lab.files / "backup"
    for _ in range(REPETITIONS):
        oldest = writer.progress()
        assert "paused pod default/writer for " in lab.back_up(backup)
        writer.assert_saved_in(backup, oldest)
    lab.assert_undisturbed(writer.pod)


def test_an_idle_volume_causes_no_pause(lab):
    lab.create_claim("idle")
    lab.create_claim("busy")
    idle = Ledger(lab, "idle", ["idle"], "--mmap", "--once")
    busy = Ledger(lab, "busy", ["busy"])

    backup = lab.files / "backup"
    assert "paused pod default/idle" not in lab.back_up(backup)
    idle.assert_saved_in(backup, oldest=1)
    assert len(lab.event_times(busy.pod, "pause")) == 1
    assert lab.event_times(idle.pod, "pause") == []


def test_a_limit_that_is_too_small_causes_no_pause_and_keeps_the_last_copy(lab):
    lab.create_claim("data")
    writer = Ledger(lab, "writer", ["data"], "--large-file=100")
    backup = lab.files / "backup"
    lab.back_up(backup)
    good_copy = backup.read_bytes()
    pauses = lab.event_times(writer.pod, "pause")

    lab.set_pause_limit("data", "1ms")
    refused = lab.attempt_backup(backup)
    assert_not_saved(lab, refused, backup, "data")
    assert "default/data" in refused.output
    assert lab.event_times(writer.pod, "pause") == pauses
    assert backup.read_bytes() == good_copy

    [advice] = re.findall(f"`([^`\n]*{re.escape(PAUSE_LIMIT)}[^`\n]*)`", refused.output)
    lab.run("sh", "-c", advice)
    oldest = writer.progress()
    lab.back_up(backup)
    writer.assert_saved_in(backup, oldest)
    lab.assert_undisturbed(writer.pod)


def test_an_export_and_a_clone_show_one_instant(lab):
    lab.create_claim("data")
    writer = Ledger(lab, "writer", ["data"])

    for name in ["export.tar", "export.tar.gz"]:
        export = lab.files / name
        oldest = writer.progress()
        lab.run("skiffctl", "volume", "export", "data", str(export))
        with export.open("rb") as stream:
            assert_one_instant(writer.numbers_in_archive(stream), oldest)

    for node in ["node-1", "node-2"]:
        clone = f"clone-on-{node}"
        oldest = writer.progress()
        lab.create_claim(clone, dataSource={"kind": "PersistentVolumeClaim", "name": "data"})
        lab.start_pod(clone, python_command("health"), [clone], node)
        assert_one_instant(writer.numbers_in(lab.directory_of(clone)), oldest)

    assert len(lab.event_times(writer.pod, "pause")) == 4
    lab.assert_undisturbed(writer.pod)
