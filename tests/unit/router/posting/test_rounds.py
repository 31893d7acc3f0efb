"""Tests that small calls share their requests for local transfers, and that no call affects another."""

import asyncio
import random

import numpy as np
import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.core.formats.records import Flag, Words, as_words
from engine.core.outcomes import Outcome, ResultFlag
from engine.messages.responses import BatchResponse, empty_results, serialize_post_response
from engine.peer.v1.peer_service_pb2 import PART_KIND_TRANSFERS
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Logged,
    Reason,
    invalid,
    outcome_unknown,
    overloaded,
    stale_placement,
    with_item_index,
)
from router.posting import pipeline
from router.posting.batch import Posting
from router.posting.network import LocalPostResponse
from router.posting.pipeline import FEW_TRANSACTIONS_MAX
from router.posting.state import PostingState
from tests.support.core.protocol_rows import row
from tests.support.router.fake_network import Weather
from tests.support.router.fake_router import FUNDS, NAMES, STORM, as_request_rows, run, world
from tests.support.router.single_pass import SinglePass, list_stale
from tests.support.seeds import seeds

ACCOUNTS = NAMES[3]
SIZE = FEW_TRANSACTIONS_MAX + 1
CALL_ROWS_MAX = 20
ALL_POSTED = [Outcome.POSTED] * SIZE
INSTANT = Weather(late_s_max=0)


def ids_of(transfers: Words) -> list[str]:
    return [transfer[:2].tobytes().rstrip(b"\0").decode() for transfer in transfers]


def outcomes(posted: Posting) -> list[int]:
    return [int(outcome) for outcome in posted.results["outcome"]]


def within(group: int, prefix: str, count: int = SIZE) -> list[bytes]:
    """Return transfers between two unlimited accounts of one group."""
    return [row(f"{prefix}{index}", debit=ACCOUNTS[group][2], credit=ACCOUNTS[group][3]) for index in range(count)]


class Router:
    """A router in front of three fake groups, which records its requests for local transfers."""

    def __init__(self, weather: Weather = INSTANT, seed: int = 1) -> None:
        self.fake = world(3, weather, seed)
        self.network = self.fake.router()._replace(post_local=self._send_alone, live_rows_max=CALL_ROWS_MAX)
        self.state, self.fake.intercept = PostingState(), self._serve_merged
        self.merged: list[tuple[int, list[str]]] = []
        """The group and the transfer ids of each merged request."""
        self.bulk: list[tuple[int, int]] = []
        """The group and the size of each merged request that was marked as bulk."""
        self.alone: list[list[str]] = []
        """The transfer ids of each request that a call sent for itself."""
        self.in_doubt: set[str] = set()
        """The transfers that a merged request leaves without an outcome, and for which any other request waits."""
        self.item_faults: list[Fault] = []
        self.merged_fault: Fault | None = None
        self.alone_fault: Fault | None = None

    def post(self, rows: list[bytes]) -> asyncio.Task[Posting]:
        dispatcher = SinglePass(
            as_request_rows(b"".join(rows)),
            self.network,
            StepRequestOptions((), 1),
            asyncio.get_running_loop().time() + 30,
            self.state,
        )
        return asyncio.create_task(dispatcher.run())

    def _serve_merged(self, group, part):
        if part.fields.kind != PART_KIND_TRANSFERS:
            return None
        transfers = as_words(part.rows)
        self.merged.append((group, ids_of(transfers)))
        self.bulk += [(group, len(transfers))] * part.fields.is_bulk
        if self.merged_fault is not None:
            return self.merged_fault
        results = empty_results(len(transfers))
        is_in_doubt = np.array([name in self.in_doubt for name in ids_of(transfers)])
        results["flags"][is_in_doubt] = ResultFlag.IN_DOUBT
        results[~is_in_doubt] = self.fake._posted(group, transfers[~is_in_doubt])
        return serialize_post_response(BatchResponse(results, self.item_faults, [(group, 7)]), is_packed=True)

    async def _send_alone(self, group: int, transfers: Words, deadline_s: float, *_: object) -> LocalPostResponse:
        self.alone.append(ids_of(transfers))
        if self.alone_fault is not None:
            raise CallFailed(self.alone_fault)
        while self.in_doubt.intersection(ids_of(transfers)):
            await asyncio.sleep(0.1)
        return await self.fake.post_local(group, transfers, deadline_s)


def test_router_coalesces_concurrent_calls_into_one_request_per_group_preserving_transfer_order() -> None:
    async def work() -> None:
        router, payer, payee = Router(), *ACCOUNTS[0][:2]
        spend_all, spend_more = (row(name, debit=payer, credit=payee, amount=FUNDS) for name in ("all", "more"))
        crossing = [row(name, debit=ACCOUNTS[1][2], credit=ACCOUNTS[0][2]) for name in ("x", "y")]
        first, second = await asyncio.gather(
            router.post([spend_all, *within(1, "a"), crossing[0], spend_more]),
            router.post([crossing[1], *within(1, "b"), *within(0, "c", 1)]),
        )
        assert outcomes(first) == [Outcome.POSTED, *ALL_POSTED, Outcome.POSTED, Outcome.INSUFFICIENT_FUNDS]
        assert outcomes(second) == [Outcome.POSTED, *ALL_POSTED, Outcome.POSTED]
        in_group_1 = [f"{prefix}{index}" for prefix in "ab" for index in range(SIZE)]
        assert sorted(router.merged) == [(0, ["all", "more", "c0"]), (1, in_group_1)] and not router.alone
        assert first.log_indexes == second.log_indexes == {0: 7, 1: 7}
        assert asyncio.get_running_loop().time() == 0, "an idle router waits for no timer"

    run(work())


@pytest.mark.parametrize(
    "rows",
    [
        within(0, "a", FEW_TRANSACTIONS_MAX),
        [
            row("b", debit=ACCOUNTS[0][2], credit=ACCOUNTS[0][3], flags=Flag.LINKED),
            *within(0, "a", FEW_TRANSACTIONS_MAX),
        ],
    ],
    ids=["few", "chain"],
)
def test_router_forwards_a_small_call_without_coalescing_if_its_only_group_is_idle(rows: list[bytes]) -> None:
    async def work() -> None:
        router = Router()
        assert outcomes(await router.post(rows)) == [Outcome.POSTED] * len(rows)
        assert len(router.alone) == 1 and not router.merged

    run(work())


def test_in_doubt_transfers_of_a_coalesced_request_are_resent_in_order_and_delay_only_their_call() -> None:
    async def work() -> None:
        router = Router()
        router.in_doubt = {"a2", "a5"}
        waiting, other = router.post(within(0, "a")), router.post(within(0, "b"))
        assert outcomes(await other) == ALL_POSTED
        await asyncio.sleep(5)
        assert router.alone == [["a2", "a5"]] and not waiting.done()
        router.in_doubt.clear()
        posted = await waiting
        assert outcomes(posted) == ALL_POSTED and not posted.results["flags"].any()

    run(work())


def test_a_slow_group_delays_only_the_calls_that_touch_it() -> None:
    async def work() -> None:
        router, clock = Router(), asyncio.get_running_loop().time
        router.fake.down.add(2)
        slow_calls = []
        for number in range(4):
            slow_calls.append(router.post([*within(0, f"a{number}-"), *within(2, f"b{number}-")]))
            await asyncio.sleep(1)
        slow_calls.append(router.post([*within(0, "c"), *within(2, "d")]))
        started_s = clock()
        assert outcomes(await router.post(within(0, "e"))) == ALL_POSTED and clock() == started_s
        router.fake.down.clear()
        assert all(outcomes(posted) == 2 * ALL_POSTED for posted in await asyncio.gather(*slow_calls))

    run(work())


def test_router_resends_each_call_separately_after_their_coalesced_request_is_rejected() -> None:
    async def work() -> None:
        router = Router()
        router.merged_fault = invalid(Reason.BATCH_TOO_LARGE, "the request is too large")
        calls = await asyncio.gather(router.post(within(0, "a")), router.post(within(0, "b")))
        assert [outcomes(posted) for posted in calls] == [ALL_POSTED] * 2
        assert [names[0] for names in router.alone] == ["a0", "b0"]
        router.merged_fault = router.alone_fault = stale_placement("the accounts have moved")
        assert list_stale(await router.post(within(0, "c"))) == list(range(SIZE))

    run(work())


@pytest.mark.parametrize("loss", ["none", "request", "item"])
def test_router_reports_an_unknown_outcome_if_a_coalesced_request_may_have_been_applied(loss: str) -> None:
    async def work() -> None:
        router, unknown = Router(), outcome_unknown("no response")
        router.in_doubt, router.alone_fault = {"a3"}, overloaded("the queue is full")
        router.merged_fault = unknown if loss == "request" else None
        router.item_faults = [with_item_index(unknown, SIZE + 3)] if loss == "item" else []
        _, posted = await asyncio.gather(router.post(within(0, "b")), router.post(within(0, "a")))
        assert posted.faults[3].logged is (Logged.NO if loss == "none" else Logged.UNKNOWN)
        assert posted.results[3] == empty_results(1)[0]
        assert len(posted.faults) == (SIZE if loss == "request" else 1)

    run(work())


@pytest.mark.parametrize("is_sent", [False, True])
def test_cancelled_call_is_not_sent_or_retried_and_does_not_affect_calls_coalesced_with_it(is_sent: bool) -> None:
    async def work() -> None:
        router = Router()
        router.in_doubt, router.fake.delays_s[0] = {"gone0"}, 1
        gone, staying = router.post(within(0, "gone")), router.post(within(0, "staying"))
        await asyncio.sleep(0.5 if is_sent else 0)
        gone.cancel()
        assert outcomes(await staying) == ALL_POSTED
        assert ("gone1" in router.merged[0][1]) == is_sent and not router.alone

    run(work())


@pytest.mark.long
@pytest.mark.parametrize("response_delay_s", [0.03, 0.002])
def test_router_divides_concurrent_callers_between_two_requests(
    response_delay_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        router, rng, callers = Router(), random.Random(1), 12
        router.fake.delays_s[0] = response_delay_s

        async def call_repeatedly(caller: int) -> None:
            for _ in range(12):
                await asyncio.sleep(rng.uniform(0, 0.65 * response_delay_s))
                assert outcomes(await router.post(within(0, f"{caller}-"))) == ALL_POSTED

        await asyncio.gather(*map(call_repeatedly, range(callers)))
        calls_per_request = [len(names) // SIZE for _, names in router.merged]
        assert callers / 3 <= np.median(calls_per_request[len(calls_per_request) // 3 :]) <= callers / 2

    run(work())


def test_router_coalesces_bulk_calls_up_to_a_size_limit_and_separately_from_small_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        router = Router()
        bulk_calls = [[*within(0, f"{prefix}-", 30), *within(1, f"{prefix}+", 10)] for prefix in "abcde"]
        calls = [*bulk_calls, [*within(0, "s-"), *within(1, "s+")]]
        for rows, posted in zip(calls, await asyncio.gather(*map(router.post, calls)), strict=True):
            assert outcomes(posted) == [Outcome.POSTED] * len(rows)
        assert sorted(router.bulk) == [(0, 30), (0, 60), (0, 60), (1, 50)]
        assert len(router.merged) == len(router.bulk) + 2 and not router.alone

    monkeypatch.setattr(pipeline, "SMALL_CALL_ROWS_MAX", 2 * SIZE)
    monkeypatch.setattr("router.posting.rounds.TABLE_ROWS_MAX", 89)
    monkeypatch.setattr("engine.commit_driver.sender.PART_SIZE_MAX", 89)
    run(work())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", seeds(3, 30, first=1))
def test_coalesced_calls_get_final_outcomes_despite_message_loss_and_cancellations(seed: int) -> None:
    async def work() -> None:
        router, rng = Router(STORM, seed), random.Random(seed)
        limited = [name for names in ACCOUNTS for name in names[:2]]
        pairs = [rng.sample(limited[:2] if rng.random() < 0.5 else limited, 2) for _ in range(80)]
        rows = [
            row(f"t{index}", debit=debit, credit=credit, amount=rng.randrange(1, FUNDS // 2))
            for index, (debit, credit) in enumerate(pairs)
        ]
        calls = list[tuple[list[int], asyncio.Task[Posting]]]()
        for _ in range(12):
            indexes = rng.sample(range(len(rows)), rng.randrange(SIZE, 2 * SIZE))
            calls.append((indexes, router.post([rows[index] for index in indexes])))
            await asyncio.sleep(rng.uniform(0, 0.005))
        for _, call in rng.sample(calls, 3):
            call.cancel()
            await asyncio.sleep(rng.uniform(0, 0.1))
        await asyncio.wait([call for _, call in calls])
        final = outcomes(await router.post(rows))
        await router.network.lanes.background.drain()
        await router.fake.settle()
        assert router.merged and all(final)
        for indexes, call in calls:
            assert call.cancelled() or outcomes(call.result()) == [final[index] for index in indexes]
        assert not router.fake.groups.open_states() and not router.fake.groups.unbalanced()

    run(work())
