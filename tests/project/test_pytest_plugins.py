"""Tests the pytest plugins that select tests, limit a run's time and record durations."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.collection import find_area_folders
from tests.support.durations import read_cpu_s
from tests.support.hash_seeds import CLUSTER_HASH_SEED
from tests.support.money import QUICK_AND_LONG_TESTS, QUICK_TESTS, is_below
from tests.support.ordering import LONGEST_PATHS, WAITING_PATHS, order_tests
from tests.support.paths import ROOT, TESTS
from tests.support.processes.cluster import Cluster

SAMPLE_TESTS = """
import pytest

@pytest.mark.quick_cases(2, long=2)
@pytest.mark.parametrize("seed", [*range(8), pytest.param(8, marks=pytest.mark.long)])
def test_random(seed): pass
"""
FAILING_TESTS = """
import pytest

def test_quick(): assert False

@pytest.mark.long
def test_long(): assert False
"""
FULL_RUN_TESTS = """
import pytest

pytestmark = pytest.mark.full_run

def test_quick(): pass

@pytest.mark.long
def test_long(): assert False
"""
EXCLUSIVE_TESTS = """
import time
from pathlib import Path

import pytest

@pytest.mark.parametrize("number", [*range(6), pytest.param(6, marks=pytest.mark.exclusive), *range(7, 24)])
def test_running(number):
    (own := Path(__file__).with_name(f"{number}.running")).touch()
    time.sleep(0.1)
    running = {path.stem for path in own.parent.glob("*.running")}
    own.unlink()
    assert running == {"6"} or "6" not in running
"""
SEEDED_TESTS = """
import pytest
from tests.support.seeds import seeds

@pytest.mark.parametrize("seed", seeds(2, 50))
def test_random(seed): pass
"""


@pytest.fixture
def run_pytest(tmp_path):
    """Return a function that runs the sample tests, checks the exit code and the last line, and returns the output."""
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\nmarkers =\n exclusive\n extra_seed\n full_run\n long\n money\n quick_cases\n"
    )
    (tmp_path / "test_sample.py").write_text(SAMPLE_TESTS)
    names = ("collection", "exclusive", "money", "ordering", "selection", "durations")
    plugins = ",".join(["xdist.plugin", *(f"tests.support.{name}" for name in names)])
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": plugins, "PYTEST_ADDOPTS": ""}

    def run(*options, summary, exit_code=0, target=tmp_path):
        command = [sys.executable, "-m", "pytest", "-q", *options, target]
        process = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        assert process.returncode == exit_code, process.stdout + process.stderr
        assert process.stdout.splitlines()[-1].startswith(f"{summary} in ")
        return process.stdout

    return run


@pytest.mark.long
def test_pytest_plugin_marks_parametrized_cases_beyond_the_quick_quota_as_long(run_pytest):
    run_pytest("-m", "long", summary="7 passed, 2 deselected")
    run_pytest("-m", "extra_seed", summary="4 passed, 5 deselected")


@pytest.mark.long
def test_pytest_run_fails_if_tests_are_still_unreached_at_the_deadline(run_pytest):
    output = run_pytest("-n1", "--deadline=1", summary="9 unreached", exit_code=1)
    assert "UNREACHED tests in test_sample.py" in output


def test_pytest_plugin_runs_every_test_if_the_deadline_is_far_away(run_pytest):
    assert "UNREACHED" not in run_pytest(f"--deadline={2**40}", summary="9 passed")


@pytest.mark.long
def test_pytest_random_seed_search_prints_its_seeds_in_a_reproducible_order(run_pytest):
    outputs = (run_pytest("--search=600", f"--search-order={order}", summary="9 passed") for order in "aab")
    first, repeated, other = (re.search(r"SEARCHED \S+::test_random (.*)", output)[1].split() for output in outputs)
    assert first == repeated != other
    assert sorted(first) == [f"[{seed}]" for seed in range(9)]


@pytest.mark.long
def test_pytest_random_seed_search_passes_if_its_time_budget_runs_out(run_pytest):
    assert "SEARCHED" not in run_pytest("-n1", "--search=0", summary="9 unsampled")


@pytest.mark.long
def test_pytest_plugin_records_all_durations_and_flags_slow_tests_only_in_the_quick_suite(run_pytest, tmp_path):
    (tmp_path / "conftest.py").write_text("from tests.support import durations\ndurations.QUICK_TEST_CPU_S_MAX = -1")
    output = run_pytest("-n1", f"--record-durations={tmp_path / 'durations.tsv'}", summary="9 passed")
    _, *rows = (line.split("\t") for line in (tmp_path / "durations.tsv").read_text().splitlines())
    assert sorted(row[2] for row in rows) == [f"test_sample.py::test_random[{seed}]" for seed in range(9)]
    assert output.count("EXPENSIVE") == 2


def test_pytest_plugin_writes_each_failure_to_a_file_before_the_next_test_runs(run_pytest, tmp_path):
    failures = tmp_path / "durations.failures"
    failures.write_text("FAILED in an earlier run")
    reader = f"def test_reads(): assert open({str(failures)!r}).read().startswith('FAILED test_sample.py::test_quick')"
    write_tests(tmp_path, FAILING_TESTS + reader, "test_sample.py")
    run_pytest(f"--record-durations={tmp_path / 'durations.tsv'}", summary="2 failed, 1 passed", exit_code=1)
    assert failures.read_text().count("FAILED ") == 2


@pytest.mark.long
def test_no_other_test_runs_beside_an_exclusive_test(run_pytest, tmp_path):
    write_tests(tmp_path, EXCLUSIVE_TESTS, "test_sample.py")
    run_pytest("-n3", summary="24 passed")


def write_tests(root, source, *paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(source)


def test_every_path_in_the_tables_of_tests_selects_a_test_file():
    files = [path.relative_to(ROOT).as_posix() for path in TESTS.rglob("test_*.py")]
    unused = [entry for entry in QUICK_AND_LONG_TESTS + QUICK_TESTS if not any(is_below(file, entry) for file in files)]
    unused += [path for path in LONGEST_PATHS + WAITING_PATHS if not any(file.startswith(path) for file in files)]
    assert not unused, "correct these paths in tests/support/money.py or tests/support/ordering.py"


def test_failures_that_protect_money_are_named_wherever_their_folders_lie(run_pytest, tmp_path):
    paths = ("tests/moved/equality/test_a.py", "tests/unit/router/test_b.py", "tests/inequality/test_c.py")
    write_tests(tmp_path, FAILING_TESTS, *paths)
    output = run_pytest(summary="6 failed, 9 passed", exit_code=1)
    expected = [f"{paths[0]}::test_quick", f"{paths[0]}::test_long", f"{paths[1]}::test_quick"]
    assert re.findall(r"^MONEY test failed: (.*)", output, re.MULTILINE) == expected
    run_pytest("-m", "long and money", summary="1 failed, 14 deselected", exit_code=1)


@pytest.mark.long
def test_a_long_test_for_the_full_run_leaves_the_gate_but_is_still_never_retried(run_pytest, tmp_path):
    write_tests(tmp_path, FULL_RUN_TESTS, "tests/checker/test_a.py")
    run_pytest("-m", "money", summary="1 passed, 10 deselected")
    assert "MONEY test failed" in run_pytest(summary="1 failed, 10 passed", exit_code=1)


@pytest.mark.long
def test_a_money_test_that_crashes_its_worker_is_named(run_pytest, tmp_path):
    write_tests(tmp_path, "import os\ndef test_crash(): os._exit(1)", "tests/engine/test_a.py")
    output = run_pytest("-n1", summary="1 failed, 9 passed", exit_code=1)
    assert "MONEY test failed: tests/engine/test_a.py::test_crash" in output


def test_an_area_imports_only_the_files_in_the_folders_of_its_name(run_pytest, tmp_path):
    write_tests(tmp_path, "def test_passes(): pass", "tests/unit/router/split/test_a.py", "tests/router/test_b.py")
    write_tests(tmp_path, "raise ImportError", "tests/unit/test_c.py", "tests/unit/subrouter/test_d.py")
    write_tests(tmp_path, "pytestmark = pytest.mark.long", "tests/router/test_long.py")  # Importing this file fails.
    run_pytest("--area=router", "-m", "not long", summary="2 passed")
    with pytest.raises(pytest.UsageError, match="choose one of router, split, subrouter, unit"):
        find_area_folders(tmp_path / "tests", "routr")


@pytest.mark.long
def test_extra_seeds_are_generated_only_for_a_run_that_can_select_them(run_pytest, tmp_path):
    write_tests(tmp_path, SEEDED_TESTS, "test_sample.py")
    run_pytest("-m", "not extra_seed", summary="2 passed, 1 deselected")
    run_pytest("-m", "extra_seed", summary="48 passed, 2 deselected")
    run_pytest("-n1", "--search=600", summary="50 passed")
    run_pytest(target=f"{tmp_path}/test_sample.py::test_random[37]", summary="1 passed")


def test_parallel_run_starts_the_longest_tests_first_and_spreads_the_waiting_ones():
    modules = ["chaos/a", "chaos/a", "chaos/b", "chaos/test_previous_release", "docs/c", "install/d", "x/e", "x/f"]
    paths = [f"tests/{module}.py" for module in (*modules, "y/g", "z/h")]
    items = [SimpleNamespace(nodeid=f"{path}::test", path=Path(path)) for path in paths]
    assert [item.path.stem for item in order_tests(items)] == ["d", "test_previous_release", *"aaefbgch"]


@pytest.mark.skipif(not Path("/proc/thread-self/children").exists(), reason="this system does not list children")
def test_recorded_cpu_time_includes_a_server_that_is_still_running():
    program = "import time\nwhile time.process_time() < 0.2: pass\nprint(flush=True); input()"
    before_s = read_cpu_s()
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        server.stdout.readline()
        used_s = read_cpu_s() - before_s
        server.communicate(b"\n")
    assert used_s > 0.15


def test_cluster_of_forked_processes_gets_the_fixed_hash_seed(tmp_path) -> None:
    assert Cluster(tmp_path / "cluster", replicas=1).config["hash_seed"] == CLUSTER_HASH_SEED
