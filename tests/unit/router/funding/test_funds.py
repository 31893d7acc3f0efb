"""Tests that callers of an underfunded bucket share bucket reads and funding moves, and that a refusal needs a
proof.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import numpy as np
import pytest

from engine.core.batch_io import RESULT_DTYPE
from engine.core.cross_group.states import State, TransactionState
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import SHORT, ReportedState, blank_step_responses, build_step_responses
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.records import AccountFlag, Words, as_words
from engine.core.split.buckets import AccountPresence
from engine.core.split.pools import AccountCounters, AccountSide, BucketBalances, BucketMove
from engine.rpc.faults import CallFailed, Logged, Reason, unavailable
from engine.rpc.steps import StepReplies, StepRequestOptions
from router.cross_group.background_work import BACKGROUND_ROWS_MAX, BackgroundWork
from router.cross_group.claims import IdClaimRegistry
from router.cross_group.dispatch import BatchDispatcher
from router.cross_group.general_driver import BucketUnderfunded, GeneralDriver
from router.cross_group.network import BackgroundCommits, GroupNetwork, LocalPostResponse
from router.cross_group.shortfall_retry import ChainRelief
from router.cross_group.step_sender import StepSender
from router.funding.funds import Funds, Late, Need, Ruling, SplitState, Verdict, Want, Whole, _Account
from router.funding.required_amount import Rests
from router.split.buckets import BucketManager, BucketReport
from router.split_map import SplitEntry, SplitMap
from tests.simulation.virtual_loop import virtually
from tests.support.fake_groups import id_of
from tests.support.fake_network import HASH_SEED, group_of_slot, names_in
from tests.support.protocol_rows import laid_out, linked, row

T = TypeVar("T")
DEBITS = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
ACCOUNT = b"a" * 16


def run(work: Coroutine[Any, Any, T]) -> T:
    return virtually(work, to_the_end=True)


class Bank:
    """Buckets in memory; collections and moves take their time."""

    def __init__(self, *credits: int) -> None:
        self.credits = list(credits)
        self.debits = [0] * len(credits)
        self.moved = [0] * len(credits)
        self.collections = self.moves = 0
        self.between: list[tuple[int, int]] = []
        """What comes in after each collection: (group, credits)."""
        self.is_down = False
        self.under_way_s = 0.0
        """So long something keeps a second collection waiting."""
        self.funds = Funds(self.collect, self.move)

    def pool(self, group: int) -> int:
        return self.credits[group] - self.debits[group] + self.moved[group]

    async def collect(self, account: bytes, _: float, *, whole: Whole = None, late: Late | None = None) -> SplitState:
        self.collections += 1
        await asyncio.sleep(0.01)
        if whole is not None:
            await asyncio.sleep(self.under_way_s)
        if self.is_down:
            raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "down"))
        buckets = tuple(
            BucketBalances(group, DEBITS, AccountCounters(self.debits[group], got, 0, 0), _share(self.moved[group]))
            for group, got in enumerate(self.credits)
        )
        if self.between:
            group, amount = self.between.pop(0)
            self.credits[group] += amount
        return SplitState(account, 1, 0, 0, buckets, {}, {}, {})

    async def move(self, _: SplitState, side: AccountSide, pulls: Sequence[BucketMove], __: float) -> int:
        await asyncio.sleep(0.01)
        posted = [pull for pull in pulls if self.pool(pull.source) >= pull.amount]
        for pull in posted:
            self.moved[pull.source] -= pull.amount
            self.moved[pull.destination] += pull.amount
        self.moves += len(posted)
        return len(posted)

    def spend(self, group: int, amount: int) -> bool:
        if self.pool(group) < amount:
            return False
        self.debits[group] += amount
        return True


def _share(moved: int) -> AccountCounters:
    return AccountCounters(max(0, -moved), max(0, moved), 0, 0)


def need(bank: Bank, group: int, *amounts: int, **more: bool) -> Need:
    return Need(ACCOUNT, AccountSide.DEBIT, group, tuple(Want(one, **more) for one in amounts), bank.funds.ticket())


async def verdicts(bank: Bank, one: Need) -> list[Verdict]:
    told = await bank.funds.relieve(one, asyncio.get_running_loop().time() + 5)
    bank.funds.done(ACCOUNT, one.ticket)
    return [each.verdict for each in told]


def test_what_the_others_have_is_pulled_and_asked_for_again() -> None:
    bank = Bank(100, 0)
    assert run(verdicts(bank, need(bank, 1, 60))) == [Verdict.ASK_AGAIN]
    assert bank.pool(1) >= 60 and bank.collections == 1


def test_what_nobody_has_is_refused_after_a_second_collection() -> None:
    bank = Bank(50, 49)
    assert run(verdicts(bank, need(bank, 1, 100))) == [Verdict.REFUSE]
    assert bank.collections == 2 and bank.moves == 0


def test_money_that_comes_in_between_the_collections_forbids_the_refusal() -> None:
    bank = Bank(50, 49)
    bank.between = [(0, 1)]
    assert run(verdicts(bank, need(bank, 1, 100))) == [Verdict.LATER]


def test_callers_short_at_the_same_time_share_one_collection() -> None:
    async def work() -> None:
        bank = Bank(1000, 0, 0)
        first = asyncio.create_task(verdicts(bank, need(bank, 1, 1)))
        await asyncio.sleep(0.001)
        others = [verdicts(bank, need(bank, 1 + number % 2, 10)) for number in range(50)]
        assert await first == [Verdict.ASK_AGAIN]
        assert await asyncio.gather(*others) == [[Verdict.ASK_AGAIN]] * 50
        assert bank.collections == 2 and bank.moves <= 3

    run(work())


def test_first_come_is_first_served_and_the_rest_waits_without_being_refused() -> None:
    async def work() -> None:
        bank = Bank(100, 0, 0)
        needs = [need(bank, 1, 60), need(bank, 2, 60), need(bank, 2, 101)]
        assert await asyncio.gather(*(verdicts(bank, one) for one in needs)) == [
            [Verdict.ASK_AGAIN],
            [Verdict.LATER],
            [Verdict.REFUSE],
        ]

    run(work())


def test_what_was_pulled_for_one_is_not_pulled_away_before_it_has_asked() -> None:
    async def work() -> None:
        bank = Bank(100, 0, 0)
        mine, other = need(bank, 1, 60), need(bank, 2, 60)
        loop = asyncio.get_running_loop()
        assert (await bank.funds.relieve(mine, loop.time() + 5))[0].verdict is Verdict.ASK_AGAIN
        assert (await bank.funds.relieve(other, loop.time() + 5))[0].verdict is Verdict.LATER
        assert bank.spend(1, 60)
        bank.funds.done(ACCOUNT, mine.ticket)
        assert (await bank.funds.relieve(other, loop.time() + 5))[0].verdict is Verdict.REFUSE

    run(work())


def test_nothing_is_kept_for_a_caller_whose_time_ended_while_the_buckets_were_read() -> None:
    async def work() -> None:
        bank = Bank(100, 0)
        gone = need(bank, 1, 60)
        with pytest.raises(CallFailed):
            await bank.funds.relieve(gone, asyncio.get_running_loop().time() + 0.005)
        bank.funds.done(ACCOUNT, gone.ticket)
        await asyncio.sleep(1)
        assert await verdicts(bank, need(bank, 1, 100)) == [Verdict.ASK_AGAIN]
        assert bank.pool(1) == 100

    run(work())


def test_a_balancing_transfer_moves_the_proven_sum() -> None:
    async def work() -> None:
        bank = Bank(30, 12)
        one = need(bank, 1, 100, is_exact=False, is_balancing=True)
        told = await bank.funds.relieve(one, asyncio.get_running_loop().time() + 5)
        assert told == [Ruling(Verdict.MOVE, 42)]
        assert bank.pool(1) == 42

    run(work())


def test_a_balancing_transfer_moves_zero_where_there_is_nothing_or_less() -> None:
    async def work(debits: int) -> Ruling:
        bank = Bank(30, 12)
        bank.debits[0] = debits
        one = need(bank, 1, 100, is_exact=False, is_balancing=True)
        return (await bank.funds.relieve(one, asyncio.get_running_loop().time() + 5))[0]

    assert [run(work(debits)) for debits in (41, 42, 43)] == [
        Ruling(Verdict.MOVE, 1),
        Ruling(Verdict.MOVE, 0),
        Ruling(Verdict.MOVE, 0),
    ]


def test_what_cannot_be_proven_is_asked_again_with_all_there_is() -> None:
    bank = Bank(30, 12)
    assert run(verdicts(bank, need(bank, 1, 100, is_exact=False))) == [Verdict.ASK_AGAIN]
    assert bank.pool(1) == 42


def test_a_group_that_is_down_is_a_fault_and_never_a_refusal() -> None:
    bank = Bank(0, 0)
    bank.is_down = True
    with pytest.raises(CallFailed) as failed:
        run(verdicts(bank, need(bank, 1, 1)))
    assert failed.value.fault.reason == Reason.GROUP_UNREACHABLE


def test_who_asks_for_too_much_keeps_nobody_from_what_there_is() -> None:
    """A proof waits for what is under way on the account, which may take long."""

    async def work() -> None:
        bank, loop = Bank(100, 0, 0), asyncio.get_running_loop()
        bank.under_way_s = 30.0
        began_s = loop.time()
        greedy = asyncio.create_task(bank.funds.relieve(need(bank, 1, 1_000), began_s + 60))
        for _ in range(100):
            assert await verdicts(bank, need(bank, 2, 10)) == [Verdict.ASK_AGAIN]
        assert loop.time() - began_s < 10
        assert (await greedy)[0].verdict is Verdict.REFUSE
        assert loop.time() - began_s < 31, "others did not have it begin anew"

    run(work())


def test_what_a_chain_has_reserved_is_not_kept_for_it_as_well_while_another_group_is_away() -> None:
    chain = laid_out(row("t1", amount=60), row("t2", debit="carol", credit="dave"), sides=((0, 0), (1, 1)))
    short, reserved = blank_step_responses(1), TransactionState(chain, State.RESERVED, (60, 30))
    short.entries["flags"], short.entries["reason"] = SHORT, Outcome.INSUFFICIENT_FUNDS
    told = [short, build_step_responses([ReportedState(reserved, 0)])]

    async def never(*_: object) -> Rests:
        raise AssertionError("nothing depends on what is left elsewhere")

    async def send(group: int) -> StepReplies:
        if group == 1:
            await asyncio.sleep(30)
            raise CallFailed(unavailable(Reason.GROUP_UNREACHABLE, "down"))
        return StepReplies(told.pop(0), 1)

    async def work() -> None:
        bank, loop = Bank(0, 100), asyncio.get_running_loop()
        driven = GeneralDriver(chain, lambda at: StepSender(at, lambda *_: send(at)), StepRequestOptions((), 1), 0)
        relief = ChainRelief(driven, bank.funds, never)
        with pytest.raises(BucketUnderfunded) as caught:
            await driven.drive_to_decision(loop.time() + 20)
        assert (await relief.relieve(caught.value, loop.time() + 20)).verdict is Verdict.ASK_AGAIN
        waiting = asyncio.create_task(driven.drive_to_decision(loop.time() + 20))
        await asyncio.sleep(1)
        assert bank.spend(0, 60)
        other = Need(chain.rows[16:32], AccountSide.DEBIT, 0, (Want(40),), bank.funds.ticket())
        assert (await bank.funds.relieve(other, loop.time() + 1))[0].verdict is Verdict.ASK_AGAIN
        with pytest.raises(CallFailed):
            await waiting

    run(work())


def test_many_callers_spend_one_account_to_zero_without_one_false_refusal() -> None:
    """The router's loop in small: ask, be relieved, ask again; everybody in a group of its own."""

    async def spender(bank: Bank, group: int, counts: dict[str, int]) -> None:
        while True:
            ticket = bank.funds.ticket()
            one = Need(ACCOUNT, AccountSide.DEBIT, group, (Want(1),), ticket)
            while not bank.spend(group, 1):
                left = sum(bank.pool(at) for at in range(len(bank.credits)))
                told = (await bank.funds.relieve(one, asyncio.get_running_loop().time() + 60))[0]
                if told.verdict is Verdict.REFUSE:
                    counts["false"] += left > 0 and sum(bank.pool(at) for at in range(len(bank.credits))) > 0
                    bank.funds.done(ACCOUNT, ticket)
                    return
                await asyncio.sleep(0.001)
            bank.funds.done(ACCOUNT, ticket)
            counts["spent"] += 1

    async def work() -> None:
        bank, counts = Bank(*(500, *([0] * 15))), {"spent": 0, "false": 0}
        await asyncio.gather(*(spender(bank, number % 16, counts) for number in range(64)))
        assert counts == {"spent": 500, "false": 0}
        assert all(bank.pool(group) == 0 for group in range(16))

    run(work())


def test_an_account_that_is_always_short_remembers_a_bounded_number_of_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        monkeypatch.setattr("router.funding.funds.TICKETS_MAX", 5)
        bank, until_s = Bank(0, 0), asyncio.get_running_loop().time() + 60
        bank.under_way_s = 1.0
        asked = [asyncio.create_task(bank.funds.relieve(need(bank, 1, 10), until_s)) for _ in range(12)]
        await asyncio.sleep(0.5)
        (account,) = bank.funds._accounts.values()
        assert 0 < len(account.tickets) <= 5
        assert {one.verdict for (one,) in await asyncio.gather(*asked)} == {Verdict.REFUSE}

    run(work())


class Slowly(BucketManager):
    """The router's buckets of one account over three groups that take their time; payments of it run in group 1."""

    def __init__(self, *answers_s: float) -> None:
        placement = SimpleNamespace(groups_of_ids=lambda ids: np.zeros(len(ids), int), single_group=None, epoch=1)
        directory: Any = SimpleNamespace(groups=[0, 1, 2], placement=placement)
        super().__init__(directory, cast(Any, None), BackgroundCommits())
        self.map = SplitMap([SplitEntry(id_of(SHOP), 1)])
        self.money, self.answers_s, self.reads = [10, 10, 1000], answers_s, 0
        self.claims = IdClaimRegistry()
        self.on_record: dict[bytes, int] = {}
        """Outcomes by id."""
        senders = [StepSender(group, partial(self.refused, group)) for group in range(3)]
        self.network = GroupNetwork(
            senders.__getitem__, self.post_local, group_of_slot(3), HASH_SEED, self.background, self.posting_services()
        )

    async def read_group(
        self, group: int, accounts: Sequence[bytes], deadline_s: float, *, whole: Whole = None
    ) -> tuple[list[BucketReport], int]:
        self.reads += 1
        await asyncio.sleep(self.answers_s[group])
        return [
            BucketReport(
                AccountPresence.BUCKET,
                1,
                0,
                1,
                1,
                b"",
                BucketBalances(group, DEBITS, AccountCounters(0, self.money[group], 0, 0)),
            )
        ], 1

    async def post_move(self, state: SplitState, side: AccountSide, move: BucketMove, *_: object) -> bool:
        await asyncio.sleep(self.answers_s[move.source] + self.answers_s[move.destination])
        self.money[move.source] -= move.amount
        self.money[move.destination] += move.amount
        return True

    async def post_local(self, group: int, words: Words, deadline_s: float, *_: object) -> LocalPostResponse:
        await asyncio.sleep(self.answers_s[group])
        (word,), results = words, np.zeros(1, RESULT_DTYPE)
        id, amount = word[:2].tobytes(), int(word[6])
        results["flags"] = ResultFlag.REPLAYED if id in self.on_record else 0
        if id not in self.on_record and self.money[group] >= amount:
            self.money[group] -= amount
            self.on_record[id] = Outcome.POSTED
        if id in self.on_record:
            results["outcome"] = self.on_record[id]
        else:
            results["flags"], results["timestamp"] = ResultFlag.SHORT, Outcome.INSUFFICIENT_FUNDS
        return LocalPostResponse(results, [], 1)

    async def refused(self, group: int, record: StepRecord, _: StepRequestOptions, __: float) -> StepReplies:
        await asyncio.sleep(self.answers_s[group])
        answers = blank_step_responses(1)
        answers.entries["state"], answers.entries["reason"] = State.TOMBSTONE, record.steps["reason"]
        self.on_record[record.steps["chain_id"][0].tobytes()] = int(record.steps["reason"][0])
        return StepReplies(answers, 1)

    async def pay(self, amount: int) -> tuple[int, bool]:
        """Ask again every few seconds, as clients do; return the outcome, and whether it was a replay."""
        words, unfinished = as_words(row(debit=SHOP, credit=BUYER, amount=amount)), BackgroundWork(bool)
        for attempt in range(1, 20):
            until_s = asyncio.get_running_loop().time() + 2.75
            run = BatchDispatcher(
                words, self.network, StepRequestOptions((), 1, attempt), until_s, None, self.claims, unfinished
            )
            answers = await run.run()
            if not answers.faults:
                return int(answers.results["outcome"][0]), bool(answers.results["flags"][0] & ResultFlag.REPLAYED)
            assert answers.faults[0].logged is Logged.UNKNOWN, "it goes on"
            await asyncio.sleep(0.05)
        raise AssertionError("it never ended")


(SHOP,), (BUYER,) = names_in(0, 3, 1, "shop"), names_in(1, 3, 1, "buyer")


@pytest.mark.parametrize("amount", [500, 5000])
@pytest.mark.parametrize("answers_s", [(0.01, 0.01, at) for at in (0.3, 0.6, 0.8, 1.4, 5.5)] + [(0.6,) * 3, (1.4,) * 3])
def test_a_split_account_pays_what_it_has_and_no_more_however_long_its_groups_take(
    answers_s: tuple[float, ...], amount: int
) -> None:
    async def work() -> None:
        buckets, begun_s = Slowly(*answers_s), asyncio.get_running_loop().time()
        is_paid = amount < 1020
        assert await buckets.pay(amount) == (Outcome.POSTED if is_paid else Outcome.INSUFFICIENT_FUNDS, False)
        assert asyncio.get_running_loop().time() - begun_s < 0.1 + 6 * max(answers_s), "in virtual time"
        assert buckets.reads < 50
        await asyncio.sleep(60)
        assert sum(buckets.money) == 1020 - (amount if is_paid else 0)
        assert not buckets.claims.open

    run(work())


def test_a_late_answer_that_nobody_waits_for_does_not_keep_the_router_turning() -> None:
    async def work() -> None:
        loop, account = asyncio.get_running_loop(), _Account()
        account.late.asked[1] = loop.create_future()
        account.late.asked[1].set_result(None)
        await account.pause()
        assert loop.time() > 0, "in virtual time"

    run(work())


class NeverEnough(Slowly):
    """Any chain over groups finds a bucket short."""

    async def refused(self, _: int, record: StepRecord, __: StepRequestOptions, ___: float) -> StepReplies:
        answers = blank_step_responses(len(record.steps))
        answers.entries["flags"], answers.entries["reason"] = SHORT, Outcome.INSUFFICIENT_FUNDS
        return StepReplies(answers, 1)


@pytest.mark.parametrize("rows_max", [BACKGROUND_ROWS_MAX, 60, 20])
def test_chains_that_wait_on_for_money_hold_no_more_than_themselves(
    rows_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where callers repeat themselves without saying so."""

    async def work() -> None:
        monkeypatch.setattr("router.cross_group.dispatch.BACKGROUND_ROWS_MAX", rows_max)
        buckets, unfinished, until_s = (
            NeverEnough(0, 0, 60),
            BackgroundWork(bool),
            asyncio.get_running_loop().time() + 1,
        )
        legs = [row(f"{chain}/{leg}", debit=SHOP, credit=BUYER, amount=500) for chain in range(20) for leg in "ab"]
        words = as_words(b"".join(linked(*legs[at : at + 2]) for at in range(0, len(legs), 2)))
        for _ in range(2):
            until_s += 1
            run = BatchDispatcher(
                words, buckets.network, StepRequestOptions((), 1), until_s, None, buckets.claims, unfinished
            )
            answers = await run.run()
            assert {row: (one.item, one.logged) for row, one in answers.faults.items()} == {
                row: (row, Logged.UNKNOWN) for row in range(len(words))
            }
        held = {id(one.results): len(one.results.results) for one in unfinished._rows_by_id.values()}
        assert sum(held.values()) == len(unfinished._rows_by_id) == min(len(words), rows_max)
        assert unfinished.rows == min(2 * len(words), rows_max)
        await asyncio.sleep(60)
        assert not unfinished.rows
        assert not buckets.claims.open

    run(work())
