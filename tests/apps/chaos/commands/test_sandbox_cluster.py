"""Tests the ports of the cluster that `chaos --start` creates."""

import socket
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from chaos.commands import sandbox_cluster
from cli.main import posting_engine
from engine.config import split_address
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_file import PORT_OFFSET_MAX, find_free_ports, load_folder_config


def start(folder: Path, port: int) -> EngineStopped:
    arguments = ["chaos", "--start", folder, "--port", port, "--faults", "kill", "--history", folder.parent / "history"]
    return CliRunner().invoke(posting_engine, list(map(str, arguments))).exception


def test_sandbox_takes_the_chosen_port_and_the_next_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox_cluster, "UpProcess", Mock(side_effect=EngineStopped(ExitCode.FAILED, "not started")))
    port, folder = find_free_ports(50)[0], tmp_path / "sandbox"
    assert str(start(folder, port)) == "not started"
    config = load_folder_config(folder)
    assert split_address(config.routers[0].grpc)[1] == port
    offsets = [split_address(replica.peer)[1] - port for group in config.groups for replica in group.replicas]
    assert all(0 < offset < 2 * PORT_OFFSET_MAX for offset in offsets)
    assert f"name a new folder for --port {port + 1}" in str(start(folder, port + 1))


def test_sandbox_is_not_created_on_a_port_in_use(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert start(tmp_path / "sandbox", listener.getsockname()[1]).code is ExitCode.ADDRESS_IN_USE
    assert not list(tmp_path.iterdir())
