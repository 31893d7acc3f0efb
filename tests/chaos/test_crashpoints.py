"""Tests that cross-group transactions stay atomic when a node or router is killed at each failpoint in turn.

The load spans three groups and includes posts, chains, reversals, and reservations that are committed, released or
expire. A few failpoints run by default. Set CRASHPOINTS to a comma-separated list for others. Set CRASHPOINTS=all or
run `make crashpoints` for all of them.

That load mostly crashes a process at an ordinary step. The failpoints that runs and settlements pass are therefore
tested a second time, with a load that needs no ordinary steps until the process has crashed. Further loads
consist of reservations or of payments with a fee, which routers post as arrays of steps, or of whole payments
from several sources with their commits and refunds.
"""

import asyncio
import os
import time
from pathlib import Path
from typing import Final

import pytest

from tests.chaos.mixed_cluster import MixedCluster
from tests.chaos.payment_caller import PaymentCaller
from tests.chaos.runs import BATCH_TRANSFERS, BatchCaller, PurchaseCaller, ReservationCaller, count_run_transfers
from tests.chaos.waits import ENDED_S_MAX, at_rest, until_fallen
from tests.support.processes.cluster import Cluster
from tests.support.processes.mixed_caller import MixedCaller

pytestmark = pytest.mark.long

GROUPS: Final = 3
REPLICAS: Final = int(os.environ.get("CRASHPOINTS_REPLICAS", "1"))
CLUSTER: Final = {"groups": GROUPS, "replicas": REPLICAS, "routers": 2}
SEED: Final = int(os.environ.get("SEED", "1"))
SLOW_S: Final = 2.0
"""Whatever takes longer to end is listed in the report."""
FEW: Final = (
    "node-after-decide-logged",
    "node-before-commit-logged",
    "router-after-decide-sent",
    "router-before-reply",
)
ALL: Final = (
    *(
        f"node-{side}-{step}-logged"
        for step in ("reserve", "decide", "commit", "release", "abort", "hold", "expire")
        for side in ("before", "after")
    ),
    "router-before-reserve-sent",
    "router-before-decide-sent",
    "router-after-decide-sent",
    "router-before-commit-sent",
    "router-after-commit-sent",
    "router-before-reply",
    "router-after-reply",
    "courier-before-sent",
    "courier-after-sent",
)
RUN_POINTS: Final = (
    *(f"node-{side}-{step}-logged" for step in ("reserve", "decide", "commit") for side in ("before", "after")),
    *(point for point in ALL if point.startswith("router")),
)
"""The failpoints that runs and settlements pass. A settlement counts as a COMMIT step."""
STEP_ARRAY_POINTS: Final = (*RUN_POINTS, "node-before-hold-logged", "node-after-hold-logged")
PURCHASE_POINTS: Final = ("router-before-commit-sent", "node-after-reserve-logged")
"""The failpoints at which arrays of chains are tested by default."""
PAYMENT_POINTS: Final = ("node-after-decide-logged", "router-before-commit-sent")
"""The failpoints at which whole payments are tested by default."""


def chosen() -> tuple[str, ...]:
    asked = os.environ.get("CRASHPOINTS", "")
    return ALL if asked == "all" else tuple(asked.split(",")) if asked else FEW


async def test_cross_group_transactions_stay_atomic_after_a_crash_at_each_failpoint(cluster: Cluster) -> None:
    caller = MixedCaller([cluster.address_of(name) for name in cluster.routers], seed=SEED)
    await caller.open_accounts()
    for number, point in enumerate(chosen()):
        await crash_at(cluster, caller, point, number)
    assert caller.books.were_unknown > 0, "no call was ever unanswered: the kills hit idle processes"
    assert await caller.check_answers(caller.books.told) == []
    assert cluster.stop(*cluster.routers, *cluster.nodes) == [0] * (2 + GROUPS * REPLICAS), cluster.outputs()
    assert cluster.verify(cluster.nodes) == []


async def test_cross_group_batches_stay_consistent_after_a_crash_at_each_failpoint(
    cluster: Cluster, tmp_path: Path
) -> None:
    points = [point for point in chosen() if point in RUN_POINTS]
    if not points:
        pytest.skip("runs pass none of the failpoints in CRASHPOINTS")
    caller = await prepare_run_caller(cluster)
    for number, point in enumerate(points):
        await crash_at(cluster, caller, point, number, BATCH_TRANSFERS)
    assert caller.books.were_unknown > 0, "no call was ever unanswered: the kills hit idle processes"
    assert await caller.check_answers(caller.books.told) == []
    counts = count_run_transfers(cluster, tmp_path / "archive")
    print(f"transfers in runs: {dict(counts)}")
    assert min(counts["decided"], counts["settled"], counts["skipped"], counts["combined"]) > 0
    assert counts["reserved"] > counts["settled"], "no crash left a transfer of a run to be finished by ordinary steps"
    assert cluster.stop(*cluster.routers, *cluster.nodes) == [0] * (2 + GROUPS * REPLICAS), cluster.outputs()
    assert cluster.verify(cluster.nodes) == []


async def test_bulk_reservations_and_their_commits_stay_atomic_after_a_crash(cluster: Cluster) -> None:
    caller = ReservationCaller([cluster.address_of(name) for name in cluster.routers], seed=SEED)
    await caller.open_accounts()
    points = STEP_ARRAY_POINTS if os.environ.get("CRASHPOINTS") == "all" else ("node-before-hold-logged",)
    for number, point in enumerate(points):
        await crash_at(cluster, caller, point, number, BATCH_TRANSFERS)
    assert caller.books.were_unknown > 0, "no call was ever unanswered: the kills hit idle processes"


async def test_arrays_of_payments_with_a_fee_stay_atomic_after_a_crash(cluster: Cluster) -> None:
    caller = await prepare_run_caller(cluster, PurchaseCaller)
    points = [point for point in chosen() if point in RUN_POINTS] if os.environ.get("CRASHPOINTS") else PURCHASE_POINTS
    for number, point in enumerate(points):
        await crash_at(cluster, caller, point, number, BATCH_TRANSFERS)
    assert caller.books.were_unknown > 0, "no call was ever unanswered: the kills hit idle processes"
    assert {ask.took_effect for ask in caller.books.told} == {True, False}, "no chain had to leave its array"
    assert cluster.stop(*cluster.routers, *cluster.nodes) == [0] * (2 + GROUPS * REPLICAS), cluster.outputs()
    assert cluster.verify(cluster.nodes) == []


async def test_whole_payments_with_their_commits_and_refunds_stay_atomic_after_a_crash(cluster: Cluster) -> None:
    caller = PaymentCaller([cluster.address_of(name) for name in cluster.routers], seed=SEED)
    await caller.open_accounts()
    points = [point for point in chosen() if point in STEP_ARRAY_POINTS]
    for number, point in enumerate(points if os.environ.get("CRASHPOINTS") else PAYMENT_POINTS):
        # The first requests of a restarted process then include commits and refunds.
        await caller.prepare_changes()
        await crash_at(cluster, caller, point, number)
        assert await caller.check_payments() == []
    assert cluster.stop(*cluster.routers, *cluster.nodes) == [0] * (2 + GROUPS * REPLICAS), cluster.outputs()
    assert cluster.verify(cluster.nodes) == []
    print(f"payments: {len(caller.books.told)} answered, retried after a crash: {sorted(caller.retried_actions)}")
    assert caller.retried_actions >= {"pay", "commit", "refund"} or not points


@pytest.mark.full_run
async def test_crash_test_detects_a_commit_decision_acknowledged_before_it_is_logged(cluster: MixedCluster) -> None:
    caller = await prepare_run_caller(cluster)
    point = "node-before-decide-logged"

    async def crash_repeatedly() -> None:
        for _ in range(3):  # A restarted group may get only ordinary steps before it crashes, which hides the bug.
            cluster.plant("decide-run-logged-late", *armed_for(cluster, point, 0))
            await crash_at(cluster, caller, point, 0, BATCH_TRANSFERS)

    with pytest.raises(AssertionError, match=r"account \w+ has -?\d+, not"):
        await crash_repeatedly()


async def prepare_run_caller(cluster: Cluster, kind: type[BatchCaller] = BatchCaller) -> BatchCaller:
    """Return a caller that sends only posts, after it has made all groups create their transit accounts."""
    caller = kind([cluster.address_of(name) for name in cluster.routers], seed=SEED)
    caller.plain_share = 1.0
    await caller.open_accounts()
    await caller.post_batches(5)
    return caller


async def crash_at(cluster: Cluster, caller: MixedCaller, point: str, number: int, batch: int = 6) -> None:
    """Arm one process, or for a recovery worker all nodes, and let the load bring it to its failpoint; then heal and
    check."""
    armed = armed_for(cluster, point, number)
    passes = 3 if point.startswith("node") else 1
    cluster.kill(*armed)
    cluster.start(*armed, environment={"POSTING_ENGINE_FAILPOINT": f"{point}:{passes}"})
    if isinstance(caller, BatchCaller):  # Retries of calls to a starting process would use ordinary steps.
        for name in armed:
            cluster.until_serving(name)
    stopped, before = asyncio.Event(), len(caller.books.told)
    load = asyncio.create_task(caller.ask_until(stopped, batch=batch))
    try:
        fallen = await until_fallen(cluster, caller, load, point)
        await asyncio.sleep(0.3)  # some load while it is away
    finally:
        stopped.set()
        await load
    if isinstance(cluster, MixedCluster):  # A planted bug ends with the crash, so that recovery runs correct code.
        cluster.programs.clear()
    still_armed = [name for name in armed if name in cluster.running]
    cluster.kill(*still_armed)
    cluster.start(*fallen, *still_armed)
    await healed(cluster, caller, point)
    await caller.settle()
    await at_rest(caller)
    wrong = await caller.check_balances() + await caller.check_audits(GROUPS)
    wrong = wrong or await caller.check_answers(caller.books.told[before:])
    assert wrong == [], f"{point}\n{cluster.outputs()}"


def armed_for(cluster: Cluster, point: str, number: int) -> list[str]:
    if point.startswith("router"):
        return [cluster.routers[number % 2]]
    return cluster.replicas_of(number % GROUPS)


async def healed(cluster: Cluster, caller: MixedCaller, point: str) -> None:
    """Every group answers again; from then on every chain must end, without a router's help, within `ENDED_S_MAX`."""
    chains, _ = await caller.open_now()
    healed_s = time.monotonic()
    print(f"{point}: {len(chains)} chains open when healed")
    while True:
        still, _ = await caller.open_now()
        if not still:
            took_s = time.monotonic() - healed_s
            print(
                f"{point}: nothing open {took_s:.2f} s after healing", *(chains if took_s > SLOW_S else ()), sep="\n  "
            )
            return
        chains, late_s = still, time.monotonic() - healed_s
        listed = "\n  ".join(still)
        assert late_s < ENDED_S_MAX, f"{point}: open after {late_s:.1f} s:\n  {listed}\n{cluster.outputs()}"
        await asyncio.sleep(0.05)
