"""Tests that a leader proves the refusal of a waiting payment only if the account really has too little."""

import asyncio

import pytest

from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.cross_group.step_responses import IN_DOUBT, blank_step_responses
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.core.split.marks import build_mark, encode_marks
from tests.equality.play import id_of
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"pool": 0, "near": 0, "far": 1}
HISTORY = """
account pool limit=debits
account near
account far
post near pool 5 id=in
"""
INCOMING = "post far pool 3 id=open + post near far 1 id=second"
OUTGOING = "post pool far 3 id=open"


async def is_refusal_proven(cluster: SplitCluster, amount: int, marks: bytes = b"", wait_s: float = 0.1) -> bool:
    """Return whether group 0 proves that a payment from the pool, which waits there, has insufficient funds."""
    node = cluster.simulated.nodes[0]
    payment = Event(id=id_of("waiting"), kind=Kind.POST, debit=id_of("pool"), credit=id_of("far"), amount=amount)
    transaction = build_transaction(pack(payment), TransactionPlan((LegGroups(0, 1),), 1))
    record, responses = build_steps([StepCommand(Step.RESERVE, 0, transaction)]), blank_step_responses(1)
    responses.entries["flags"], responses.entries["reason"] = IN_DOUBT, Outcome.INSUFFICIENT_FUNDS

    async def request_twice() -> bool:
        assert node.replica is not None
        prover = node.replica.refusal_prover
        prover.keep_marks(record, responses, marks)
        assert prover.request_proof(record, 0, responses.entries[0]) is None
        await asyncio.sleep(wait_s)
        return prover.request_proof(record, 0, responses.entries[0]) is not None

    assert node.process is not None
    is_proven: bool = await node.process.spawn(request_twice())
    return is_proven


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("request_line", "held_step", "amount", "expected"),
    [
        (INCOMING, Step.DECIDE, 6, True),
        (INCOMING, Step.COMMIT, 6, False),
        (OUTGOING, Step.DECIDE, 5, False),
        (OUTGOING, Step.DECIDE, 6, True),
    ],
    ids=["an undecided credit", "a decided credit", "an undecided debit", "more than the balance"],
)
def test_insufficient_funds_proof_counts_only_decided_cross_group_transactions(
    request_line: str, held_step: Step, amount: int, expected: bool
) -> None:
    async def scenario(cluster: SplitCluster) -> list[bool]:
        results = []

        async def prove() -> None:
            results.append(await is_refusal_proven(cluster, amount))

        cluster.before(lambda call: call.has_step(held_step, "open"), prove)
        await cluster.send_with_retries(request_line)
        return results

    assert run_scenario(HOMES, HISTORY, scenario) == [expected]


@pytest.mark.long
def test_insufficient_funds_cannot_be_proven_while_a_pending_credits_coordinator_is_down() -> None:
    async def scenario(cluster: SplitCluster) -> bool:
        coordinator = cluster.simulated.nodes[1]
        coordinator.crash()
        await cluster.send(INCOMING)
        is_proven = await is_refusal_proven(cluster, 6, wait_s=20)  # The query has timed out by then.
        await coordinator.start()
        await cluster.send_with_retries(INCOMING)
        return is_proven

    assert not run_scenario(HOMES, HISTORY, scenario)


@pytest.mark.long
def test_insufficient_funds_cannot_be_proven_while_an_expired_reservation_awaits_release() -> None:
    async def scenario(cluster: SplitCluster) -> bool:
        assert await cluster.send("reserve pool far 3 id=held timeout=1") == "POSTED"
        cluster.simulated.nodes[1].crash()
        await asyncio.sleep(2)
        is_proven = await is_refusal_proven(cluster, 5)
        await cluster.simulated.nodes[1].start()
        return is_proven

    assert not run_scenario(HOMES, HISTORY, scenario)


def test_insufficient_funds_proof_for_a_split_account_needs_a_snapshot_of_all_its_groups() -> None:
    async def scenario(cluster: SplitCluster) -> list[bool]:
        assert await cluster.send_with_retries("post far pool 2 id=elsewhere") == "POSTED"
        buckets = [report.bucket for report in (await cluster.read_buckets("pool")).values()]
        assert all(bucket.head.credits_posted for bucket in buckets)
        marks = encode_marks([build_mark(id_of("pool"), 0, buckets, buckets, is_exclusive=False)])
        return [await is_refusal_proven(cluster, *case) for case in ((9, b""), (7, marks), (8, marks))]

    assert run_scenario(HOMES, f"{HISTORY}split pool", scenario) == [False, False, True]
