"""Tests that only one worker process compiles each entry point."""

import subprocess
import sys
from pathlib import Path

from numba.extending import is_jitted

from engine.core.compiler.claims import claim_entry_point, share_compilation
from engine.core.compiler.direct_calls import load_machine_code
from engine.core.compiler.jit import make_entry_decorator

OTHER_WORKER = """
import pathlib, sys
from engine.core.compiler.claims import claim_entry_point, share_compilation
with share_compilation(pathlib.Path(sys.argv[1])):
    print(claim_entry_point(sys.argv[2]), flush=True)
    sys.stdin.read()
"""


def increment(number: int) -> int:
    return number + 1


def test_claimed_entry_point_is_skipped_only_by_workers_and_only_while_its_worker_lives(tmp_path: Path) -> None:
    compile_entry = make_entry_decorator(tmp_path)("i8(i8)")
    command = [sys.executable, "-c", OTHER_WORKER, str(tmp_path), f"{__name__}.increment"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        assert worker.stdout.readline() == "True\n"
        with share_compilation(tmp_path):
            assert load_machine_code(compile_entry(increment)) is increment
            assert claim_entry_point(f"{__name__}.decrement")
        assert is_jitted(compile_entry(increment))
        worker.kill()
    with share_compilation(tmp_path):
        assert is_jitted(compile_entry(increment))
