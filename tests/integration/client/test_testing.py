"""Tests that the test engine's startup times out only if the engine stops reporting progress."""

from pathlib import Path
from typing import Any

import pytest

from postingengine import testing
from postingengine.testing import START_S_MAX, Engine, EngineNotStarted

LOOKS = 10


class Starting:
    """A process that starts, and the clock it does so by: nearly the deadline passes between two looks."""

    def __init__(self, folder: Path, *, talks: bool) -> None:
        self.ready, self.log, self.talks, self.looks = folder / "ready", folder / "log", talks, 0
        self.log.touch()

    def poll(self) -> None:
        """It runs."""

    def monotonic(self) -> float:
        return self.looks * START_S_MAX * 0.9

    def sleep(self, _: float) -> None:
        self.looks += 1
        if self.talks:
            with self.log.open("a") as log:
                log.write(f"{self.looks} functions compiled\n")
        if self.looks == LOOKS:
            self.ready.touch()


def wait_for(starting: Starting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(testing, "time", starting)
    monkeypatch.setattr(testing, "real_time", starting)
    engine: Any = Engine()
    engine._process = starting
    engine._wait_until_ready(starting.ready, starting.log)


def test_startup_does_not_time_out_while_the_engine_prints_compile_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    wait_for(Starting(tmp_path, talks=True), monkeypatch)
    assert capsys.readouterr().err.startswith("1 functions compiled\n2 functions compiled\n")


def test_startup_times_out_if_the_engine_prints_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(EngineNotStarted, match="it printed nothing for 120 s"):
        wait_for(Starting(tmp_path, talks=False), monkeypatch)


@pytest.mark.long
def test_reading_the_folder_of_a_test_engine_raises_until_the_engine_is_started() -> None:
    with pytest.raises(EngineNotStarted, match="use it as a context manager"):
        _ = Engine().folder
    with Engine() as engine:
        assert (engine.folder / "cluster.yml").is_file()
