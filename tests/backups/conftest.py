"""Fixtures. Each test gets a new lab, because a backup contains every claim of its cluster."""

import pytest

from .backup_lab import BackupLab, install_requirements


@pytest.fixture(scope="package")
def prepared():
    install_requirements()


@pytest.fixture
def planned_lab(prepared, request):
    """A lab that the test starts itself, with `up`."""
    with BackupLab(request.node.name) as lab:
        yield lab


@pytest.fixture
def lab(planned_lab):
    planned_lab.up()
    return planned_lab
