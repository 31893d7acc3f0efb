"""Tests that the router reports "not logged", or routes a transfer again, only if no group has recorded the
transfer.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import numpy as np
import pytest

from engine.commit_driver.steps import StepRequestOptions
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    SHORT,
    ReportedState,
    build_step_responses,
    encode_step_responses,
)
from engine.core.formats.records import as_words
from engine.core.outcomes import Outcome
from engine.messages.batch import Batch
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, outcome_unknown, overloaded, stale_placement
from router.posting.batch import Posting
from router.posting.network import GroupNetwork
from router.posting.state import PostingState
from router.posting.transitions import Event, RowState
from tests.model.ledger import Account
from tests.simulation.virtual_loop import virtually
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import FakeNetwork, Weather, names_in
from tests.support.router.single_pass import SinglePass, list_stale

EPOCH = 5
(A1, A2), (B1, B2) = (names_in(at, 2, 2, "account") for at in range(2))
SINGLE = row("t1", debit=A1, credit=B1)
CHAIN = linked(row("c1", debit=A1, credit=B1), row("c2", debit=A2, credit=B2))
BUSY = CallFailed(overloaded("too much waits"))

Says = Callable[[Step, int], bytes | CallFailed | None]
"""What a group answers to so many steps instead of its own answer."""


class Way:
    """The way to one group, on which some steps are answered by a test."""

    def __init__(self) -> None:
        self.says: Says = lambda *_: None
        self.sent: list[tuple[Step, int]] = []
        """Steps with the placement that they went by."""

    def intercept(self, part):
        self.sent.append((step := Step(part.steps[0]), part.fields.placement_epoch))
        response = self.says(step, len(part.steps))
        return response.fault if isinstance(response, CallFailed) else response


class Cluster:
    """Groups, and a router whose ways to them a test watches. No bucket can be filled: one group is away."""

    def __init__(self, groups: int = 2) -> None:
        accounts = {
            (at, name): Account(credits=1000) for at in range(groups) for name in names_in(at, groups, 2, "account")
        }
        fake, self.ways = FakeNetwork(FakeGroups(groups, accounts), 1, Weather()), [Way() for _ in range(groups)]
        network, fake.intercept = fake.router(), lambda group, part: self.ways[group].intercept(part)
        self.network: GroupNetwork = network._replace(splits=network.splits._replace(read_remaining=self._away))

    async def post(self, rows: bytes) -> Posting:
        until_s = asyncio.get_running_loop().time() + 5.0
        return await SinglePass(
            as_words(bytearray(rows)), self.network, StepRequestOptions((), EPOCH), until_s, PostingState()
        ).run()

    async def _away(self, *_: object, **__: object) -> Any:
        raise BUSY


def unsettled(flag: int) -> bytes:
    """Nothing is logged: it is in doubt, or short."""
    return encode_step_responses(build_step_responses([ReportedState(None, flag, reason=Outcome.INSUFFICIENT_FUNDS)]))


def run(work: Coroutine[Any, Any, None]) -> None:
    virtually(work, to_the_end=True)


@pytest.mark.parametrize("rows", [SINGLE, CHAIN])
def test_in_doubt_transfer_is_rerouted_after_its_accounts_move(rows: bytes) -> None:
    """By any placement it would be refused for ever, as its accounts live elsewhere."""

    async def work() -> None:
        cluster = Cluster()
        said = [unsettled(IN_DOUBT), unsettled(IN_DOUBT), CallFailed(stale_placement("accounts have moved"))]
        cluster.ways[0].says = lambda *_: said.pop(0)
        answers = await cluster.post(rows)
        assert cluster.ways[0].sent == [(Step.RESERVE, EPOCH)] * 3
        assert list_stale(answers) == list(range(len(answers.results))) and not answers.faults

    run(work())


@pytest.mark.parametrize("rows", [SINGLE, CHAIN])
def test_account_rebalancing_failure_after_a_prepare_reports_an_unknown_outcome(rows: bytes) -> None:
    """The recovery workers go on with it, and may find the money."""

    async def work() -> None:
        cluster = Cluster()
        cluster.ways[1].says = lambda step, _: unsettled(SHORT) if step in (Step.DECIDE, Step.RESERVE) else None
        answers = await cluster.post(rows)
        assert {fault.logged for fault in answers.faults.values()} == {Logged.UNKNOWN}
        assert len(answers.faults) == len(answers.results)

    run(work())


def test_account_rebalancing_failure_after_a_lost_prepare_reports_an_unknown_outcome() -> None:
    async def work() -> None:
        cluster = Cluster(3)
        first, second, last = (names_in(at, 3, 1, "account")[0] for at in range(3))
        cluster.ways[0].says = lambda *_: unsettled(SHORT)
        cluster.ways[1].says = lambda *_: CallFailed(outcome_unknown("no answer"))
        answers = await cluster.post(linked(row("c1", debit=first, credit=second), row("c2", debit=first, credit=last)))
        assert [fault.logged for fault in answers.faults.values()] == [Logged.UNKNOWN] * 2

    run(work())


def test_account_rebalancing_failure_before_any_prepare_reports_a_definite_failure() -> None:
    async def work() -> None:
        cluster = Cluster()
        cluster.ways[0].says = lambda *_: unsettled(SHORT)
        answers = await cluster.post(SINGLE)
        assert answers.faults[0].logged is Logged.NO

    run(work())


def test_overload_after_an_earlier_prepare_reports_an_unknown_outcome() -> None:
    async def work() -> None:
        cluster = Cluster()
        mine, other = cluster.ways
        other.says = lambda *_: BUSY
        assert (await cluster.post(SINGLE)).faults[0].logged is Logged.UNKNOWN
        mine.sent.clear()
        mine.says = lambda *_: BUSY if len(mine.sent) > 1 else None  # once it has said that this is on record
        other.says = lambda *_: unsettled(SHORT)
        assert (await cluster.post(SINGLE)).faults[0].logged is Logged.UNKNOWN

    run(work())


def test_rerouted_transfer_that_a_group_already_recorded_fails_with_an_unknown_outcome() -> None:
    rows, posting = np.array([1, 2]), Posting(Batch(as_words(bytearray(SINGLE * 3)), True, 1, []), 0.0, (), [])
    posting.states[:] = RowState.FIRM
    posting.mark_logged(np.array([2]))
    posting.report(Event.STALE_ROUTE, rows)
    posting.states[:] = RowState.FIRM
    posting.fail(rows, BUSY.fault)
    assert [_told(posting.faults[row]) for row in (1, 2)] == [(1, Logged.NO), (2, Logged.UNKNOWN)]
    posting.report(Event.STALE_ROUTE, rows)
    assert not posting.faults
    posting.give_up(rows, overloaded("too late", reason=Reason.PLACEMENT_STALE))
    assert [_told(posting.faults[row]) for row in (1, 2)] == [(1, Logged.NO), (2, Logged.UNKNOWN)]


def test_transfer_awaiting_rerouting_does_not_report_the_outcome_of_another_transfer_with_its_id() -> None:
    async def work() -> None:
        cluster = Cluster()
        for rows in (row("t1", debit=B2, credit=B1), SINGLE):
            await cluster.post(rows)
        said = [CallFailed(stale_placement("some accounts are about to move"))]
        cluster.ways[0].says = lambda step, _: said.pop(0) if step is Step.RESERVE else None
        answers = await cluster.post(SINGLE)
        assert (list_stale(answers), answers.results["outcome"].tolist()) == ([0], [0])

    run(work())


@pytest.mark.parametrize("rows", [SINGLE, CHAIN])
def test_prepare_blocked_by_an_undecided_transaction_is_retried_with_backoff(rows: bytes) -> None:
    async def work() -> None:
        cluster = Cluster()
        cluster.ways[0].says = lambda *_: unsettled(IN_DOUBT)
        assert "group 0 gave this" in (await cluster.post(rows)).faults[0].message
        assert 10 < len(cluster.ways[0].sent) < 30

    run(work())


def _told(fault: Fault) -> tuple[int | None, Logged]:
    return fault.item, fault.logged


@pytest.mark.parametrize("unresponsive", [0, 1])
def test_chain_reports_the_group_whose_response_was_lost_instead_of_an_overloaded_group(unresponsive: int) -> None:
    async def work() -> None:
        cluster = Cluster(3)
        first, second, last = (names_in(group, 3, 1, "account")[0] for group in range(3))
        cluster.ways[unresponsive].says = lambda *_: CallFailed(outcome_unknown("the response was lost"))
        cluster.ways[1 - unresponsive].says = lambda *_: BUSY
        results = await cluster.post(linked(row("c1", debit=first, credit=second), row("c2", debit=first, credit=last)))
        assert [fault.message for fault in results.faults.values()] == ["the response was lost"] * 2

    run(work())
