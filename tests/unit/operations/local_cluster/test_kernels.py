"""Tests that kernels compile once at first start, with progress output and at most one process per available CPU."""

import os
import pkgutil
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import engine
from engine.core.compiler import machine_code
from engine.exit_codes import EngineStopped
from operations.local_cluster import kernels


@pytest.fixture
def nothing_compiled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    machine_code.find_cache_root.cache_clear()
    monkeypatch.setattr(kernels, "_MODULES_BY_WORKER", (("engine.core.bounds",), ("engine.core.outcomes",)))
    monkeypatch.setattr(kernels, "_count_compiled_functions", lambda: {"engine.core.bounds": 100})
    yield tmp_path / "cache"
    machine_code.find_cache_root.cache_clear()  # later tests start processes, and tell them the place


@pytest.mark.long
def test_kernel_compilation_reports_progress_and_runs_only_once(nothing_compiled: Path) -> None:
    said: list[str] = []
    kernels.compile_once(said.append)
    assert said[0].startswith(f"Compiling the engine's kernels into {machine_code.find_cache_root()}, because")
    assert re.match(r"0 of [1-9]\d\d functions compiled after ", said[-2])
    assert re.match(r"([1-9]\d\d) of \1 functions compiled after ", said[-1])
    said.clear()
    kernels.compile_once(said.append)
    assert not said


@pytest.mark.long
def test_compilation_progress_ignores_functions_cached_by_an_earlier_version(nothing_compiled):
    nothing_compiled.mkdir()
    for name in ("apply", "replay"):
        (nothing_compiled / f"{name}-1.nbi").touch()
    messages = []

    def compile_one_function(message):
        messages.append(message)
        (nothing_compiled / "steps-1.nbi").touch()

    kernels.compile_once(compile_one_function)
    assert messages[-2].startswith("1 of ")


@pytest.mark.parametrize("cpu_count", [1, 2, 3])
def test_each_cpu_gets_a_worker_that_imports_every_module(cpu_count: int) -> None:
    modules = {"engine", *(module.name for module in pkgutil.walk_packages(engine.__path__, "engine."))}
    assert [set(own_modules) for own_modules in kernels._order_modules(cpu_count)] == [modules] * cpu_count


def test_error_in_a_worker_is_raised_and_leaves_the_cache_incomplete(nothing_compiled, monkeypatch):
    monkeypatch.setattr(kernels, "_count_compiled_functions", lambda: {"engine.missing": 1})
    with pytest.raises(ModuleNotFoundError, match=r"engine\.missing"):
        kernels.compile_once(lambda _: None)
    assert not machine_code.is_cache_complete()


def test_unwritable_cache_folder_is_reported_before_compiling(nothing_compiled: Path) -> None:
    nothing_compiled.touch()
    with pytest.raises(EngineStopped, match=r"cannot be written: name another one with NUMBA_CACHE_DIR"):
        kernels.compile_once(lambda _: None)


@pytest.mark.long
def test_interrupting_compilation_leaves_no_worker_process(tmp_path: Path) -> None:
    (tmp_path / "blocks.py").write_text("import os, time\nprint('pid', os.getpid(), flush=True)\ntime.sleep(3600)\n")
    script = "\n".join(
        (
            "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)",  # shells ignore it behind an `&`
            "from operations.local_cluster import kernels; kernels._MODULES_BY_WORKER = (('blocks',),)",
            "kernels.compile_once(lambda _: None)",
        )
    )
    environment = {**os.environ, "NUMBA_CACHE_DIR": str(tmp_path / "cache"), "PYTHONPATH": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", script], env=environment, stdout=subprocess.PIPE, text=True) as one:
        assert one.stdout is not None
        worker = int(one.stdout.readline().split()[1])
        one.send_signal(signal.SIGINT)
        assert one.wait(60) == -signal.SIGINT
    assert not Path(f"/proc/{worker}").exists()


@pytest.mark.parametrize(("told", "share"), [("150000 100000", 1), ("50000 100000", 1), ("max 100000", None)])
def test_usable_cpu_count_respects_the_container_quota(tmp_path: Path, told: str, share: int | None) -> None:
    (tmp_path / "cpu.max").write_text(f"{told}\n")
    assert kernels.count_usable_cpus(tmp_path / "cpu.max") == (share or len(os.sched_getaffinity(0)))


@pytest.mark.long
def test_kernel_cache_copied_for_a_wheel_has_no_misses(tmp_path: Path) -> None:
    kernels.copy_into(tmp_path, lambda _: None)
    script = "\n".join(
        (
            "from numba.extending import is_jitted",
            "import sys; from operations.local_cluster.kernels import _import_engine; _import_engine()",
            "modules = [module for name, module in list(sys.modules.items()) if name.startswith('engine.')]",
            "stats = [one.stats for module in modules for one in vars(module).values() if is_jitted(one)]",
            "print(sum(one.cache_hits.total() for one in stats), sum(one.cache_misses.total() for one in stats))",
        )
    )
    environment = {**os.environ, "NUMBA_CACHE_DIR": str(tmp_path)}
    told = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)
    hits, misses = map(int, told.stdout.split())
    assert hits > 0 and not misses
