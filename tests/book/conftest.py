"""The tools of a reader who does the book's lab exercises."""

import shutil
from pathlib import Path

import pytest

from harness.preparation import first_in_path, prepare, require_program, require_root
from harness.settings import SKIFF


@pytest.fixture(scope="package")
def readers_tools():
    require_root()
    require_program(SKIFF)
    prepare("scripts/install-deps")
    prepare("scripts/build-images")
    # The tests type `cargo` as root, who may have no Rust in PATH.
    toolchain = Path(prepare("scripts/with-rust", "rustc", "--print", "sysroot"))
    with first_in_path(toolchain / "bin"):
        assert shutil.which("kubectl"), "kubectl is not in PATH; install it from kubernetes.io"
        yield
