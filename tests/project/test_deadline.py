"""Tests the `--deadline` option of pytest, with which `.ci/run` stays within its time limit."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

SAMPLE_TESTS = """
def test_passes(): pass
def test_fails(): assert False
"""


@pytest.mark.parametrize(
    ("options", "summary"),
    [([], "1 failed, 1 passed"), ([f"--deadline={2**40}"], "1 failed, 1 passed"), (["--deadline=1"], "2 unreached")],
)
def test_only_a_deadline_in_the_past_leaves_tests_unreached(tmp_path, options, summary):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_sample.py").write_text(SAMPLE_TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.deadline", *options, tmp_path]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False).stdout
    assert output.splitlines()[-1].startswith(f"{summary} in ")
    assert ("UNREACHED tests in test_sample.py" in output) == ("unreached" in summary)
