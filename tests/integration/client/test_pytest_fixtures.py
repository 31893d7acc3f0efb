"""Tests that a project's tests can choose the number of groups of the pytest fixtures."""

import subprocess
import sys
from pathlib import Path

import pytest

RUN_S_MAX = 600
TESTS = """
import pytest, yaml

def count_groups(engine):
    assert engine.client().ledgers()
    groups = len(yaml.safe_load((engine.folder / "cluster.yml").read_text())["groups"])
    assert groups == engine.groups
    return groups

def test_configured(posting_engine):
    assert count_groups(posting_engine) == 2

@pytest.mark.parametrize("clean_posting_engine", [1], indirect=True)
def test_parametrized(clean_posting_engine):
    assert count_groups(clean_posting_engine) == 1
"""


def run_pytest(folder: Path, setting: str, *options: str) -> str:
    (folder / "pytest.ini").write_text(f"[pytest]\nposting_engine_groups = {setting}\n")
    (folder / "test_service.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=RUN_S_MAX, check=False).stdout


@pytest.mark.long
def test_pytest_fixture_takes_its_group_count_from_config_unless_the_test_overrides_it(tmp_path: Path) -> None:
    assert "2 passed" in run_pytest(tmp_path, "2")


@pytest.mark.long
def test_pytest_group_count_flag_overrides_config_and_rejects_an_invalid_number(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "2", "--posting-engine-groups", "0", "-k", "configured")
    assert "number of groups must be a whole number of at least 1; got '0'" in output
