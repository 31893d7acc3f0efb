"""Tests that the pins install on the newest supported Python, and that the ledger core's quick tests pass there."""

from pathlib import Path

import pytest

from engine.core.compiler.machine_code import find_cache_root
from tests.install.platforms.tools import CONDA_PROGRAMS, UV, require_conda_file, run

pytestmark = pytest.mark.long


def test_ledger_core_passes_on_python_3_15(tmp_path: Path) -> None:
    run(*UV, "venv", f"--python={require_conda_file(CONDA_PROGRAMS / 'python3.15')}", tmp_path / "venv")
    python = tmp_path / "venv/bin/python"
    install = (*UV, "pip", "install", f"--python={python}")
    run(*install, "--require-hashes", *(f"-rrequirements/{name}.txt" for name in ("build", "runtime", "dev")))
    run(*install, "--no-deps", "--no-build-isolation", "--editable=.")
    options = ("-q", "-m", "not long", "-p", "no:cacheprovider", f"--basetemp={tmp_path}/tests")
    # Numba keeps separate files for each version of Python, so a later run can reuse the kernels.
    environment = {"NUMBA_CACHE_DIR": str(find_cache_root()), "HYPOTHESIS_PROFILE": "dev", "PYTEST_ADDOPTS": ""}
    output = run(python, "-m", "pytest", *options, "tests/unit/engine/core", "tests/golden", environment=environment)
    print(output.splitlines()[-1])
    assert " passed" in output
