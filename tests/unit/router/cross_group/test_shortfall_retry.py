"""Tests that only transfers with proven insufficient funds are refused, and how their required amounts are computed."""

import asyncio

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from engine.core.cross_group.plan import LegGroups as Groups
from engine.core.cross_group.plan import plan_in_one_group
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, SHORT, blank_step_responses
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import AMOUNT_ALL, Flag, Kind, Words, as_words
from engine.core.split.pools import AccountSide
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.rpc.steps import StepReplies, StepRequestOptions
from router.cross_group.shortfall_retry import refuse_alone
from router.cross_group.step_sender import StepSender
from router.funding.funds import Want
from router.funding.required_amount import Draw, draw_of, legs_of, single_wants, sources_for, want_of
from tests.support.protocol_rows import row

GROUP = 3
SENT_AS = StepRequestOptions((), 7)
SHORT_OF_MONEY = int(Outcome.INSUFFICIENT_FUNDS)


def batch(*rows: bytes) -> Words:
    return np.array(as_words(b"".join(rows)))


class Group:
    """Refuses whatever it is told to; some ids have another word already."""

    def __init__(self) -> None:
        self.records: list[StepRecord] = []
        self.states: dict[int, tuple[State, int]] = {}
        """By row of the first record: what is on record, and the answer's flags."""
        self.sender = StepSender(GROUP, self.send)

    async def send(self, record: StepRecord, _: StepRequestOptions, __: float) -> StepReplies:
        self.records.append(record)
        told = blank_step_responses(len(record.steps))
        one = told.entries
        one["state"], one["reason"] = State.TOMBSTONE, record.steps["reason"]
        one["position"], one["timestamp"] = np.arange(len(one)) + 100, np.arange(len(one)) + 500
        for at, (state, flags) in self.states.items():
            one["state"][at], one["flags"][at] = state, flags
        return StepReplies(told, 42)

    async def refuse(self, words: Words):  # type: ignore[no-untyped-def]
        reasons = np.full(len(words), SHORT_OF_MONEY, np.uint16)
        return await refuse_alone(words, reasons, self.sender, SENT_AS, asyncio.get_running_loop().time() + 5)


async def test_what_is_sent_for_many_is_what_the_driver_sends_for_each() -> None:
    group = Group()
    rows = [row(f"t{number}", debit="a", credit="b", amount=number + 1) for number in range(20)]
    await group.refuse(batch(*rows))
    chains = [plan_in_one_group(one, [Groups(GROUP, GROUP)]) for one in rows]
    alone = build_steps([StepCommand(Step.ABORT, GROUP, chain, reason=SHORT_OF_MONEY) for chain in chains])  # type: ignore[arg-type]
    (sent,) = group.records
    assert sent.steps.tobytes() == alone.steps.tobytes() and sent.rows.tobytes() == alone.rows.tobytes()
    assert sent.sides.tolist() == alone.sides.tolist() and not len(sent.amounts)


async def test_only_what_was_refused_as_asked_is_told() -> None:
    group = Group()
    group.states = {
        1: (State.POSTED, ON_RECORD),
        2: (State.REFUSED, ON_RECORD | OTHER_TRANSACTION),
        3: (State.REFUSED, ON_RECORD),
        4: (State.NONE, SHORT),
    }
    refused = await group.refuse(batch(*(row(f"t{number}", debit="a", credit="b") for number in range(5))))
    assert refused.answered.tolist() == [True, False, False, True, False]
    answered = refused.results[refused.answered]
    assert answered["outcome"].tolist() == [SHORT_OF_MONEY] * 2 and answered["flags"].tolist() == [
        0,
        ResultFlag.REPLAYED,
    ]
    assert answered["position"].tolist() == [100, 103] and answered["timestamp"].tolist() == [500, 503]
    assert answered["group"].tolist() == [GROUP] * 2 and refused.log_index == 42


async def test_a_group_out_of_reach_is_a_fault_and_no_refusal() -> None:
    async def down(*_: object) -> StepReplies:
        raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "down"))

    group = Group()
    group.sender = StepSender(GROUP, down)
    with pytest.raises(CallFailed):
        await group.refuse(batch(row("t", debit="a", credit="b")))


KINDS = [Kind.POST, Kind.RESERVE, Kind.REVERSE, Kind.COMMIT, Kind.RELEASE]
FLAGS = [Flag.NONE, Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT, Flag.FORCE]
REASONS = [Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED]


@example([(Kind.REVERSE, Flag.NONE, Outcome.INSUFFICIENT_FUNDS, AMOUNT_ALL)])
@given(
    st.lists(
        st.tuples(
            st.sampled_from(KINDS), st.sampled_from(FLAGS), st.sampled_from(REASONS), st.integers(0, (1 << 128) - 1)
        ),
        min_size=1,
        max_size=8,
    )
)
def test_a_batch_needs_what_its_transfers_need_one_by_one(drawn: list[tuple[Kind, Flag, Outcome, int]]) -> None:
    rows = [
        row(f"t{at}", debit="a", credit="b", amount=amount, kind=kind, flags=flags)
        for at, (kind, flags, _, amount) in enumerate(drawn)
    ]
    reasons = [int(reason) for _, _, reason, _ in drawn]
    found = single_wants(batch(*rows), reasons)
    for one, (kind, flags, reason, amount), single in zip(rows, drawn, found, strict=True):
        if kind in KINDS[3:] or flags in FLAGS[1:3] or (kind is Kind.REVERSE and amount == AMOUNT_ALL):
            assert single is None
            continue
        legs = legs_of(one)
        draw = draw_of(legs[0], reason)
        assert single == (draw, want_of(legs, 0, draw))


S, P = b"s".ljust(16, b"\0"), b"p".ljust(16, b"\0")


def test_what_follows_needs_what_is_left_of_what_it_follows() -> None:
    rest = {b"t".ljust(16, b"\0"): 40}
    give_back = row("v", debit="p", credit="s", amount=AMOUNT_ALL, followed="t", kind=Kind.REVERSE)
    release = row("r", debit="s", credit="p", amount=0, followed="t", kind=Kind.RELEASE)
    spend = row("x", debit="s", credit="p", amount=100)
    draw = Draw(S, AccountSide.DEBIT)
    for rows, found in ((give_back, 40), (release + spend, 60), (spend + release, 100), (spend + give_back, 140)):
        legs = legs_of(rows)
        assert sources_for(legs, draw) == list(rest)
        assert want_of(legs, len(legs) - 1, draw, rest) == Want(found)
        assert not want_of(legs, len(legs) - 1, draw).is_exact, "nothing is proven by what nobody knows"


def test_what_balances_another_account_needs_what_that_one_has() -> None:
    legs = legs_of(row("x", debit="s", credit="p", amount=100, flags=Flag.BALANCING_DEBIT))
    full, balanced = Draw(P, AccountSide.CREDIT), Draw(S, AccountSide.DEBIT)
    assert sources_for(legs, full) == [balanced] and not sources_for(legs, balanced)
    assert want_of(legs, 0, full, {balanced: 30}) == Want(30)
    assert want_of(legs, 0, balanced) == Want(100, is_exact=False, is_balancing=True)
