"""Tests that `up` remembers which groups had data, without blocking legitimate fresh starts."""

from pathlib import Path

import msgspec
import pytest

from cli.cluster.supervisor import BOOTSTRAPPED_GROUPS_FILE, detect_lost_data, record_bootstrapped_groups
from engine.config import ClusterConfig
from engine.exit_codes import ExitCode
from tests.support.clusters.running_cluster import two_groups


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return two_groups(tmp_path)


def fill(config: ClusterConfig, group: int, name: str = "identity") -> Path:
    path = Path(config.groups[group].replicas[0].folder) / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def test_data_loss_is_detected_for_a_previously_bootstrapped_group(tmp_path: Path, config: ClusterConfig) -> None:
    logs, data = tmp_path / "logs", [fill(config, group) for group in range(2)]
    assert detect_lost_data(logs, config) is None
    record_bootstrapped_groups(logs, config, {0})
    for path in data:
        path.unlink()
    lost = detect_lost_data(logs, config)
    assert lost is not None and lost.code is ExitCode.DATA_MISSING
    assert str(lost).startswith(f"all data of group 0 is missing from {data[0].parent}: ")
    assert detect_lost_data(logs, config, 0) is not None
    assert detect_lost_data(logs, config, 1) is None, "it never served"
    record_bootstrapped_groups(logs, config, {0, 1})
    assert detect_lost_data(logs, config, 0) is not None, "it is not forgotten"
    assert detect_lost_data(logs, config, 1) is None, "its data is somewhere else"
    fill(config, 0, "log")  # as `replace` does
    assert detect_lost_data(logs, config) is None


def test_data_loss_check_ignores_a_different_cluster_id_and_a_standby(tmp_path: Path, config: ClusterConfig) -> None:
    logs, data = tmp_path / "logs", fill(config, 0)
    record_bootstrapped_groups(logs, config, {0})
    data.unlink()
    assert detect_lost_data(logs, config) is not None
    assert detect_lost_data(logs, msgspec.structs.replace(config, cluster_id="f" * 32)) is None
    assert detect_lost_data(logs, msgspec.structs.replace(config, standby=str(tmp_path))) is None


def test_unwritable_or_corrupt_bootstrap_record_does_not_block_startup(tmp_path: Path, config: ClusterConfig) -> None:
    data = fill(config, 0)
    record_bootstrapped_groups(tmp_path / "nowhere" / "logs", config, {0})
    (tmp_path / BOOTSTRAPPED_GROUPS_FILE).write_text("{")
    data.unlink()
    for logs in (tmp_path / "nowhere" / "logs", tmp_path / "logs"):
        assert detect_lost_data(logs, config) is None
