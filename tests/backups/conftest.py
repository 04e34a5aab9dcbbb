"""Fixtures. Each test gets a new lab, because a backup contains every claim of its cluster."""

import pytest

pytest.register_assert_rewrite("backup_lab", "ledgers")

from backup_lab import BackupLab


@pytest.fixture
def planned_lab(request):
    """A lab that the test starts itself, with `up`."""
    lab = BackupLab(request.node.name)
    yield lab
    lab.close()


@pytest.fixture
def lab(planned_lab):
    planned_lab.up()
    return planned_lab
