"""Tests the format pin of `upgrade --reversible`. `tests/chaos/test_previous_release.py` tests a real rollback."""

import json
import re
from types import SimpleNamespace

import pytest

from cli.cluster.upgrade import check_upgrade
from engine.access.authorization import ROLE_REQUIREMENTS
from engine.core.format_pin import PIN_PREFIX
from engine.core.roles import Role
from engine.exit_codes import EngineStopped
from engine.upgrade_gate.levels import FORMAT_LEVEL, PREVIOUS_LEVEL
from operations.common.reversible_upgrade import choose_pin_level, describe_pin, list_finalizable_pins, pin_formats
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, GroupDescription
from postingengine.v1.event_pb2 import KeepPlaceRequest
from tests.support.clusters.running_cluster import running, two_groups

OLD, NEW, DOWN = (
    {"version": "1", "format_level": PREVIOUS_LEVEL},
    {"version": "2", "format_level": FORMAT_LEVEL},
    {"fault": {"code": 14}},
)


@pytest.mark.long
async def test_reversible_upgrade_keeps_its_pin_across_restarts_until_finalized(tmp_path, monkeypatch):
    async def read_pins():
        return [
            group["pinned_format_level"] for group in json.loads(await cluster.command("describe", "--json"))["groups"]
        ]

    config = two_groups(tmp_path)
    async with running(config) as cluster:
        with monkeypatch.context() as previous_release:
            previous_release.setattr("engine.service.api.admin.FORMAT_LEVEL", PREVIOUS_LEVEL)
            await cluster.command("upgrade", "--reversible", "--no-restart", "--check")
            assert await read_pins() == [None, None]
            await cluster.command("upgrade", "--reversible", "--no-restart")
    async with running(config) as cluster:
        await cluster.command("upgrade", "--reversible", "--no-restart")
        await cluster.command("upgrade", "--finalize", "--check")
        assert await read_pins() == [PREVIOUS_LEVEL, PREVIOUS_LEVEL]
        assert "a reversible upgrade is open" in await cluster.command("describe")
        assert "The upgrade is final" in await cluster.command("upgrade", "--finalize")
        assert "nothing to finalize" in await cluster.command("upgrade", "--finalize")
        assert await read_pins() == [None, None]


def describe(*groups, pinned=(), level=PREVIOUS_LEVEL):
    """Describe groups with the given lists of replicas, of which those numbered in `pinned` are pinned at `level`."""
    pin = {"subscription": f"{PIN_PREFIX}{level}"}
    return DescribeClusterResponse(
        groups=[
            GroupDescription(
                group=number, leader="a", slots=[{}], replicas=replicas, subscriptions=[pin] * (number in pinned)
            )
            for number, replicas in enumerate(groups)
        ]
    )


def serve(description, *, has_old_api=False):
    """Return a stand-in for `Server` whose cluster never changes."""
    admin = SimpleNamespace(DescribeCluster=description)
    return SimpleNamespace(
        address="router",
        admin=admin,
        posting=SimpleNamespace(KeepPlace=None),
        call=lambda response, _: response,
        is_missing_symbol=lambda _: has_old_api,
    )


def test_upgrade_can_be_made_reversible_only_while_every_group_still_writes_old_formats():
    assert choose_pin_level(serve(describe([NEW, OLD], [OLD]))) == PREVIOUS_LEVEL
    assert choose_pin_level(serve(describe([NEW], [OLD], pinned=[0]))) == PREVIOUS_LEVEL
    with pytest.raises(EngineStopped, match="group 0 is already upgraded"):
        choose_pin_level(serve(describe([NEW], [OLD])))
    with pytest.raises(EngineStopped, match="the server at router is too old"):
        choose_pin_level(serve(describe([OLD]), has_old_api=True))
    with pytest.raises(EngineStopped, match="cannot describe every group"):
        choose_pin_level(serve(describe([OLD], [DOWN])))


@pytest.mark.parametrize(
    ("description", "problem"),
    [
        (describe([OLD], [OLD, {"version": "0.2.0", "format_level": 9}]), "of group 1 (version 0.2.0) is too old"),
        (describe([{"version": "0.1.0"}]), "(version 0.1.0) is too old"),
        (describe([OLD], [OLD], pinned=[1], level=9), "keeps the cluster at format level 9"),
    ],
)
def test_cluster_before_the_previous_release_is_refused_with_both_ways_out(description, problem):
    (refusal,) = check_upgrade(description, "2").refused
    assert all(text in refusal for text in (problem, "0.5.0 first", "or stop all"))
    with pytest.raises(EngineStopped, match=re.escape(refusal)):
        choose_pin_level(serve(description))


def test_reversible_upgrade_stops_if_a_group_does_not_confirm_keeping_the_old_formats():
    description = describe([OLD], [OLD], pinned=[0])
    assert "group 1 is not pinned" in describe_pin(description)
    with pytest.raises(EngineStopped, match="group 1 has not confirmed that it will keep the old data formats"):
        pin_formats(serve(description), PREVIOUS_LEVEL)


@pytest.mark.parametrize(("replica", "problem"), [(OLD, "runs version 1"), (DOWN, "does not respond")])
def test_upgrade_is_not_finalized_while_a_replica_is_outdated_or_unresponsive(replica, problem):
    with pytest.raises(EngineStopped, match=problem):
        list_finalizable_pins(serve(describe([NEW, NEW, replica], pinned=[0])), "2")


def test_rollback_is_allowed_only_if_the_newer_release_kept_the_old_data_formats():
    later = {"version": "2", "format_level": FORMAT_LEVEL + 1}
    assert "may be unable to read that replica's data" in check_upgrade(describe([later]), "2").refused[0]
    assert not check_upgrade(describe([later], pinned=[0]), "1").refused


@pytest.mark.parametrize(("name", "role"), [("relay", Role.READ), (f"{PIN_PREFIX}7", Role.OPERATE)])
def test_only_operators_may_change_the_pinned_data_format_version(name, role):
    requirement = ROLE_REQUIREMENTS["/postingengine.v1.PostingService/KeepPlace"]
    assert requirement.for_request(KeepPlaceRequest(subscription=name).SerializeToString()).accepted_roles == (role,)
