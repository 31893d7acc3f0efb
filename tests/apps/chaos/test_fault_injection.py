"""Tests that the fault injector breaks one replica per group at a time, repairs it and reports its own failures."""

import asyncio
import errno
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.fault_injection import injector as breaking
from chaos.fault_injection import processes as acting
from chaos.fault_injection.bad_machine import FaultyMachine, MachineFaults, compile_fault_library
from chaos.fault_injection.folders import flip_bit, folder_faults
from chaos.fault_injection.injector import CLUSTER_SCOPE, FaultContext, FaultInjector, InjectableFault
from chaos.fault_injection.kinds import GRACEFUL_RESTART
from chaos.fault_injection.processes import NOT_RUNNING_MESSAGE, command_faults, process_faults
from chaos.history import REMARK, UNREPAIRED
from tests.simulation.virtual_loop import virtually

SLEEPER = [sys.executable, "-S", "-c", "import time; time.sleep(60)"]


class Patient:
    """Lets faults last as long as the test does, and keeps what they tell."""

    duration_s = 1.0

    def __init__(self) -> None:
        self.told: list[str] = []

    async def sleep(self, _: float) -> None:
        await asyncio.Event().wait()

    def remark(self, words: str) -> None:
        self.told.append(words)


class Hasty(Patient):
    async def sleep(self, _: float) -> None:
        await asyncio.sleep(0)


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(SLEEPER) as started:
        yield started
        started.kill()


def state_of(process: subprocess.Popen[bytes]) -> str:
    return Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[0]


def named(faults: Iterator[InjectableFault]) -> dict[str, InjectableFault]:
    return {str(fault): fault for fault in faults}


async def test_kill_fault_sends_sigkill_to_the_named_process(process: subprocess.Popen[bytes]) -> None:
    faults = named(process_faults(lambda: {"node 0/a": process.pid}))
    assert await faults["kill node 0/a"].action(Hasty()) == ""
    assert process.wait(60) == -signal.SIGKILL


async def test_frozen_process_is_resumed_when_the_fault_is_cancelled(process: subprocess.Popen[bytes]) -> None:
    faults = named(process_faults(lambda: {"node 0/a": process.pid}))
    freezing = asyncio.ensure_future(faults["freeze node 0/a"].action(Patient()))
    while state_of(process) != "T":
        await asyncio.sleep(0.001)
    freezing.cancel()
    await asyncio.gather(freezing, return_exceptions=True)
    while state_of(process) == "T":
        await asyncio.sleep(0.001)


async def test_kill_fault_reports_a_process_that_is_not_running() -> None:
    names = iter([{"node 0/a": 1}, {}])
    faults = named(process_faults(lambda: next(names)))
    assert await faults["kill node 0/a"].action(Hasty()) == NOT_RUNNING_MESSAGE


async def test_fault_is_logged_before_injection_and_its_command_failure_after(tmp_path: Path) -> None:
    told, done = [], tmp_path / "done"
    command = f"touch {done}; exit 3"
    breaker = FaultInjector(list(command_faults([command])), 0.01, random.Random(1))

    def note(text: str, kind: str) -> None:
        told.append((text, kind, done.exists()))
        if len(told) == 2:
            breaker.end()

    await breaker.run(note)
    assert told == [
        (command, command, False),
        (f"{command}: the command exited with status 3", UNREPAIRED, True),
        (f"{command}: undone", REMARK, True),
        (f"{command}: recovered", REMARK, True),
    ]


async def test_fault_command_is_stopped_after_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acting, "COMMAND_S_MAX", 0.05)
    (fault,) = command_faults(["sleep 60"])
    assert "the command ran for more than 0.05 s, and was stopped" in await fault.action(Patient())


@pytest.mark.long
async def test_fault_command_is_terminated_gracefully_when_the_load_ends(tmp_path: Path) -> None:
    broken, mended, told = tmp_path / "broken", tmp_path / "mended", list[str]()
    command = f"trap 'touch {mended}; exit' TERM; touch {broken}; sleep 100 & wait"
    breaker = FaultInjector(list(command_faults([command])), 0.01, random.Random(1))
    breaking = asyncio.ensure_future(breaker.run(lambda text, _: told.append(text)))
    while not broken.exists():
        await asyncio.sleep(0.001)
    breaker.end()
    await asyncio.wait_for(breaking, 60)
    assert mended.exists()
    assert "the command was still running when the load ended" in told[1]


class Scene:
    """Faults that only say where they are at work."""

    def __init__(self, *places: str) -> None:
        self.at_work: list[str] = []
        self.seen: list[tuple[str, ...]] = []
        self.faults = [InjectableFault(f"break {place}", "", place, self._do(place)) for place in places]

    def _do(self, place: str) -> breaking.FaultAction:
        async def do(hurt: FaultContext) -> str:
            self.at_work.append(place)
            self.seen.append(tuple(self.at_work))
            await hurt.sleep(30.0)
            self.at_work.remove(place)
            return ""

        return do


def test_faults_overlap_across_groups_but_never_within_a_group() -> None:
    scene = Scene("group 0", "group 0", "group 1", "routers", CLUSTER_SCOPE)

    async def play() -> None:
        breaker = FaultInjector(scene.faults, 1.0, random.Random(1))
        asyncio.get_running_loop().call_later(3600, breaker.end)
        await breaker.run(lambda *_: None)

    virtually(play())
    assert all(len(set(places)) == len(places) for places in scene.seen)
    assert max(map(len, scene.seen)) == 3
    assert (CLUSTER_SCOPE,) in scene.seen
    assert not any(CLUSTER_SCOPE in places for places in scene.seen if len(places) > 1)
    assert scene.at_work == []


def test_unrecovered_group_is_reported_and_gets_no_new_fault() -> None:
    scene, told, asked = Scene("group 0"), [], []

    async def lacks(place: str) -> str:
        asked.append((place, len(scene.seen)))
        return "nobody leads it"

    async def play() -> None:
        breaker = FaultInjector(scene.faults, 1.0, random.Random(1), lacks)
        asyncio.get_running_loop().call_later(40.0, breaker.end)
        await breaker.run(lambda text, kind: told.append((kind, text)))

    virtually(play())
    assert set(asked) == {("group 0", 1)}
    assert told == [
        ("break group 0", "break group 0"),
        (REMARK, "break group 0: undone"),
        (UNREPAIRED, "break group 0: 60 s later nobody leads it"),
    ]


@pytest.mark.parametrize("seed", range(5))
def test_fault_injector_runs_graceful_restart_last_and_uses_the_configured_duration(seed):
    injected = []

    def build_fault(kind):
        async def inject(context):
            injected.append((kind, context.duration_s))
            return ""

        return InjectableFault(kind, "", CLUSTER_SCOPE, inject)

    async def play():
        faults = list(map(build_fault, (GRACEFUL_RESTART, "kill")))
        injector = FaultInjector(faults, 1.0, random.Random(seed), durations_s=[7.0])
        asyncio.get_running_loop().call_later(4, injector.end)
        await injector.run(lambda *_: None)

    virtually(play())
    assert injected[:2] == [("kill", 7.0), (GRACEFUL_RESTART, 7.0)]


def test_flip_bit_changes_one_bit_in_the_written_part_of_a_file(tmp_path: Path) -> None:
    folder = tmp_path / "group-0" / "a"
    folder.mkdir(parents=True)
    before = bytes(50_000) + b"written" + bytes(50_000)
    (folder / "log").write_bytes(before)
    where = flip_bit(folder, random.Random(1))
    after = (folder / "log").read_bytes()
    (at,) = (at for at in range(len(before)) if before[at] != after[at])
    assert 50_000 <= at < 50_007
    assert (before[at] ^ after[at]).bit_count() == 1
    assert where == f"group-0/a/log, byte {at}"


async def test_folder_loss_fault_kills_the_node_deletes_its_data_and_replaces_it(
    tmp_path: Path, process: subprocess.Popen[bytes]
) -> None:
    folder, replaced = tmp_path / "a", []
    folder.mkdir()

    async def replace(node: str) -> str:
        replaced.append((node, folder.exists(), process.wait(60)))
        return "no"

    processes = {"node 0/a": process.pid}
    faults = named(folder_faults({"node 0/a": folder}, lambda: processes, replace, random.Random(1)))
    assert await faults["empty the folder of node 0/a"].action(Hasty()) == "no"
    assert replaced == [("node 0/a", False, -signal.SIGKILL)]


LOOK = """
import os, sys, time
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.posix_fallocate(file, 0, 100)
def said(what, *arguments):
    try:
        what(*arguments)
    except OSError as error:
        return error.errno
    return 0
for _ in sys.stdin:
    size = os.fstat(file).st_size
    within, beyond = (said(os.pwritev, file, [b"ab"], size - before) for before in (2, 1))
    print(time.time(), said(os.fdatasync, file), within, beyond, os.statvfs(sys.argv[1]).f_bavail, flush=True)
"""


def test_fault_injection_library_applies_and_clears_clock_skew_sync_errors_and_a_full_disk(tmp_path: Path) -> None:
    try:
        library = compile_fault_library(tmp_path)
    except RuntimeError as error:
        pytest.skip(str(error))
    machine = FaultyMachine(library, tmp_path / "told")
    with subprocess.Popen(
        [sys.executable, "-c", LOOK, str(tmp_path / "file")],
        env=os.environ | machine.environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def look() -> tuple[float, list[int]]:
            process.stdin.write("\n")
            time_s, *others = process.stdout.readline().split()
            return float(time_s), list(map(int, others))

        sound_s, (*sound, room) = look()
        assert sound == [0, 0, 0]
        assert room > 0
        machine.set_faults(MachineFaults(clock_ahead_ns=-(10**13), sync_error=errno.EIO, is_full=True))
        troubled_s, troubled = look()
        assert troubled == [errno.EIO, 0, errno.ENOSPC, 0]
        machine.set_faults(MachineFaults())
        mended_s, (*mended, room) = look()
        assert mended == [0, 0, 0]
        assert room > 0
        assert troubled_s < sound_s - 9000 < sound_s <= mended_s
