"""Tests how the router merges the replicas' status responses and reports missing replicas."""

import asyncio
from types import SimpleNamespace

import pytest

from engine.config import LimitsConfig
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.read_batches.internal_reads import InternalContext
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    ReplicaDescription,
    ReplicaRole,
    TransferLeadershipRequest,
)
from postingengine.v1.types_pb2 import Ledger
from router.admin.administration import AdminHandlers
from router.admin.merge_responses import ReplicaStatus, merge_descriptions
from router.admin.replicas import ReplicaReport, ReplicaStatusCache
from tests.simulation.virtual_loop import virtually

LEADER, FOLLOWER = ReplicaRole.REPLICA_ROLE_LEADER, ReplicaRole.REPLICA_ROLE_FOLLOWER


def said(group: int, *replicas: ReplicaDescription, **fields: object) -> DescribeClusterResponse:
    """What a replica of one of two groups says: of the other group it knows the slots alone."""
    own = GroupDescription(group=group, replicas=replicas, **fields)  # type: ignore[arg-type]
    groups = sorted([own, GroupDescription(group=1 - group)], key=lambda one: one.group)
    return DescribeClusterResponse(placement_epoch=1, groups=groups)


def replica(name: str, **fields: object) -> ReplicaDescription:
    return ReplicaDescription(replica=name, address=f"{name}:1", metrics_address=f"{name}:2", **fields)  # type: ignore[arg-type]


def joined(*answers: ReplicaStatus, at_s: float = 0.0) -> DescribeClusterResponse:
    async def join() -> DescribeClusterResponse:
        await asyncio.sleep(at_s)
        return merge_descriptions(answers)

    return virtually(join())


def test_unresponsive_replica_is_identified_from_its_peer_reports() -> None:
    other = said(0, replica("z", role=LEADER))
    peers = said(1, replica("a", term=3, role=LEADER), replica("b", term=3))
    described = joined(ReplicaStatus(0, "z:1", other), ReplicaStatus(1, "a:1", peers), ReplicaStatus(1, "b:1", None))
    replicas = described.groups[1].replicas
    assert [(one.replica, one.metrics_address, one.term) for one in replicas] == [("a", "a:2", 3), ("b", "b:2", 0)]
    assert "b:1 gave no answer" in replicas[1].fault.message
    assert not replicas[1].HasField("last")
    assert not described.unreachable, "a leader answers for either group"


def test_partitioned_replica_lag_is_measured_from_the_leader_commit_index() -> None:
    leader = said(0, replica("a", role=LEADER, version="1", commit_index=90, applied_index=90))
    cut_off = said(0, replica("b", role=FOLLOWER, version="1", commit_index=30, applied_index=30))
    described = joined(ReplicaStatus(0, "a:1", leader), ReplicaStatus(0, "b:1", cut_off))
    assert [one.lag_records for one in described.groups[0].replicas] == [0, 60]


def test_unresponsive_replica_unknown_to_its_peers_is_not_named_as_a_member() -> None:
    own = ReplicaReport(0.0, said(0, replica("a"), replica("d")))
    described = joined(ReplicaStatus(0, "a:1", said(0, replica("a", role=LEADER))), ReplicaStatus(0, "d:1", None, own))
    assert [one.replica for one in described.groups[0].replicas] == ["a", ""]


@pytest.mark.parametrize(
    ("voters", "records", "why"),
    [
        (
            "ab",
            (None, 9, 9),
            "2 of the voters a, b must be running with their data, and a is unresponsive; "
            "start the replicas that are down",
        ),
        ("ab", (0, 9, 9), "and a has no data; because too many are lost, `restore` a backup"),
        ("abc", (0, 9, None), "c is unresponsive, a has no data; start the replicas that are down"),
        ("abc", (0, 9, 9), "no leader yet"),
        ("abc", (0, 0, 0), "no leader yet"),
        ("bc", (None, 9, 9), "no leader yet"),
    ],
)
def test_no_leader_diagnosis_counts_only_running_voters_that_still_have_their_data(
    voters: str, records: tuple[int | None], why: str
) -> None:
    answers = [
        ReplicaStatus(
            0, f"{name}:1", None if last is None else said(0, replica(name, voters=voters, last_log_index=last))
        )
        for name, last in zip("abc", records, strict=True)
    ]
    assert why in joined(*answers).unreachable[0].fault.message


def test_unresponsive_group_is_reported_with_its_last_metrics_and_their_age() -> None:
    other = said(0, replica("z", role=LEADER), accounts=5)
    before = said(1, replica("a", role=LEADER, applied_index=15), accounts=3, open_reservations=2)
    heard = ReplicaReport(2.0, before)
    described = joined(ReplicaStatus(0, "z:1", other), ReplicaStatus(1, "a:1", None, heard), at_s=14.0)
    (missing,) = described.unreachable
    assert (missing.group, missing.last_heard_ms, missing.last_applied_index) == (1, 12_000, 15)
    assert (missing.last_accounts, missing.last_open_reservations) == (3, 2)
    assert "group 1 does not answer: its replica at a:1 is unresponsive" in missing.fault.message
    (silent,) = described.groups[1].replicas
    assert (silent.role, silent.applied_index) == (ReplicaRole.REPLICA_ROLE_UNSPECIFIED, 0), "not as if it were so now"
    assert (silent.last.role, silent.last.applied_index, silent.last_heard_ms) == (LEADER, 15, 12_000)


def test_cluster_status_reports_a_missing_ledger_unless_the_group_is_starting_or_still_copying() -> None:
    euro, dollar = Ledger(ledger=1, code="EUR", scale=2), Ledger(ledger=2, code="USD", scale=2)
    whole, young = said(0, replica("z", role=LEADER)), said(1, replica("a", role=LEADER))
    whole.ledgers.extend((euro, dollar))
    assert not joined(ReplicaStatus(0, "z:1", whole), ReplicaStatus(1, "a:1", young)).differences, "it is only starting"
    young.ledgers.append(euro)
    (lacking,) = joined(ReplicaStatus(0, "z:1", whole), ReplicaStatus(1, "a:1", young)).differences
    assert lacking.startswith("group 1 is missing ledger 2 (USD)")
    young.groups[1].replicas[0].copying = "copies group 0"
    assert not joined(ReplicaStatus(0, "z:1", whole), ReplicaStatus(1, "a:1", young)).differences, (
        "it comes with the copy"
    )


def test_group_that_never_responded_has_no_last_response_time() -> None:
    described = joined(ReplicaStatus(0, "z:1", said(0, replica("z", role=LEADER))), ReplicaStatus(1, "a:1", None))
    (missing,) = described.unreachable
    assert not missing.HasField("last_heard_ms")


@pytest.mark.parametrize(
    ("alive", "why"),
    [
        (1, "only 1 of its 3 replicas can be reached, and 2 are needed; start the replicas that are down at b:1, c:1"),
        (2, "no leader yet"),
    ],
)
def test_leaderless_group_reports_metrics_from_its_most_advanced_replica(alive: int, why: str) -> None:
    def own(name: str, applied: int) -> ReplicaStatus:
        words = said(0, replica(name, role=FOLLOWER, applied_index=applied), accounts=applied)
        return ReplicaStatus(0, f"{name}:1", words, ReplicaReport(0.0, words))

    dead = [ReplicaStatus(0, f"{name}:1", None) for name in "bc"[alive - 1 :]]
    described = joined(own("a", 7), *[own("b", 9)][: alive - 1], *dead)
    (missing,) = described.unreachable
    assert why in missing.fault.message
    assert described.groups[0].accounts == (7, 9)[alive - 1]


async def test_request_for_an_unknown_group_is_an_invalid_argument() -> None:
    placement = SimpleNamespace(groups=[0, 1])
    directory = SimpleNamespace(
        clients={0: None, 1: None}, placement=placement, replicas=ReplicaStatusCache(), source_group=None, config=None
    )
    asked = TransferLeadershipRequest(group=7).SerializeToString()
    with pytest.raises(CallFailed, match="no group 7: the cluster's groups are 0, 1") as caught:
        await AdminHandlers(directory, LimitsConfig()).handlers()["TransferLeadership"](asked, InternalContext(0.0))  # type: ignore[arg-type]
    told = caught.value.fault
    assert (told.code, told.reason, told.field) == (faults.INVALID_ARGUMENT, Reason.GROUP_UNKNOWN, "group")
