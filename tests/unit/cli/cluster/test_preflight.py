"""Tests the checks of the `cold_history` section that `up --reload` makes before it restarts a replica."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.cluster.preflight import find_cold_history_problems
from engine.config import ColdHistoryConfig
from tests.support.clusters.running_node import cluster


def test_s3_cold_storage_config_fails_the_reload_check_without_credentials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    running_config = cluster(tmp_path)
    config = replace(running_config, cold_history=ColdHistoryConfig("s3://history", endpoint="http://127.0.0.1:1"))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    (problem,) = find_cold_history_problems(running_config, config)
    assert "needs credentials" in problem
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    assert not list(find_cold_history_problems(running_config, config))


def test_cold_storage_config_can_be_added_on_reload_but_not_removed(tmp_path: Path) -> None:
    without_section = cluster(tmp_path)
    with_section = replace(without_section, cold_history=ColdHistoryConfig(str(tmp_path)))
    assert not list(find_cold_history_problems(without_section, with_section))
    (problem,) = find_cold_history_problems(with_section, without_section)
    assert "put the section back" in problem
