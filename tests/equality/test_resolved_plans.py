"""Tests chains with resolved plans during crashes, races and upgrades (`engine.core.cross_group.resolved_plan`)."""

import asyncio
from typing import Any

import grpc
import pytest

from engine.core.cross_group.states import Step
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEventFilter
from router.posting.pipeline import ABORT_DELAY_S_MIN
from tests.equality.cluster import OTHER_ROUTER
from tests.equality.play import id_of
from tests.simulation.groups.wire import failed
from tests.support.router.split_cluster import NO_ANSWER, Call, SplitCluster, run_scenario

pytestmark = pytest.mark.usefixtures("stopped_scan_clock")

HOMES = {"bank": 0, "buyer": 0, "near": 0, "far": 1, "third": 2}
HISTORY = """
account bank
account buyer limit=debits
account near limit=debits
account far limit=debits
account third
post bank buyer 20 id=in
reserve buyer near 9 id=h1 timeout=5
reserve buyer far 11 id=h2
"""
CAPTURE = "commit buyer near all id=c1 of=h1 + commit buyer far 6 id=c2 of=h2"


@pytest.mark.long
@pytest.mark.parametrize("split", ["", "split buyer\nsplit far"])
@pytest.mark.parametrize("step", [Step.RESERVE, Step.DECIDE, Step.COMMIT])
def test_a_retry_through_another_router_finishes_the_chain_of_a_killed_router(step: Step, split: str) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        cluster.crash_router_before(lambda call: call.has_step(step, "c1"))
        first_attempt = asyncio.create_task(cluster.send(CAPTURE))
        await asyncio.sleep(0.5)
        response = await cluster.send_with_retries(CAPTURE, OTHER_ROUTER)
        await first_attempt
        return [response, await cluster.send("read buyer", OTHER_ROUTER)]

    assert run_scenario(HOMES, HISTORY + split, scenario) == ["POSTED, POSTED", "posted 15/20, available 5"]


@pytest.mark.long
def test_a_release_waits_for_the_chain_that_has_locked_its_reservation() -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        releases = []

        async def release() -> None:
            releases.append(asyncio.create_task(cluster.send("release buyer near 0 id=r of=h1", OTHER_ROUTER)))
            await asyncio.sleep(0.5)

        cluster.before(lambda call: call.has_step(Step.DECIDE, "c1"), release)
        return [await cluster.send(CAPTURE), await releases[0]]

    assert run_scenario(HOMES, HISTORY, scenario) == ["POSTED, POSTED", "RESERVATION_ALREADY_COMMITTED"]


@pytest.mark.long
def test_linked_capture_is_replanned_after_a_concurrent_partial_capture_of_its_reservation() -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        cluster.before(
            lambda call: call.has_step(Step.RESERVE, "c1"),
            lambda: cluster.send("commit buyer far 2 id=part of=h2 flags=KEEP_REST", OTHER_ROUTER),
        )
        lines = ("commit buyer far all id=c1 of=h2 + post far third 3 id=c2", "read far")
        return [await cluster.send(line) for line in lines]

    assert run_scenario(HOMES, HISTORY, scenario) == ["POSTED, POSTED", "posted 3/11, available 8"]


@pytest.mark.long
@pytest.mark.parametrize("step", [Step.RESERVE, Step.DECIDE])
@pytest.mark.parametrize("second_leg", ["post far buyer 1 id=c2", "post buyer third 4 id=c2"], ids=["refund", "spend"])
def test_concurrent_partial_capture_does_not_abort_a_chain_capturing_the_same_reservation(
    step: Step, second_leg: str
) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        rivals = []

        async def commit_a_part() -> None:
            line = "commit buyer far 2 id=part of=h2 flags=KEEP_REST"
            rivals.append(asyncio.create_task(cluster.send(line, OTHER_ROUTER)))
            await asyncio.sleep(0.2)

        cluster.before(lambda call: call.has_step(step, "c1"), commit_a_part)
        return [await cluster.send(f"commit buyer far 5 id=c1 of=h2 + {second_leg}"), await rivals[0]]

    response, rival_response = run_scenario(HOMES, HISTORY, scenario)
    has_locked = step is Step.DECIDE and "third" in second_leg
    assert (response, rival_response) == ("POSTED, POSTED", "RESERVATION_ALREADY_COMMITTED" if has_locked else "POSTED")


@pytest.mark.long
@pytest.mark.parametrize(("has_fault", "state"), [(False, "committed"), (True, "open")])
def test_lookup_waits_for_the_chain_that_has_locked_its_reservation(has_fault: bool, state: str, monkeypatch) -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        cluster.crash_router_before(lambda call: call.has_step(Step.COMMIT, "c1"))
        first_attempt = asyncio.create_task(cluster.send(CAPTURE))
        await asyncio.sleep(0.2)
        responses = [await cluster.send(line, OTHER_ROUTER) for line in ("read far", "transfer h1")]
        await first_attempt
        return responses

    if has_fault:
        monkeypatch.setattr("engine.service.reading.transfers._find_locks", lambda *_: {})
    assert run_scenario(HOMES, HISTORY, scenario) == ["posted 0/6, available 6", f"POSTED, moved 9, {state}"]


def test_chain_with_several_coordinators_is_replanned_after_a_concurrent_partial_capture() -> None:
    async def scenario(cluster: SplitCluster) -> list[str]:
        cluster.before(
            lambda call: call.has_step(Step.RESERVE, "c1"),
            lambda: cluster.send("commit buyer near 2 id=part of=h1 flags=KEEP_REST", OTHER_ROUTER),
        )
        return [await cluster.send(CAPTURE), await cluster.send("read near")]

    responses = run_scenario(HOMES, HISTORY, scenario)
    assert responses == ["POSTED, POSTED", "posted 0/9, available 9"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("legs", "lost_group"),
    [("post far third 7 id=c2", 1), ("post far third 7 id=c2 + commit buyer far 6 id=c3 of=h2", 2)],
    ids=["one-original", "originals-in-two-groups"],
)
def test_withdrawn_chain_is_refused_as_on_one_group_after_its_reservation_was_captured(
    legs: str, lost_group: int
) -> None:
    """The retry plans the chain with other amounts, which once gave it another coordinator and CHAIN_ABORTED."""
    chain = f"commit buyer near all id=c1 of=h3 + {legs}"

    async def scenario(cluster: SplitCluster) -> list[str]:
        await abandon_during_outage(cluster, chain, lost_group)
        capture = await cluster.send("commit buyer near all id=other of=h3", OTHER_ROUTER)
        return [
            capture,
            (await cluster.send_with_retries(chain, OTHER_ROUTER)).removesuffix(", CHAIN_FAILED" * chain.count("+")),
        ]

    history = HISTORY.replace("id=h1 timeout=5", "id=h3")
    assert run_scenario(HOMES, history, scenario) == ["POSTED", "RESERVATION_ALREADY_COMMITTED"]


@pytest.mark.long
def test_chain_frees_its_money_during_a_long_outage_of_a_participant_and_posts_on_a_retry() -> None:
    chain = "post bank near 3 id=c1 + post bank far 2 id=c2 + post far third 2 id=c3"

    async def scenario(cluster: SplitCluster) -> list[str]:
        await abandon_during_outage(cluster, chain, 1)
        return [await cluster.send_with_retries(chain, OTHER_ROUTER), await cluster.send("read third", OTHER_ROUTER)]

    assert run_scenario(HOMES, HISTORY, scenario) == ["POSTED, POSTED, POSTED", "posted 0/2"]


async def abandon_during_outage(cluster: SplitCluster, chain: str, lost_group: int) -> None:
    """Have group 0 prepare a chain whose steps do not reach a participant, until its recovery worker has given up."""
    wire, nodes = cluster.simulated.wire, cluster.simulated.nodes
    deliver = wire.call

    async def lose_steps(caller: str, address: str, method: str, request: bytes, *more: Any) -> bytes:
        call = Call(caller, address, method, request)
        if address == nodes[lost_group].address and call.has_step(Step.RESERVE, "c1"):
            await asyncio.sleep(more[0])
            raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")
        return await deliver(caller, address, method, request, *more)

    wire.call = lose_steps
    assert NO_ANSWER in await cluster.send(chain)
    assert nodes[0].replica.machine.ledger_state.open_transaction_count == 1
    await asyncio.sleep(ABORT_DELAY_S_MIN + 10)
    assert nodes[0].replica.machine.ledger_state.open_transaction_count == 0
    wire.call = deliver


@pytest.mark.long
def test_chain_can_capture_and_reverse_transfers_coordinated_by_otherwise_uninvolved_groups() -> None:
    history = f"""{HISTORY}
    post bank near 4 id=fee1 + post bank far 1 id=pay1
    reserve bank near 3 id=fee2 + post bank far 1 id=pay2
    post bank near 5 id=fee3 + post bank third 1 id=pay3
    """
    chain = "reverse bank near all id=r1 of=fee1 + commit bank near 2 id=r2 of=fee2 + reverse bank near 5 id=r3 of=fee3"

    async def scenario(cluster: SplitCluster) -> list[str]:
        lines = (chain, "reverse bank near 1 id=x1 of=fee1", "release bank near 0 id=x2 of=fee2", "wait 6", "read near")
        return [await cluster.send(line) for line in lines]

    assert run_scenario(HOMES, history, scenario) == [
        "POSTED, POSTED, POSTED",
        "AMOUNT_EXCEEDS_ORIGINAL",
        "RESERVATION_ALREADY_COMMITTED",
        "",
        "posted 9/11, available 2",
    ]


def test_linked_capture_or_release_is_published_once_by_the_group_of_its_reservation() -> None:
    chain = "release buyer near 0 id=c1 of=h1 + commit buyer far 6 id=c2 of=h2 + post buyer third 1 id=c3"

    async def scenario(cluster: SplitCluster) -> list[list[bytes]]:
        assert await cluster.send(chain) == "POSTED, POSTED, POSTED"
        ids_by_group = []
        for node in cluster.simulated.nodes:
            assert node.replica is not None
            reader = EventReader(
                node.group, JournalEventFilter(kinds=frozenset(Kind) - {Kind.CREATE_ACCOUNT, Kind.SETTINGS})
            )
            events = reader.read(node.replica.machine.store.journal, JournalEventCursor(0))
            ids_by_group.append([event.id for event in unpack(events.packed)])
        return ids_by_group

    names_by_group = [["in", "h1", "c1"], ["h2", "c2", "c3"], []]
    assert run_scenario(HOMES, HISTORY, scenario) == [list(map(id_of, names)) for names in names_by_group]


@pytest.mark.long
def test_deadlock_on_transfer_locks_is_resolved_on_groups_that_own_none_of_the_accounts() -> None:
    history = f"""{HISTORY}
    post bank near 4 id=p1 + post bank far 1 id=x1
    post bank near 4 id=p2 + post bank third 1 id=x2
    post bank near 4 id=p3 + post bank fourth 1 id=x3
    """.replace("account third", "account third\naccount fourth")
    first, second = (
        " + ".join(f"reverse bank near 1 id={name}{number} of=p{number}" for number in (1, 2, 3)) for name in "ab"
    )

    async def scenario(cluster: SplitCluster) -> tuple[list[str], float]:
        for name, group in (("a1", 1), ("b1", 2)):  # Each chain gets one of the two locks.
            address = cluster.simulated.nodes[group].address
            cluster.before(
                lambda call, name=name, address=address: call.address == address and call.has_step(Step.RESERVE, name),
                lambda: asyncio.sleep(0.5),
            )
        start_s = cluster.simulated.loop.time()
        responses = await asyncio.gather(
            cluster.send_with_retries(first), cluster.send_with_retries(second, OTHER_ROUTER)
        )
        return sorted(responses), cluster.simulated.loop.time() - start_s

    responses, virtual_duration_s = run_scenario(HOMES | {"fourth": 3}, history, scenario)
    assert responses == ["POSTED, POSTED, POSTED"] * 2
    assert virtual_duration_s < ABORT_DELAY_S_MIN


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("split", ["", "split buyer\nsplit far"])
@pytest.mark.parametrize(
    "legs",
    [
        "release buyer near 0 id=c1 of=h1 + post bank far 1 id=c2 + commit buyer far all id=c3 of=never",
        f"{CAPTURE} + release buyer far 0 id=c3 of=never",
        "commit buyer near 9 id=c1 of=h1 + commit buyer far 6 id=c2 of=h2 + reverse buyer far 1 id=c3 of=never",
    ],
    ids=["missing-leg-takes-all", "earlier-leg-takes-all", "several-coordinators"],
)
def test_chain_reports_a_missing_referenced_transfer_on_the_leg_that_refers_to_it(legs: str, split: str) -> None:
    chain = f"{legs} + post bank third 1 id=c4"

    async def scenario(cluster: SplitCluster) -> list[str]:
        responses = [await cluster.send(chain), await cluster.send(chain, OTHER_ROUTER)]
        return [*responses, await cluster.send(CAPTURE.replace("id=c", "id=d"))]

    refusal = "CHAIN_FAILED, CHAIN_FAILED, FOLLOWED_MISSING, CHAIN_FAILED"
    first, retry, capture = run_scenario(HOMES, HISTORY + split, scenario)
    assert (first, retry.replace(" replayed", ""), capture) == (refusal, refusal, "POSTED, POSTED")


@pytest.mark.parametrize("retries_first", [False, True])
def test_chain_has_one_outcome_if_its_missing_reservation_arrives_just_before_the_refusal(retries_first: bool) -> None:
    chain = "release buyer near 0 id=c1 of=h1 + commit bank far all id=c2 of=late"

    async def scenario(cluster: SplitCluster) -> list[str]:
        async def reserve() -> None:
            await cluster.send("reserve bank far 3 id=late", OTHER_ROUTER)
            if retries_first:
                await cluster.send(chain, OTHER_ROUTER)

        cluster.before(lambda call: call.has_step(Step.ABORT, "c1"), reserve)
        return [await cluster.send(chain), await cluster.send(chain, OTHER_ROUTER)]

    responses = {response.replace(" replayed", "") for response in run_scenario(HOMES, HISTORY, scenario)}
    assert responses == {"POSTED, POSTED" if retries_first else "CHAIN_FAILED, FOLLOWED_MISSING"}
