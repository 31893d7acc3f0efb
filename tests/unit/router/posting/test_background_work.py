"""Tests that callers who share a batch are not delayed for long by a group that only another caller needs."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import numpy as np
import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.commit_driver.transaction import RECALL_UNAVAILABLE
from engine.core.formats.records import as_words
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.routing.id_tables import RecentIds
from engine.messages.batch import Batch
from engine.rpc.faults import Logged, cold_history_unavailable
from router.posting import background_work as chains_unfinished
from router.posting.background_work import BackgroundWork, RunningPart
from router.posting.batch import Posting
from router.posting.classify import RowIndexes
from router.posting.network import GroupNetwork
from router.posting.state import PostingState
from tests.model.ledger import Account
from tests.simulation.virtual_loop import virtually
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in
from tests.support.router.single_pass import SinglePass

WITHIN_S = 30.0
NAMES = [names_in(group, 2, 3, "account") for group in (0, 1)]
(A1, A2, A3), (B1, B2, B3) = NAMES
CROSSING, INSIDE = row("crosses", debit=A1, credit=B1), row("stays", debit=A2, credit=A3)


class Shared:
    """Two groups, of which the second can be away, and a router's shared batches."""

    def __init__(self) -> None:
        accounts = {(group, name): Account(credits=1000) for group, names in enumerate(NAMES) for name in names}
        self.network = FakeNetwork(FakeGroups(2, accounts), 1, Weather())
        self.router: GroupNetwork = self.network.router()
        self.unfinished = BackgroundWork(self.network.down.__contains__)

    async def post(
        self,
        *rows: bytes,
        attempt: int = 1,
        recent: RecentIds | None = None,
        tell=None,
    ) -> Posting:
        until_s = asyncio.get_running_loop().time() + WITHIN_S
        words = as_words(bytearray(b"".join(rows)))
        run = SinglePass(
            words,
            self.router,
            StepRequestOptions((), 1, attempt),
            until_s,
            PostingState(recent, unfinished=self.unfinished),
        )
        return await run.run_shared(tell)

    async def until_told(self, *rows: bytes) -> Posting:
        """Ask again, as clients do."""
        for attempt in range(2, 1000):
            answers = await self.post(*rows, attempt=attempt)
            if not answers.faults:
                return answers
        raise AssertionError("it never ended")


def outcomes(answers: Posting) -> list[int]:
    return answers.results["outcome"].tolist()  # type: ignore[no-any-return]


def is_replayed(answers: Posting) -> list[bool]:
    return [bool(flags & ResultFlag.REPLAYED) for flags in answers.results["flags"].tolist()]


def run(work: Coroutine[Any, Any, None]) -> None:
    virtually(work, to_the_end=True)


def test_single_group_transfer_in_a_multi_caller_batch_is_not_delayed_by_another_groups_outage() -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        begun_s = asyncio.get_running_loop().time()
        answers = await shared.post(CROSSING, INSIDE)
        assert asyncio.get_running_loop().time() < begun_s + WITHIN_S / 10, "in virtual time"
        assert outcomes(answers) == [0, Outcome.POSTED]
        fault = answers.faults[0]
        assert "group 1 does not answer" in fault.message
        assert fault.retry_after_ms is not None and fault.logged is Logged.UNKNOWN

    run(work())


def test_single_group_results_are_returned_before_cross_group_results() -> None:
    async def work() -> None:
        shared, told = Shared(), []
        shared.network.delays_s = {0: 0.02, 1: 0.02}

        def tell(answers: Posting, rows: RowIndexes) -> None:
            first = answers.build_partial_response(rows)
            told.append((rows.tolist(), first.results["outcome"].tolist(), first.log_indexes))

        other = row("stays, too", debit=B2, credit=B3)
        answers = await shared.post(CROSSING, INSIDE, other, tell=tell)
        assert outcomes(answers) == [Outcome.POSTED] * 3
        ((rows, first, log_indexes),) = told
        assert (sorted(rows), first) == ([1, 2], [0, Outcome.POSTED, Outcome.POSTED])
        assert {group for group, _ in log_indexes} == {0, 1}, "whoever reads next sees it"
        await shared.post(row("alone", debit=A2, credit=A3), row("beside it", debit=A3, credit=A2), tell=tell)
        await shared.post(row("crosses, too", debit=A1, credit=B1), tell=tell)
        assert len(told) == 1, "nobody waits for more"

    run(work())


@pytest.mark.parametrize(("delay_s", "partial_responses"), [(0.0, 0), (0.07, 1)])
def test_batch_shared_by_many_callers_gets_early_partial_results_only_with_high_group_latency(
    delay_s: float, partial_responses: int
) -> None:
    async def work() -> None:
        shared, responses = Shared(), []
        shared.network.delays_s = {0: delay_s, 1: delay_s}
        shared.unfinished = BackgroundWork(lambda _: False, lambda _: delay_s > 0)
        local_rows = [row(f"local{number}", debit=A2, credit=A3) for number in range(5)]
        results = await shared.post(CROSSING, *local_rows, tell=lambda *response: responses.append(response))
        assert outcomes(results) == [Outcome.POSTED] * 6 and len(responses) == partial_responses

    run(work())


def test_failing_cross_group_transfer_delays_no_other_transfer_between_the_same_groups() -> None:
    async def work() -> None:
        shared, fault = Shared(), cold_history_unavailable("the bucket is unreachable")
        shared.network.intercept = lambda group, part: fault if group and b"stuck" in part.rows else None
        results = await shared.post(row("stuck", debit=A2, credit=B2), CROSSING)
        assert outcomes(results) == [0, Outcome.POSTED] and list(results.faults) == [0]
        assert asyncio.get_running_loop().time() < WITHIN_S / 10, "in virtual time"

    run(work())


def test_multi_caller_batch_returns_promptly_even_if_all_its_transfers_need_an_unavailable_group() -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        begun_s = asyncio.get_running_loop().time()
        assert list((await shared.post(CROSSING)).faults) == [0]
        assert asyncio.get_running_loop().time() < begun_s + WITHIN_S / 10, "in virtual time"

    run(work())


def test_shared_batch_waits_for_a_slow_but_responsive_group() -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        shared.unfinished = BackgroundWork(lambda _: False)
        asked = asyncio.create_task(shared.post(CROSSING))
        await asyncio.sleep(WITHIN_S / 2)
        assert not asked.done()
        shared.network.down.clear()
        assert outcomes(await asked) == [Outcome.POSTED]

    run(work())


def test_first_result_of_a_background_transfer_is_not_marked_as_replayed() -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        chain = linked(row("leg1", debit=A1, credit=B2), row("leg2", debit=A1, credit=B3))
        assert sorted((await shared.post(CROSSING, INSIDE, chain)).faults) == [0, 2, 3]
        assert sorted((await shared.post(CROSSING, chain, attempt=2)).faults) == [0, 1, 2]
        shared.network.down.clear()
        answers = await shared.until_told(CROSSING, chain)
        assert outcomes(answers) == [Outcome.POSTED] * 3
        assert is_replayed(answers) == [False] * 3
        assert is_replayed(await shared.post(CROSSING, chain, attempt=9)) == [True] * 3, "it was told"

    run(work())


@pytest.mark.parametrize("attempt", [1, 2])
def test_background_transfer_is_marked_as_replayed_after_its_result_was_returned_once(attempt: int) -> None:
    """Also where the router remembers how the first one ended, and whether or not other callers share a batch."""

    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        await shared.post(CROSSING, INSIDE)
        shared.network.down.clear()
        words, until_s = as_words(bytearray(CROSSING)), asyncio.get_running_loop().time() + WITHIN_S
        alone = SinglePass(
            words,
            shared.router,
            StepRequestOptions((), 1, attempt),
            until_s,
            PostingState(unfinished=shared.unfinished),
        )
        assert outcomes(await alone.run()) == [Outcome.POSTED]
        assert is_replayed(await shared.post(CROSSING, attempt=3)) == [True]

    run(work())


def test_reusing_an_in_flight_id_with_different_fields_is_a_conflict() -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        await shared.post(CROSSING, INSIDE)
        shared.network.down.clear()
        other = row("crosses", debit=A1, credit=B1, amount=31)
        assert outcomes(await shared.until_told(other)) == [Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT]

    run(work())


def test_router_discards_results_of_background_transfers_that_no_retry_collects() -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        await shared.post(CROSSING, INSIDE)
        await asyncio.sleep(WITHIN_S + 2 * chains_unfinished.RESULT_RETENTION_S)
        assert not shared.unfinished.rows

    run(work())


def test_batch_waits_for_a_down_group_if_the_routers_background_transfer_limit_is_reached(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        shared = Shared()
        shared.network.down.add(1)
        monkeypatch.setattr(chains_unfinished, "BACKGROUND_ROWS_MAX", 1)
        assert list((await shared.post(CROSSING, INSIDE)).faults) == [0]
        assert shared.unfinished.rows == 1
        begun_s = asyncio.get_running_loop().time()
        later = row("later", debit=A1, credit=B1)
        assert list((await shared.post(later, INSIDE)).faults) == [0]
        assert asyncio.get_running_loop().time() > begun_s + WITHIN_S / 2, "in virtual time"
        assert shared.unfinished.rows <= 1

    run(work())


def test_id_reuse_check_on_a_down_group_does_not_delay_other_transfers() -> None:
    async def work() -> None:
        shared = Shared()
        recent = RecentIds()
        shared.network.down.add(1)
        for id, others in (("twice", []), ("again", [INSIDE])):
            await shared.post(row(id, debit=B1, credit=B2), recent=recent)
            answers = await shared.post(row(id, debit=A1, credit=A2), *others, recent=recent)
            assert list(answers.faults) == [0] and outcomes(answers)[1:] == [Outcome.POSTED for _ in others]
            assert "group 1 does not answer" in answers.faults[0].message

    run(work())


def test_definite_failure_of_a_background_transfer_is_reported_as_unknown_to_a_later_retry() -> None:
    """It may have been posted since, through another router."""

    async def work() -> None:
        unfinished, words = BackgroundWork(lambda _: False), as_words(bytearray(CROSSING))
        ended, answers = (Posting(Batch(words, True, attempt, []), 0.0, (), []) for attempt in (1, 2))
        rows, task = np.array([0]), asyncio.create_task(asyncio.sleep(0))
        ended.fail(rows, RECALL_UNAVAILABLE)
        assert ended.faults[0].logged is Logged.NO
        unfinished.continue_in_background(ended, RunningPart(rows, {0, 1}, task))
        await task
        await unfinished.wait_for_parts(answers, rows, [], unfinished.find_running(words, rows, 2))
        assert answers.faults[0].logged is Logged.UNKNOWN

    run(work())
