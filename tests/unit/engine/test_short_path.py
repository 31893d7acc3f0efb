"""Tests the switch between the short path and the general path."""

from unittest import mock

import pytest

from engine import short_path
from engine.exit_codes import EngineStopped


def choices(setting: str) -> list[bool]:
    defaults = {"is_taken": short_path.ALWAYS, "forces_load": short_path.NEVER, "ignores_disk_speed": False}
    with mock.patch.multiple(short_path, **defaults):
        short_path.configure({short_path.SHORT_PATH_VARIABLE: setting})
        return [short_path.is_taken() for _ in range(500)]


def test_single_transfer_fast_path_is_enabled_by_default_and_can_be_turned_off() -> None:
    assert all(choices(""))
    assert not any(choices("off"))


def test_random_fast_path_setting_picks_both_paths_and_is_deterministic_for_a_seed() -> None:
    assert set(choices("random:1")) == {False, True}
    assert choices("random:1") == choices("random:1") != choices("random:2")


@pytest.mark.parametrize("setting", ["no", "random", "random:x"])
def test_malformed_fast_path_setting_stops_the_process(setting: str) -> None:
    with pytest.raises(EngineStopped, match="must be off or random:SEED"):
        choices(setting)
