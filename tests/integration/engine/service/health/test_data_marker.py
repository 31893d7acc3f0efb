"""Tests that a group's only replica does not start as an empty ledger after it has lost its whole volume."""

import shutil

import pytest
from msgspec.structs import replace

from engine.exit_codes import EngineStopped, ExitCode
from engine.service.health import disk_monitor
from engine.service.health.data_marker import (
    format_recovery_advice,
    prepare_folder,
    require_data_present,
    write_data_markers,
)
from engine.service.replica_identity import ReplicaIdentity
from tests.support.clusters.running_node import cluster, identity, running_node, write_cluster
from tests.support.processes.cluster import run


@pytest.fixture
def place(tmp_path):
    config = cluster(tmp_path / "volume")
    return ReplicaIdentity(config, 0, config.groups[0].replicas[0], config_path=write_cluster(config, tmp_path))


async def test_volume_that_is_lost_right_after_the_first_write_is_missed_without_the_begun_key(
    place, tmp_path, monkeypatch
):
    monkeypatch.setattr(disk_monitor.DataFolderMonitor, "start", lambda _: None)  # Its next poll would be too late.
    async with running_node(place.config, config_path=place.config_path) as node:
        await node.make_accounts(identity(1))
    shutil.rmtree(tmp_path / "volume")
    with pytest.raises(EngineStopped, match=r"remove \S+/cluster.yml.group-0.begun$") as refused:
        async with running_node(place.config, config_path=place.config_path):
            pass
    assert refused.value.code is ExitCode.DATA_MISSING


def test_marker_stops_a_renamed_replica_in_another_folder_but_not_a_new_cluster(place, tmp_path):
    write_data_markers(place)
    with pytest.raises(EngineStopped, match="replica b of group 0 is missing"):
        require_data_present(place._replace(replica=replace(place.replica, id="b", folder=str(tmp_path / "other"))))
    require_data_present(place._replace(config=replace(place.config, cluster_id="f" * 32)))


@pytest.mark.parametrize("group", [0, 1])
def test_replica_that_cannot_keep_a_marker_starts_only_in_a_prepared_folder(place, tmp_path, group):
    (source,) = place.config.groups
    config = replace(place.config, groups=(source, replace(source, group=1, splits=0)))
    place = place._replace(config=config, group=group, config_path=tmp_path / "unwritable" / "cluster.yml")
    for _ in range(2):
        with pytest.raises(EngineStopped, match=f"--group {group} --replica a --prepare") as refused:
            require_data_present(place)
        assert refused.value.code is ExitCode.DATA_MISSING
        prepare_folder(place)
        require_data_present(place)
        write_data_markers(place)
        with pytest.raises(EngineStopped, match="already prepared"):
            prepare_folder(place)
        shutil.rmtree(tmp_path / "volume")


async def test_replica_serves_in_the_folder_that_the_command_has_prepared(place):
    assert run("node", "--config", str(place.config_path), "--replica", "a", "--prepare").returncode == 0
    async with running_node(place.config, config_path=place.config_path.parent / "unwritable/cluster.yml") as node:
        assert len(await node.make_accounts(identity(1))) == 1


@pytest.mark.parametrize("check", [require_data_present, prepare_folder])
def test_begun_key_forbids_an_empty_start(place, check):
    with pytest.raises(EngineStopped, match="remove the key `begun`"):
        check(place._replace(config=replace(place.config, begun=True)))


def test_marker_still_stops_its_replica_after_cluster_yml_lists_peers(place):
    write_data_markers(place)
    peers = [replace(place.replica, id=name, folder=place.replica.folder + name) for name in "bc"]
    group = replace(place.config.groups[0], replicas=(place.replica, *peers))
    place = place._replace(config=replace(place.config, groups=(group,)))
    require_data_present(place._replace(replica=peers[0]))
    with pytest.raises(EngineStopped, match="replica a of group 0 is missing"):
        require_data_present(place)


@pytest.mark.parametrize(("peer_names", "advice"), [("b", "restore that backup"), ("bc", "posting-engine replace")])
def test_lost_replica_recommends_replace_only_if_its_peers_form_a_majority(place, peer_names, advice):
    peers = [replace(place.replica, id=name, folder=place.replica.folder + name) for name in peer_names]
    group = replace(place.config.groups[0], replicas=(place.replica, *peers))
    assert advice in format_recovery_advice(place._replace(config=replace(place.config, groups=(group,))))
