"""Tests how the replica commands report and refuse changes to a group's voters and leader."""

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.exit_codes import ExitCode
from engine.replication.interface import HealthSeverity, LogStatus, ReplicaHealth, ReplicaStatus, Role
from engine.service.api.admin import explain_leadership_refusal
from postingengine.v1.admin_service_pb2 import ChangeReplicasResponse, ReplicaDescription, ReplicaRole
from tests.support.cli.scripted_admin import described, leader, run, serving

DEADLINE = ("--deadline", "0.5")
LED = {"DescribeCluster": described(leader(0))}


def test_completed_voter_change_prints_the_voters_and_succeeds() -> None:
    done = ChangeReplicasResponse(replicas=["a", "b", "c"])
    assert run("replicas", {**LED, "ChangeReplicas": done}, "a", "b", "c") == (
        "group 0 is decided by a, b, c\n",
        ExitCode.OK,
    )


def test_stalled_voter_change_prints_the_current_voters_and_fails() -> None:
    stuck = ChangeReplicasResponse(replicas=["a"], waits_for="b to catch up: it has record 3 of 9")
    assert run("replicas", {**LED, "ChangeReplicas": stuck}, "a", "b", *DEADLINE) == (
        "group 0 is decided by a\n",
        ExitCode.REFUSED,
    )


def test_unacknowledged_voter_change_is_not_reported_as_complete() -> None:
    stuck = ChangeReplicasResponse(replicas=["a", "b"], waits_for="a majority to acknowledge the set of voters")
    assert run("replicas", {**LED, "ChangeReplicas": stuck}, "b", "a", *DEADLINE) == ("", ExitCode.REFUSED)


def test_voter_change_prints_its_wait_reason_once() -> None:
    stuck = ChangeReplicasResponse(replicas=["a"], waits_for="b to be started")
    with serving({**LED, "ChangeReplicas": stuck}) as address:
        done = CliRunner().invoke(posting_engine, ["replicas", "a", "b", "--server", address, *DEADLINE])
    assert done.stderr.count("Group 0 waits for b to be started.") == 1


@pytest.mark.parametrize(
    ("named", "grades", "why"),
    [
        ("b", {}, ""),
        ("d", {}, "make it a voter with `posting-engine replicas a b c d --group 0`"),
        ("b", {"b": HealthSeverity.FULL}, "replica b of group 0 cannot become the leader: FULL"),
        ("b", {"b": HealthSeverity.CLOCK_WRONG, "a": HealthSeverity.FULL}, "CLOCK_WRONG"),
        ("b", {"b": HealthSeverity.CLOCK_WRONG, "a": HealthSeverity.FULL, "c": HealthSeverity.DAMAGED}, ""),
        ("b", dict.fromkeys("abc", HealthSeverity.FULL), ""),
        ("", {"b": HealthSeverity.FULL}, ""),
        (
            "",
            {"b": HealthSeverity.FULL, "c": HealthSeverity.DAMAGED},
            "replica c of group 0 cannot become the leader: DAMAGED",
        ),
    ],
)
def test_leadership_transfer_to_a_less_healthy_replica_is_refused(
    named: str, grades: dict[str, HealthSeverity], why: str
) -> None:
    troubles = {name: ReplicaHealth(grade, grade.name) for name, grade in grades.items()}
    peers = tuple(
        ReplicaStatus(one, Role.FOLLOWER, 9, 0.0, trouble=troubles.get(one, ReplicaHealth())) for one in "abcd"
    )
    said = explain_leadership_refusal(
        LogStatus("a", Role.LEADER, "a", 1, 1, 9, 9, 9, 9, 0, peers, ("a", "b", "c")), named, 0
    )
    assert said.endswith(why)
    assert bool(said) == bool(why)


def test_describe_warns_about_a_non_voting_replica() -> None:
    group = leader(0)
    group.replicas[0].voters.append("a")
    follower = ReplicaRole.REPLICA_ROLE_FOLLOWER
    group.replicas.append(ReplicaDescription(replica="b", address="h:2", role=follower, version="1", voters=["a"]))
    told, _ = run("describe", {"DescribeCluster": described(group)})
    notes = [line for line in told.splitlines() if line.startswith("note: replica")]
    assert notes == [
        "note: replica b of group 0 has no vote: make it a voter with `posting-engine replicas a b --group 0`"
    ]


def test_describe_suggests_one_command_to_promote_all_non_voters() -> None:
    group = leader(0)
    group.replicas[0].voters.append("a")
    group.replicas.extend(ReplicaDescription(replica=name, address=f"h{name}:2") for name in ("b", "c", ""))
    told, _ = run("describe", {"DescribeCluster": described(group)})
    notes = [line for line in told.splitlines() if "no vote" in line]
    assert [one.split("`")[1] for one in notes] == ["posting-engine replicas a b c --group 0"] * 2


def test_describe_warns_about_a_voter_missing_from_the_cluster_file() -> None:
    group = leader(0)
    group.replicas[0].voters.extend(["a", "b"])
    group.replicas.append(ReplicaDescription(address="h:2"))  # where a router still looks for it
    told, _ = run("describe", {"DescribeCluster": described(group)})
    (note,) = [line for line in told.splitlines() if line.startswith("note: replica")]
    assert "replica b of group 0 has a vote and is not in cluster.yml" in note
    assert "`posting-engine replicas a --group 0`" in note
