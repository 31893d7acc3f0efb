"""Tests that commands name unavailable groups instead of printing zeros for their data."""

import json

import pytest
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from engine.exit_codes import ExitCode
from postingengine.v1 import admin_service_pb2 as messages
from postingengine.v1.transfer_pb2 import ChainState, TransferKind
from postingengine.v1.types_pb2 import Int128, ReadPoint, Uint128
from tests.support.cli.scripted_admin import described, leader, run

SILENCE = Status(code=14, message="group 1 does not answer")
NEVER_HEARD = messages.UnreachableGroup(group=1, fault=SILENCE)
HEARD = messages.UnreachableGroup(
    group=1, fault=SILENCE, last_heard_ms=12_345, last_accounts=3, last_open_reservations=2, last_applied_index=15
)
SILENT = messages.GroupDescription(
    group=1, replicas=[messages.ReplicaDescription(replica="a", address="h1:1", fault=SILENCE)]
)
AUDIT = messages.GroupAudit(
    read_at=ReadPoint(group=0),
    balanced=True,
    transit_balances=[messages.TransitBalance(peer_group=1, ledger=1, balance=Int128(low=30))],
)


def answers(missing: messages.UnreachableGroup) -> dict[str, Message]:
    """Group 0 answers, group 1 does not."""
    return {
        "DescribeCluster": described(leader(0, accounts=5), SILENT, missing=(missing,)),
        "Audit": messages.AuditResponse(
            groups=[AUDIT, messages.GroupAudit(read_at=ReadPoint(group=1), fault=SILENCE)], unreachable=[missing]
        ),
        "ReportHeat": messages.ReportHeatResponse(
            groups=[messages.GroupHeat(group=0, replica="a"), messages.GroupHeat(group=1, fault=SILENCE)],
            unreachable=[missing],
        ),
        "ListOpen": messages.ListOpenResponse(unreachable=[missing]),
    }


@pytest.mark.parametrize("command", ["describe", "open", "hot", "audit", "reconcile"])
def test_commands_name_the_unavailable_group_and_exit_incomplete(command: str) -> None:
    for missing, last in (
        (HEARD, " (last response 12 s ago: log index 15, accounts 3, open reservations 2)"),
        (NEVER_HEARD, ""),
    ):
        printed, code = run(command, answers(missing))
        assert code == ExitCode.INCOMPLETE
        assert f"missing: group 1 does not answer{last}" in printed.splitlines()
        assert "group 1: " not in printed, "no figures that nobody told"


@pytest.mark.parametrize("command", ["describe", "open", "hot", "audit", "reconcile"])
def test_json_output_names_the_unavailable_group_and_its_last_status(command: str) -> None:
    printed, code = run(command, answers(HEARD), "--json")
    found = json.loads(printed)
    if command in ("describe", "reconcile"):
        (told,) = found["missing"]
    elif command == "open":
        told = found[-1]["missing"]
    else:
        (told,) = (one for one in found if one["group"] == 1)
    assert (code, told["group"]) == (ExitCode.INCOMPLETE, 1)
    assert "group 1 does not answer" in told["fault"]
    assert told["last"] == {"heard_ms_ago": 12_345, "accounts": 3, "open_reservations": 2, "applied_index": 15}


def test_describe_shows_no_metrics_for_an_unreachable_replica() -> None:
    printed, _ = run("describe", answers(HEARD))
    (row,) = (line.split() for line in printed.splitlines() if line.startswith("1 "))
    assert row == ["1", "a", "h1:1", "unreachable"]
    group = json.loads(run("describe", answers(HEARD), "--json")[0])["groups"][1]
    (replica,) = group["replicas"]
    assert (group["accounts"], replica["lag_records"], replica["term"]) == (None, None, None)


def test_describe_does_not_show_a_starting_replica_as_a_follower() -> None:
    starting = messages.ReplicaDescription(replica="a", address="h1:1", version="1", applied_index=15)
    group = messages.GroupDescription(group=1, replicas=[starting], accounts=3)
    printed, _ = run("describe", {"DescribeCluster": described(leader(0), group, missing=(HEARD,))})
    (row,) = (line.split() for line in printed.splitlines() if line.startswith("1 "))
    assert row == ["1", "a", "h1:1", "starting", "15"]
    assert "group 1: 3 accounts, 0 open reservations" in printed
    assert "include the engine's own, which `audit` omits" in printed, "or the two counts seem to differ"


def test_describe_omits_follower_lag_if_the_group_has_no_leader() -> None:
    follower = messages.ReplicaDescription(
        replica="b", address="h1:1", version="1", role=messages.REPLICA_ROLE_FOLLOWER, term=3, commit_index=7
    )
    group = messages.GroupDescription(group=1, replicas=[follower])
    led, _ = run("describe", {"DescribeCluster": described(leader(0), group)})
    alone, _ = run("describe", {"DescribeCluster": described(leader(0), group, missing=(HEARD,))})
    count = [sum(line.split().count("0") for line in text.splitlines() if line[:1] == "1") for text in (led, alone)]
    assert count[0] == count[1] + 1


def test_describe_on_a_node_shows_its_peers_but_not_other_groups() -> None:
    """A node knows of other groups by their slots, of its peers by its log."""
    peer = messages.ReplicaDescription(replica="b", address="h0:2", role=messages.REPLICA_ROLE_FOLLOWER)
    own = leader(0, accounts=5)
    own.replicas.append(peer)
    printed, code = run("describe", {"DescribeCluster": described(own, messages.GroupDescription(group=1))})
    assert code == ExitCode.OK
    assert ["0", "b", "h0:2"] in [line.split() for line in printed.splitlines()]
    assert not [line for line in printed.splitlines() if line.startswith("group 1: ")]
    assert "cannot read group 1: connect to a router" in printed


def test_reconcile_on_a_node_reports_other_groups_as_not_compared() -> None:
    asked = {"DescribeCluster": described(leader(0), messages.GroupDescription(group=1))}
    asked |= {"Audit": messages.AuditResponse(groups=[AUDIT]), "ListOpen": messages.ListOpenResponse()}
    printed, code = run("reconcile", asked)
    assert code == ExitCode.INCOMPLETE
    assert "0 unexplained differences; 1 pairs could not be compared" in printed


def reservation(group: int, remaining: int) -> messages.OpenReservation:
    return messages.OpenReservation(
        id=b"r" * 16,
        debit_account=b"d" * 16,
        credit_account=b"c" * 16,
        ledger=1,
        amount=Uint128(low=3000),
        remaining=Uint128(low=remaining),
        group=group,
        decider=1,
        code=7,
        reference=b"\x01" * 16,
    )


def test_open_command_lists_a_cross_group_reservation_once_with_committed_and_remaining_amounts() -> None:
    """Group 1 ends it, and has committed a part that group 0 has yet to hear of."""
    page = messages.ListOpenResponse(reservations=[reservation(0, 3000), reservation(1, 1800)])
    asked = {"DescribeCluster": described(leader(0)), "ListOpen": page}
    printed, code = run("open", asked)
    (row,) = printed.splitlines()[1:]
    assert (code, row.split()[4:10]) == (ExitCode.OK, ["30.00", "12.00", "18.00", "0,", "1", "0"])
    assert row.split()[-2:] == ["7", "01010101-0101-0101-0101-010101010101"]
    (entry,) = json.loads(run("open", asked, "--json")[0])
    assert (entry["committed"], entry["remaining"], entry["group"], entry["groups"]) == (1200, 1800, 1, [0, 1])


@pytest.mark.parametrize(
    ("state", "said", "known"),
    [
        (ChainState.CHAIN_STATE_UNSPECIFIED, "not known", None),
        (ChainState.CHAIN_STATE_OPEN, "none yet", "OPEN"),
        (ChainState.CHAIN_STATE_POSTED, "posted", "POSTED"),
    ],
)
def test_open_command_shows_an_in_flight_cross_group_transfer_with_its_amount_and_commit_decision(
    state: ChainState.ValueType, said: str, known: str | None
) -> None:
    everything = Uint128(low=(1 << 64) - 1, high=(1 << 64) - 1)
    legs = [
        messages.OpenLeg(
            id=name * 16,
            kind=TransferKind.TRANSFER_KIND_COMMIT,
            debit_account=b"d" * 16,
            credit_account=b"c" * 16,
            ledger=1,
            amount=amount,
            credit_group=1,
        )
        for name, amount in ((b"1", Uint128(low=500)), (b"2", everything))
    ]
    chain = messages.OpenChain(id=b"1" * 16, decider=1, groups=[0, 1], waits_for=[1], state=state, legs=legs)
    other = messages.OpenChain(id=b"1" * 16, decider=1, groups=[0, 1], group=1, legs=legs)
    asked = {"DescribeCluster": described(leader(0)), "ListOpen": messages.ListOpenResponse(chains=[other, chain])}
    first, second = run("open", asked)[0].splitlines()[1:]
    assert "EUR" in first
    assert "5.00" in first
    assert said in first
    assert "all left" in second
    (entry,) = json.loads(run("open", asked, "--json")[0])
    assert (entry["decision"], entry["open_in"], entry["waits_for"]) == (known, [0, 1], [1])
