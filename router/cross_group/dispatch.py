"""Dispatches each part of a batch to its posting path, runs the parts concurrently and collects results in row order.

The package docstring describes the four paths.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.driver import outcomes
from engine.core.cross_group.plan import Chain, ChainFault, Plan, Side, chain_of
from engine.core.cross_group.states import ChainState
from engine.core.id_tables import RecentIds
from engine.core.outcomes import Outcome
from engine.core.records import LINKED_BIT, Words
from engine.rpc.faults import CallFailed, Reason, stale_placement, unavailable
from engine.rpc.steps import SentAs
from router.cross_group.background_work import GOES_ON_S, ROWS_MAX, Left, Part, Unfinished, Work, begin, outlasting
from router.cross_group.batch_results import BatchAnswers
from router.cross_group.claims import Claim, Claims, Sides, find_taken
from router.cross_group.classify import (
    BatchedPart,
    Rows,
    Sorted,
    balancing,
    full_reversals,
    sort_chains,
    whole_chains,
    without,
)
from router.cross_group.general_driver import (
    IndividualChain,
    Layout,
    OriginalElsewhere,
    ShortAt,
    ask_earlier,
    ask_originals,
    chain_fault,
)
from router.cross_group.local_driver import CHANGING, LocalPosts
from router.cross_group.network import SOON_S, TOGETHER_S, Network, errand
from router.cross_group.single_transfer import TABLE, LoneRun
from router.cross_group.vectorized_driver import BatchedRun, Ways
from router.split.funds import Verdict, contended
from router.split.map import SplitMap
from router.split.shortfall_retry import IN_ANOTHER_BUCKET, OUT_OF_REACH, PULLS_MAX, ChainRelief, Unit, owing_units

BATCHED_RUN_ROWS_MAX: Final = 5000
"""The maximum number of rows in one vectorized run.

A larger part is divided equally, so that its first rows are decided while the last rows are still being prepared. The
limit exceeds half of a full batch, because every extra log record has a high fixed cost.
"""
LAYOUTS_MAX: Final = 8
"""The maximum number of times that a transaction is planned, as groups reveal where its original transfers ran."""
NS_PER_S: Final = 1_000_000_000
RIVAL_PAUSE_S_MIN: Final = 0.005
RIVAL_PAUSE_S_MAX: Final = 0.1
"""The longest pause between checks of whether a conflicting transfer with the same id has ended."""
_NO_ROWS: Final = np.empty(0, np.int64)
_UNDER_WAY: Final = unavailable(
    Reason.DEADLINE_PASSED,
    "another transfer with this id is in progress and its outcome is not known yet; this transfer was "
    "not posted; retry shortly",
)

TellRows: TypeAlias = Callable[[BatchAnswers, Rows], None]
ABORTS_AFTER_S: Final = 30.0
"""The minimum time before recovery workers may abort a transaction, even if the request's deadline is shorter.

A patient caller retries with requests of a few seconds each. An earlier abort would refuse a payment that has the
funds.
"""

Asked: TypeAlias = dict[int, set[int]]
"""Maps a row index to the groups that may have the row's id on record for a different transfer."""


class BatchRun:
    """Posts one batch of valid rows, shape (n, 16), that contains only complete chains."""

    def __init__(
        self,
        words: Words,
        network: Network,
        sent_as: SentAs,
        deadline_s: float,
        recent: RecentIds | None = None,
        claims: Claims | None = None,
        unfinished: Unfinished | None = None,
    ) -> None:
        """Place the rows in their groups without sending anything.

        `deadline_s` is on the event loop's clock. `recent`, `claims` and `unfinished` are shared by all batches of the
        router.
        """
        remaining_s = deadline_s - asyncio.get_running_loop().time()
        self._deadline_s = deadline_s
        self._deadline_ns = time.time_ns() + int(max(remaining_s, ABORTS_AFTER_S) * NS_PER_S)
        self._words, self._network, self._sent_as = words, network, sent_as
        self._recent, self._claims = recent, claims or Claims()
        self._unfinished, self._is_apart = unfinished or Unfinished(lambda _: False), False
        self._is_shared = False
        self._errand = context = errand(words, network, sent_as, deadline_s, self._deadline_ns)
        self._sides, self._answers = context.sides, BatchAnswers(len(words))
        self._balancing, self._full_reversals = balancing(words), full_reversals(words)
        self._local = LocalPosts(context, self._answers, self._redirect, self._relieve_local, self._balance_at_homes)

    @property
    def sides(self) -> Sides:
        """The debit group and credit group of each row, shape (n, 2)."""
        return self._sides

    def go_on_from(self, sides: Sides) -> None:
        """Record that an earlier attempt sent these rows to the groups in `sides` under a stale placement.

        An id that another transfer has used since then stays assigned to that transfer.
        """
        if self._recent:
            own = np.delete(np.arange(len(sides)), list(self._recent.note(self._words, sides)))
            self._recent.move(self._words[own], self._sides[own])

    async def run(self) -> BatchAnswers:
        """Post the batch of a single caller. Every row ends with an outcome or a fault, or is marked as stale."""
        if earlier := self._unfinished.again(self._words, self._sent_as.attempt):
            return await self._run_parts(earlier, None, self._deadline_s)
        classified = sort_chains(self._words, self._sides)
        claim, groups_to_check, contested_rows = self._begin(_NO_ROWS)
        try:
            await self._post(without(classified, contested_rows))
        finally:
            claim.end(None, self._doubts())
        if len(contested_rows):  # These rows go last, because the conflicting transfer may be in this same batch.
            await self._post_late(classified, contested_rows, groups_to_check)
        return self._answers

    async def run_shared(self, unfinished: Unfinished, tell: TellRows | None = None) -> BatchAnswers:
        """Post a batch that several callers share, and give slow rows a retryable fault instead of waiting for them.

        If some rows finish well before the others, `on_partial` is called with the results so far and those rows.
        """
        self._unfinished, self._is_shared = unfinished, True
        return await self._run_parts(unfinished.again(self._words, self._sent_as.attempt), tell, None)

    async def _run_parts(self, earlier: dict[int, Left], tell: TellRows | None, until_s: float | None) -> BatchAnswers:
        """Post the new rows and also wait for the rows that earlier requests started.

        See `BackgroundWork.wait_for_parts` for the arguments.
        """
        already_running = np.array(list(earlier), np.int64)
        classified = without(sort_chains(self._words, self._sides), already_running)
        claim, groups_to_check, contested_rows = self._begin(already_running)
        parts = begin(self._works(without(classified, contested_rows)))
        for part in parts:
            part.task.add_done_callback(partial(self._end_part, claim, part.rows))
        if len(contested_rows):
            groups = {*self._sides[contested_rows].flat}.union(*groups_to_check.values())
            parts += begin([Work(contested_rows, groups, self._post_late(classified, contested_rows, groups_to_check))])
        report_partial = None if tell is None else partial(tell, self._answers)
        return await self._unfinished.settle(
            self._words, self._answers, parts, earlier, report_partial, until_s=until_s
        )

    # ---- Rows that need money from other buckets ----

    async def _relieve_local(self, group: int, units: list[Unit]) -> None:
        rows = np.sort(np.concatenate([unit.rows for unit in units]))
        for unit in units:
            unit.rows = np.searchsorted(rows, unit.rows)
        await self._outlast(rows, lambda detached: detached._local.settle(group, units, self._deadline_s))

    async def _outlast(self, rows: Rows, begin: "Callable[[BatchRun], Awaitable[asyncio.Task[None] | None]]") -> None:
        """Post some rows in a detached run that can continue after this request's deadline.

        Funding a bucket takes several round trips, and a retry may have no more time than this request had. The
        detached run holds only these rows, because thousands of such runs can exist at once. `start` returns the task
        that is still running at the deadline, or None.
        """
        extended_deadline_s, unfinished, transfers = self._deadline_s + GOES_ON_S, self._unfinished, self._words[rows]
        detached = BatchRun(
            transfers, self._network, self._sent_as, extended_deadline_s, None, self._claims, unfinished
        )
        detached._is_apart, continuing = True, None
        claim, _ = self._claims.claim(transfers, self._sides[rows])
        try:
            continuing = await begin(detached)
        finally:
            if continuing is None:
                claim.end(None, detached._doubts())
            else:
                continuing.add_done_callback(lambda _: claim.end(None, detached._doubts()))
        unfinished_rows = self._answers.take_apart(rows, detached._answers)
        if continuing is None:
            return
        is_full = unfinished.rows >= ROWS_MAX
        if is_full:
            continuing.cancel()
        by_accounts = defaultdict[bytes, list[int]](list)
        for index in unfinished_rows.tolist():
            by_accounts[transfers[index, 2:6].tobytes()].append(index)
        for accounts, indexes in by_accounts.items():
            pending_fault = partial(self._network.splits.funds.hindrance, accounts[:16], accounts[16:])
            if not is_full:
                unfinished.leave(
                    transfers,
                    detached._answers,
                    Part(np.array(indexes), {*detached._sides[indexes].flat}, continuing, pending_fault),
                )
            self._answers.fail(rows[indexes], pending_fault())

    async def _post(self, found: Sorted) -> None:
        await _all([work.run for work in self._works(found)])

    def _only(self, found: Sorted, rows: Rows) -> Sorted:
        return without(found, np.setdiff1d(np.arange(len(self._words)), rows))

    # ---- Ids that other groups may have on record ----

    def _begin(self, known: Rows) -> tuple[Claim, Asked, Rows]:
        """Claim the ids of all rows except `already_running`.

        Returns the claim, the groups that may have some of the ids for different transfers, and the rows of the chains
        with such ids. Those rows are left unclaimed.
        """
        earlier_groups = self._recent.note(self._words, self._sides) if self._recent else {}
        claim, conflicts = self._claims.claim(self._words, self._sides)
        if len(known):
            claim.end(known)
        if not earlier_groups and not conflicts:
            return claim, {}, _NO_ROWS
        groups_to_check = {
            row: {*conflicts.get(row, ()), *earlier_groups.get(row, ())}
            for row in {*earlier_groups, *conflicts}.difference(known.tolist())
        }
        contested_rows = whole_chains(self._words, np.array(sorted(groups_to_check), np.int64))
        claim.end(contested_rows)
        return claim, groups_to_check, contested_rows

    async def _post_late(self, found: Sorted, late: Rows, asked: Asked) -> None:
        """Post the chains whose ids other groups may have on record.

        Those groups are queried first, and again for as long as a conflicting transfer is in progress.
        """
        loop, pause_s = asyncio.get_running_loop(), RIVAL_PAUSE_S_MIN
        while True:
            transfers, sides = self._words[late], self._sides[late]
            claim, conflicts = self._claims.claim(transfers, sides)
            earlier_groups = self._recent.note(transfers, sides) if self._recent else {}
            for index in {*earlier_groups, *conflicts}:
                asked.setdefault(int(late[index]), set()).update(
                    conflicts.get(index, ()), earlier_groups.get(index, ())
                )
            waiting = whole_chains(transfers, np.array(sorted(conflicts), np.int64)) if conflicts else _NO_ROWS
            claim.end(waiting)
            try:
                done, known_rows = await self._refuse_taken(
                    {row: asked[row] for row in late.tolist() if asked.get(row)}
                )
                claim.end(np.flatnonzero(np.isin(late, done)))
                postable_rows = np.setdiff1d(np.delete(late, waiting), done)
                if self._recent and len(new_rows := np.setdiff1d(postable_rows, known_rows)):
                    self._recent.move(self._words[new_rows], self._sides[new_rows])
                if len(postable_rows):
                    await self._post(self._only(found, postable_rows))
            finally:
                claim.end(None, self._doubts(late))
            late = np.setdiff1d(late[waiting], done)
            if not len(late):
                return
            if loop.time() + pause_s >= self._deadline_s:
                self._answers.fail(late, _UNDER_WAY)
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RIVAL_PAUSE_S_MAX)

    def _doubts(self, rows: Rows | None = None) -> Rows:
        """Return the rows that have no outcome but may still be logged, as indexes into `rows` or into the
        whole batch.
        """
        outcomes = self._answers.results["outcome"]
        without_outcome = np.flatnonzero((outcomes if rows is None else outcomes[rows]) == 0)
        if not len(without_outcome):
            return _NO_ROWS
        numbers = (without_outcome if rows is None else rows[without_outcome]).tolist()
        return without_outcome[[self._answers.is_in_doubt(row) for row in numbers]]

    def _end_part(self, claim: Claim, rows: Rows, _: "asyncio.Task[None]") -> None:
        claim.end(rows, rows[self._doubts(rows)])

    def _works(self, found: Sorted) -> list[Work]:
        """Return one unit of work for each part of a classified batch."""
        post = self._post_balancing if len(self._balancing) else self._local.post
        works = [Work(rows, {group}, post(group, rows)) for group, rows in found.local.items()]
        for pair_part in found.batched:
            groups = {pair_part.other, pair_part.decider}
            works += [Work(part.rows, groups, self._post_batched(part)) for part in _cut(pair_part)]
        works += [Work(rows, {*self._sides[rows].flat}, self._post_individual(rows)) for rows in found.individual]
        return works

    async def _refuse_taken(self, asked: Asked) -> tuple[Rows, Rows]:
        """Refuse the chains whose ids other groups have on record for different transfers.

        Returns the rows that are finished, and all rows whose ids those groups know.
        """
        if not asked:
            return _NO_ROWS, _NO_ROWS
        try:
            id_conflicts, known_rows = await find_taken(self._errand, asked)
            for conflict in id_conflicts:
                sides = tuple(Side(*side) for side in self._sides[conflict.rows].tolist())
                own = chain_of(self._words[conflict.rows].tobytes(), Plan(sides, sides[-1].credit))
                driver = IndividualChain(own, self._network.sender_of, self._sent_as, self._deadline_ns)
                self._answers.take_individual(conflict.rows, driver, conflict.logged, replayed=False)
                await self._burn_rest(conflict.rows, driver, conflict.logged)
        except CallFailed as failed:  # The lookup or the refusal is incomplete, so post none of these.
            rows = whole_chains(self._words, np.array(sorted(asked)))
            self._answers.fail(rows, failed.fault)
            return rows, rows
        return np.concatenate([_NO_ROWS, *(conflict.rows for conflict in id_conflicts)]), np.array(
            sorted(known_rows), np.int64
        )

    async def _post_balancing(self, group: int, rows: Rows) -> None:
        """Post the rows of one group, some of which may be balancing transfers.

        Balancing transfers that the group cannot validate from its own bucket are posted last.
        """
        rows = await self._not_split_since(rows, self._balancing, in_order=not self._is_shared)
        splits = self._network.splits
        balancing_rows, units = np.intersect1d(rows, self._balancing), list[Unit]()
        try:
            units = await owing_units(self._words, balancing_rows, group, splits, self._deadline_s)
        except CallFailed as failed:
            self._answers.fail(postponed := self._put_off(rows, balancing_rows, not self._is_shared), failed.fault)
            rows = _but(rows, postponed)
        if len(rows := _but(rows, np.concatenate([_NO_ROWS, *(unit.rows for unit in units)]))):
            await self._local.post(group, rows)
        if units:
            await self._relieve_local(group, units)

    async def _balance_at_homes(self, group: int, rows: Rows) -> None:
        """Post a balancing transfer that draws on an overdraft, which only the account's home group has.

        The home group prepares the transfer, so that two transfers cannot use the same overdraft. `group` stays the
        coordinator, as in every other attempt. Raises `CallFailed`.
        """
        homes = Side(*self._network.homes_of(self._words[rows])[0].tolist())
        own = chain_of(self._words[rows].tobytes(), Plan((homes,), group))
        driver = IndividualChain(own, self._network.sender_of, self._sent_as, self._deadline_ns)
        try:
            if not own.crosses:
                raise CallFailed(OUT_OF_REACH)
            decided = await self._paid(rows, driver, measures=True)
        finally:
            self._answers.recorded.update(rows.tolist() if driver.may_be_on_record else ())
        self._network.background.send(len(rows), driver.to_the_end)
        self._answers.take_individual(rows, driver, decided, replayed=False)

    async def _not_split_since(self, rows: Rows, checked: Rows, *, in_order: bool = False) -> Rows:
        """Return the rows that may be sent under this batch's map of split accounts.

        `checked` are the rows that a group would judge by its own bucket alone, without answering SHORT. Such a row is
        marked stale if one of its accounts was split after the map was read, and gets a fault if the lookup fails.
        """
        rows_to_check = np.intersect1d(rows, checked)
        try:
            newest, batch_map = await self._newest_map(self._words[rows_to_check]), self._network.splits.map
        except CallFailed as failed:
            self._answers.fail(postponed := self._put_off(rows, rows_to_check, in_order), failed.fault)
            return _but(rows, postponed)
        newly_split = {split.account for split in newest.splits[len(batch_map) :]}
        stale = [
            row
            for row in rows_to_check.tolist()
            if any(self._words[row, word : word + 2].tobytes() in newly_split for word in (2, 4))
        ]
        postponed = self._put_off(rows, np.array(stale, np.int64), in_order)
        self._answers.stale += postponed.tolist()
        return _but(rows, postponed)

    def _put_off(self, rows: Rows, some: Rows, in_order: bool) -> Rows:
        """Return the rows to postpone together with `blocked`: their whole chains and, if `in_order`, all later
        rows.
        """
        if not len(some):
            return some
        chains = whole_chains(self._words, some)
        return rows[rows >= chains[0]] if in_order else chains

    async def _newest_map(self, words: Words) -> SplitMap:
        """Return a split map that includes every account of these rows that is split by now. Raises `CallFailed`."""
        accounts = {words[row, word : word + 2].tobytes() for row in range(len(words)) for word in (2, 4)}
        return await self._network.splits.find(sorted(accounts), self._deadline_s)

    async def _redirect(self, chains: Sequence[Rows]) -> None:
        await _all([self._post_individual(chain, redirected=True) for chain in chains])

    # ---- The single-transfer path and the vectorized path ----

    async def _post_batched(self, part: BatchedPart) -> None:
        rows = part.rows
        if len(self._balancing) or len(self._full_reversals):
            rows = await self._not_split_since(rows, np.union1d(self._balancing, self._full_reversals))
        if not len(rows):
            return
        try:
            senders = Ways(self._network.sender_of(part.other), self._network.sender_of(part.decider))
        except CallFailed as failed:
            self._answers.fail(rows, failed.fault)
            return
        transfers = self._words[rows]
        if len(rows) == 1:
            single = LoneRun(transfers, senders, self._sent_as, self._deadline_ns, self._reroutes)
            if await single.until_answered(self._deadline_s):
                interval_s = SOON_S if single.has_hold else TOGETHER_S
                self._network.background.send(single.rows_left, single.to_the_end, interval_s)
                self._answers.take_lone(int(rows[0]), single, part.decider)
                return
            run = await single.whole_run(self._deadline_s)
        else:
            run = BatchedRun(transfers, senders, TABLE, self._sent_as, self._deadline_ns, self._reroutes)
        await run.until_answered(self._deadline_s)
        self._network.background.send(run.rows_left(), run.to_the_end, SOON_S if run.has_holds else TOGETHER_S)
        self._answers.take_batched(rows, run, part.decider)
        await _all(
            [
                self._post_individual(
                    rows[index : index + 1], replayed=bool(run.replayed[index]), begun=run.is_begun(index)
                )
                for index in run.individual
            ]
        )

    async def _reroutes(self, words: Words) -> npt.NDArray[np.bool_]:
        """Return a mask of the rows that now run in one group, because an account was split after this batch's map was
        read.

        Raises `CallFailed`.
        """
        newest = await self._newest_map(words)
        if newest is self._network.splits.map:
            return np.zeros(len(words), np.bool_)
        homes = self._network.homes_of(words)
        by_map = newest.routed(words, homes).by_map
        return np.zeros(len(words), np.bool_) if by_map is None else by_map

    # ---- The general path ----

    async def _paid(self, rows: Rows, driven: IndividualChain, *, measures: bool = False) -> ChainState:
        """Drive a transaction to its decision, and fund any underfunded buckets on the way.

        Raises `CallFailed` or `OriginalElsewhere`. Only a detached run funds buckets; any other run raises
        `BucketUnderfunded`.
        """
        relief = ChainRelief(driven, self._network.splits.funds, self._network.splits.read_rests)
        is_known = partial(self._is_known, rows, driven.own.groups)
        try:
            unfunded = await relief.find_reversal_buckets(self._network.splits, self._deadline_s)
            if unfunded and not self._is_apart:
                raise ShortAt(driven.own, driven.own.decider, 0, 0)
            if measures:
                await relief.measure(self._network.splits.map, self._deadline_s)
            elif await relief.is_out_of_reach(self._network.splits, is_known, self._deadline_s):
                raise CallFailed(IN_ANOTHER_BUCKET)
            await relief.fund_reversal(unfunded, self._deadline_s)
            return await self._relieved(driven, relief)
        except CallFailed as failed:
            raise driven.doubted(failed) from failed
        finally:
            relief.done()

    async def _relieved(self, driven: IndividualChain, relief: ChainRelief) -> ChainState:
        if not self._is_apart:
            return await driven.until_answered(self._deadline_s)
        for _ in range(PULLS_MAX):
            try:
                return await driven.until_answered(self._deadline_s)
            except ShortAt as caught:
                underfunded = caught
            ruling = await relief.relieve(underfunded, self._deadline_s)
            is_measured = bool(driven.measured) and underfunded.chain.digest == driven.own.digest
            if ruling.verdict is Verdict.REFUSE:
                await driven.refuse(underfunded.chain, Outcome(underfunded.reason), underfunded.leg, self._deadline_s)
            elif is_measured and ruling.verdict is not Verdict.OUT_OF_REACH:
                driven.measured[underfunded.group] = underfunded.reason, ruling
            elif ruling.verdict is not Verdict.ASK_AGAIN:
                await self._give_up(driven, underfunded.chain)
        raise CallFailed(contended())

    async def _give_up(self, driven: IndividualChain, chain: Chain) -> None:
        """End a transaction that cannot be funded under its plan.

        If a group has prepared it, the transaction is aborted. Otherwise this raises `CallFailed`. A balancing transfer
        whose account was split in the meantime gets a stale-placement fault, so that it is planned again with the
        newest map.
        """
        if driven.states:
            await driven.refuse(chain, Outcome.CHAIN_ABORTED, 0, self._deadline_s)
            return
        if driven.measured or driven.own.legs > 1:
            raise CallFailed(OUT_OF_REACH if driven.measured else IN_ANOTHER_BUCKET)
        await self._network.splits.find(
            [driven.own.rows[offset : offset + 16] for offset in (16, 32)], self._deadline_s
        )
        raise CallFailed(
            stale_placement(
                "an account was split while this balancing transfer was in progress; retry with the same id"
            )
        )

    async def _post_individual(
        self, rows: Rows, *, redirected: bool = False, replayed: bool = False, begun: bool = False
    ) -> None:
        def continue_detached(apart: BatchRun) -> "Awaitable[asyncio.Task[None] | None]":
            attempt = apart._post_individual(
                np.arange(len(rows)), redirected=redirected, replayed=replayed, begun=begun
            )
            return outlasting(attempt, self._deadline_s)

        try:
            await self._drive(rows, redirected, replayed, begun)
        except CallFailed as failed:
            self._answers.fail(rows, failed.fault)
        except ShortAt as underfunded:
            begun |= underfunded.is_begun
            await self._outlast(rows, continue_detached)

    async def _drive(self, rows: Rows, redirected: bool, replayed: bool, begun: bool) -> None:
        """Plan a transaction and drive it to its outcome, planning again whenever a group reveals an original's
        plan.
        """
        planner = Layout(self._words[rows].tobytes(), [Side(*side) for side in self._sides[rows].tolist()])
        if planner.followed and (redirected or planner.legs > 1):
            await ask_originals(planner, self._network.sender_of, self._sent_as, self._deadline_s)
        for _ in range(LAYOUTS_MAX):
            await self._join_followers(rows, planner)
            driver = await self._laid_out(planner, redirected)
            driver.is_begun, driver.replayed = begun, False if begun and driver.replayed is None else driver.replayed
            if not driver.states and not driver.own.crosses and not redirected:
                redirected = await self._local.drive(rows, driver.own)
                if not redirected:
                    return
                await ask_originals(planner, self._network.sender_of, self._sent_as, self._deadline_s)
                continue
            try:
                if planner.followed and driver.own.crosses:
                    await self._tell_of_buckets(rows, driver.own)
                decided = await self._paid(rows, driver)
            except OriginalElsewhere as elsewhere:
                planner.learn(elsewhere.chain)
                continue
            except ShortAt as underfunded:
                underfunded.is_begun = driver.replayed is False
                raise
            finally:
                self._answers.recorded.update(rows.tolist() if driver.may_be_on_record else ())
            self._network.background.send(len(rows), driver.to_the_end)
            self._answers.take_individual(rows, driver, decided, replayed=replayed)
            await self._burn_rest(rows, driver, decided)
            return
        raise CallFailed(CHANGING)

    async def _join_followers(self, rows: Rows, layout: Layout) -> None:
        """Move a chain's legs onto the buckets where its original transfers ran.

        The legs stay at home if a home group that the new plan omits already has one of the ids, from another transfer
        or from an earlier attempt. Raises `CallFailed`.
        """
        accounts_off_home = layout.away()
        layout.joined = (
            layout.beside_followers(await self._network.splits.find(accounts_off_home, self._deadline_s))
            if accounts_off_home
            else {}
        )
        if not layout.joined or isinstance(own := layout.own(), ChainFault):
            return
        if await self._is_known(rows, set(self._sides[rows].reshape(-1).tolist()).difference(own.groups)):
            layout.joined = {}
        elif self._recent:
            self._recent.move(self._words[rows], np.array(own.plan.sides, np.uint16))

    async def _is_known(self, rows: Rows, groups: Collection[int]) -> bool:
        """Return whether any of `groups` has the id of any of `rows` on record. Raises `CallFailed`."""
        return bool((await find_taken(self._errand, dict.fromkeys(rows.tolist(), groups))).known)

    async def _tell_of_buckets(self, rows: Rows, own: Chain) -> None:
        """Create the participants' buckets for split accounts that this transaction uses outside their home groups.

        A dependent transfer can run on such a bucket because its original did. A group without its own bucket would
        conclude that the account has moved and that the plan is stale. Raises `CallFailed`.
        """
        is_off_home = np.array(own.plan.sides, np.uint16) != self._sides[rows]
        if not is_off_home.any():
            return
        accounts = {id_words.tobytes() for id_words in self._words[rows, 2:6].reshape(-1, 2)[is_off_home.reshape(-1)]}
        splits, until_s = self._network.splits, self._deadline_s
        newest = await splits.find(sorted(accounts), until_s)
        split = sorted(account for account in accounts if account in newest)
        await asyncio.gather(*(splits.complete(group, split, until_s) for group in own.others))

    async def _burn_rest(self, rows: Rows, driven: IndividualChain, decided: ChainState) -> None:
        """Record the unused ids of a chain with an id conflict as refused, in every group that their legs touch."""
        if len(rows) == 1 or decided.chain.rows == driven.own.rows:
            return
        unused_legs = [
            leg for leg, outcome in enumerate(outcomes(driven.own, decided)) if outcome is Outcome.CHAIN_FAILED
        ]
        if unused_legs:
            sides = tuple(driven.own.plan.sides[leg] for leg in unused_legs)
            transfers = self._words[rows[unused_legs]]
            transfers[-1, 15] &= ~LINKED_BIT
            unused = chain_of(transfers.tobytes(), Plan(sides, sides[-1].credit))
            refusal_driver = IndividualChain(unused, self._network.sender_of, self._sent_as, self._deadline_ns)
            self._answers.take_burned(rows[unused_legs], unused, await refusal_driver.burn(self._deadline_s))

    async def _laid_out(self, layout: Layout, redirected: bool) -> IndividualChain:
        own, network = layout.own(), self._network
        # An earlier attempt may have been planned when less was known, or before accounts moved.
        if isinstance(own, ChainFault):
            earlier = await ask_earlier(layout, network.sender_of, self._sent_as, self._deadline_s, self._deadline_ns)
            if earlier is None:
                raise CallFailed(chain_fault(own))
            return earlier
        driver = IndividualChain(own, network.sender_of, self._sent_as, self._deadline_ns)
        driver.astray_leg = layout.astray_leg
        if layout.missing_leg is not None and (own.crosses or redirected):
            await driver.refuse_missing(layout.missing_leg, self._deadline_s)
        return driver


def _but(rows: Rows, others: Rows) -> Rows:
    return np.setdiff1d(rows, others) if len(rows) and len(others) else rows


def _cut(part: BatchedPart) -> list[BatchedPart]:
    parts = -(-len(part.rows) // BATCHED_RUN_ROWS_MAX)
    return [part] if parts == 1 else [part._replace(rows=rows) for rows in np.array_split(part.rows, parts)]


async def _all(work: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines concurrently. A single coroutine is awaited directly, which saves creating a task."""
    if len(work) == 1:
        await work[0]
    elif work:
        async with asyncio.TaskGroup() as group:
            for coroutine in work:
                group.create_task(coroutine)
