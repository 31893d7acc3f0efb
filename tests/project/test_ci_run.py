"""`.ci/run` reports flaky tests by name, and fails for anything that fails twice. A fake `make` supplies the output."""

import os
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.paths import ROOT

SCRIPT = ROOT / ".ci" / "run"
FAKE_MAKE = """#!/bin/sh
cd "$(dirname "$0")"
echo "$*" >>calls
number=$(grep -cv test-newest calls)
[ "$1" != test-newest ] || number=newest
echo "$PREVIOUS_RELEASE" >previous-release
cat "output-$number"
exit "$(cat "status-$number")"
"""
FAKE_GIT = """#!/bin/sh
cd "$(dirname "$0")/history" || exit 128
[ "$1" != archive ] || tar -c .
"""
FIRST = "tests/test_a.py::test_first"
SECOND = "tests/test_b.py::test_second[a - b]"
TWO_FAILURES = f"FAILED {FIRST} - assert [1] == [2]\nERROR {SECOND} - OSError\n1 failed, 90 passed, 1 error in 3.21s"
LONG_TESTS_PASS = ("10 passed, 1 skipped, 4 deselected in 65.00s (0:01:05)", 0)
LATER_CALLS = ["test-newest", "test-long", "test-search"]
LATER_GATE_CALLS = ["test-newest", "test-money"]


class Report(NamedTuple):
    exit_code: int
    summary: str
    flaky: list[str]
    make_calls: list[str]


def run_ci(
    folder: Path,
    *responses: tuple[str, int],
    newest: tuple[str, int] = ("", 0),
    extra_seeds: tuple[str, int] = ("", 0),
    is_full: bool = True,
) -> Report:
    """Run the script. `responses` holds the output and exit status of the other calls of make after `make debian`."""
    for name, script in (("make", FAKE_MAKE), ("git", FAKE_GIT)):
        (folder / name).write_text(script)
        (folder / name).chmod(0o755)
    for number, (output, status) in [*enumerate([("", 0), *responses, extra_seeds, ("", 0)], 1), ("newest", newest)]:
        (folder / f"output-{number}").write_text(output + "\n")
        (folder / f"status-{number}").write_text(str(status))
    environment = os.environ | {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "PREVIOUS_RELEASE": ""}
    process = subprocess.run(
        [SCRIPT, *["--full"] * is_full], env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    (folder / "stdout").write_text(process.stdout)
    *lines, last_line = process.stdout.splitlines()
    summary = re.fullmatch(r"(.+) in \d+s", last_line)
    assert summary is not None, last_line
    flaky = [line.removeprefix("FLAKY ") for line in lines if line.startswith("FLAKY ")]
    return Report(process.returncode, summary[1], flaky, (folder / "calls").read_text().splitlines()[1:])


def test_ci_sums_quick_and_long_test_results_and_retries_nothing_if_all_pass(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("90 passed, 2 xfailed, 3 warnings in 3.21s", 0), LONG_TESTS_PASS)
    assert report == (0, "100 passed, 1 skipped, 2 xfailed", [], ["test", *LATER_CALLS])


def test_tests_that_pass_on_the_retry_are_named_as_flaky_and_not_counted_as_passed(tmp_path: Path) -> None:
    report = run_ci(tmp_path, (TWO_FAILURES, 2), ("2 passed in 0.50s", 0), LONG_TESTS_PASS)
    calls = ["test", "--keep-going check test-failed", *LATER_CALLS]
    assert report == (0, "100 passed, 2 flaky, 1 skipped", [FIRST, SECOND], calls)


def test_gate_installs_only_its_own_packages_and_runs_the_quick_tests_and_the_money_tests(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS, is_full=False)
    assert report == (0, "100 passed, 1 skipped", [], ["test", *LATER_GATE_CALLS])
    assert (tmp_path / "calls").read_text().startswith("debian-gate\n")


def test_gate_passes_although_it_exceeds_its_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GATE_SECONDS", "0")
    assert run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS, is_full=False).exit_code == 0
    assert "exceeded its budget" in (tmp_path / "stdout").read_text()


@pytest.mark.parametrize("is_full", [False, True])
def test_a_quick_test_that_protects_money_is_not_retried(tmp_path: Path, is_full: bool) -> None:
    quick = (f"MONEY test failed: {FIRST}\nFAILED {FIRST}\n1 failed, 90 passed in 3.21s", 2)
    report = run_ci(tmp_path, quick, LONG_TESTS_PASS, is_full=is_full)
    assert report == (
        1,
        "1 failed, 100 passed, 1 skipped",
        [],
        ["test", *(LATER_CALLS if is_full else LATER_GATE_CALLS)],
    )


def test_gate_retries_no_long_test(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("10 passed in 3.21s", 0), (TWO_FAILURES, 2), is_full=False)
    assert report == (1, "1 failed, 100 passed, 1 error", [], ["test", *LATER_GATE_CALLS])


def test_gate_counts_both_sessions_on_the_newest_python(tmp_path: Path) -> None:
    newest = ("20 passed in 3.21s\n1 passed in 0.50s", 0)
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS, newest=newest, is_full=False)
    assert report[:2] == (0, "121 passed, 1 skipped")


def test_a_failure_on_the_newest_python_is_not_retried_on_the_older_one(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("10 passed in 3.21s", 0), LONG_TESTS_PASS, newest=(TWO_FAILURES, 2), is_full=False)
    assert report == (1, "1 failed, 110 passed, 1 skipped, 1 error", [], ["test", *LATER_GATE_CALLS])


def test_an_unknown_argument_is_rejected() -> None:
    # An empty PATH keeps a script that ignores the argument from starting the real tests.
    process = subprocess.run(
        [SCRIPT, "--ful"], env={"PATH": ""}, capture_output=True, text=True, timeout=60, check=False
    )
    assert (process.returncode, process.stdout) == (2, "")
    assert "--full" in process.stderr


def test_a_test_that_fails_twice_fails_the_run_and_is_not_flaky(tmp_path: Path) -> None:
    retry = f"FAILED {SECOND} - another message\n1 failed, 1 passed in 0.50s"
    report = run_ci(tmp_path, (TWO_FAILURES, 2), (retry, 2), LONG_TESTS_PASS)
    assert report[:3] == (1, "1 failed, 100 passed, 1 flaky, 1 skipped", [FIRST])


def test_ci_still_fails_if_only_a_later_suites_retry_succeeds(tmp_path: Path) -> None:
    quick = (f"FAILED {FIRST}\n1 failed, 90 passed in 3.21s", 2)
    long = (f"FAILED {SECOND}\n1 failed, 10 passed in 3.21s", 2)
    report = run_ci(tmp_path, quick, (f"FAILED {FIRST}\n1 failed in 0.50s", 2), long, ("2 passed in 0.50s", 0))
    assert report[:3] == (1, "1 failed, 100 passed, 1 flaky", [SECOND])


def test_ci_fails_if_a_static_check_fails_twice(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("Found 1 error.\n90 passed in 3.21s", 2), ("Found 1 error.", 2), LONG_TESTS_PASS)
    assert report == (1, "100 passed, 1 skipped, 1 error", [], ["test", "--keep-going check", *LATER_CALLS])


def test_ci_keeps_test_failures_if_their_retry_times_out(tmp_path: Path) -> None:
    report = run_ci(tmp_path, (TWO_FAILURES, 2), (".", 124), LONG_TESTS_PASS)
    assert report[:3] == (1, "1 failed, 100 passed, 1 skipped, 1 error", [])


@pytest.mark.parametrize(
    "response",
    [
        ("pip cannot install a package", 2),
        ("....", 124),
        ("!!!!! Interrupted: 1 error during collection !!!!!\n1 error in 0.50s", 2),
    ],
    ids=["setup failed", "timed out", "interrupted"],
)
def test_ci_fails_without_a_retry_if_pytest_did_not_run_all_tests(tmp_path: Path, response: tuple[str, int]) -> None:
    report = run_ci(tmp_path, response, LONG_TESTS_PASS)
    assert report == (1, "10 passed, 1 skipped, 1 error", [], ["test", *LATER_CALLS])


def test_ci_fails_if_tests_were_never_started_even_if_the_retry_passes(tmp_path: Path) -> None:
    long = (f"FAILED {FIRST}\n1 failed, 5 passed, 7 unreached in 9.00s", 2)
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), long, ("1 passed in 0.50s", 0))
    assert report[:2] == (1, "95 passed, 1 flaky, 7 unreached, 1 error")


def test_ci_fails_if_a_long_test_is_unreached_and_no_test_fails(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), ("5 passed, 7 unreached in 9.00s", 2))
    assert report[:2] == (1, "95 passed, 7 unreached, 1 error")


def test_ci_summary_omits_random_seeds_that_were_not_tried(tmp_path: Path) -> None:
    seeds = ("5 passed, 7 unsampled in 9.00s", 0)
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS, extra_seeds=seeds)
    assert report[:2] == (0, "105 passed, 1 skipped")


def test_ci_skips_extra_random_seeds_shortly_before_its_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DEADLINE_SECONDS", "500")
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS)
    assert report == (0, "100 passed, 1 skipped", [], ["test", "test-newest", "test-long"])


def test_ci_fails_if_the_extra_random_seed_tests_hang(tmp_path: Path) -> None:
    report = run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS, extra_seeds=("...", 124))
    assert report[:2] == (1, "100 passed, 1 skipped, 1 error")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("launcher", "deadline_s", "exit_code", "message"),
    [
        ("print('compiled')", 4600, 0, "compiled"),
        ("raise SystemExit(1)", 4600, 1, "The previous release does not compile"),
        ("", 0, 1, "The previous release was not compiled before the deadline"),
        (None, 4600, 0, "skipped, because this clone has no commit f18ea56e"),
    ],
    ids=["compiled", "broken", "late", "shallow clone"],
)
def test_ci_builds_the_previous_release_for_upgrade_tests_or_prints_why_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, launcher: str | None, deadline_s: int, exit_code: int, message: str
) -> None:
    monkeypatch.setenv("DEADLINE_SECONDS", str(deadline_s))
    if launcher is not None:
        (tmp_path / "history/cli/installed").mkdir(parents=True)
        (tmp_path / "history/cli/installed/posting_engine.py").write_text(launcher)
    assert run_ci(tmp_path, ("90 passed in 3.21s", 0), LONG_TESTS_PASS).exit_code == exit_code
    assert message in (tmp_path / "stdout").read_text()
    assert bool((tmp_path / "previous-release").read_text().strip()) == (message == "compiled")
