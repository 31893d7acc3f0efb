"""A batch of transfers over any number of groups: every chain on its way at once, the answers in order."""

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
"""A larger part is cut into equal ones, so that its first rows are decided while the last ones are being reserved. What
a batch sends one way, a half of it or so, goes whole: a log record by itself costs much of what its steps do."""
LAYOUTS_MAX: Final = 8
"""How often one chain is laid out anew for what is learned of its originals."""
NS_PER_S: Final = 1_000_000_000
RIVAL_PAUSE_S_MIN: Final = 0.005
RIVAL_PAUSE_S_MAX: Final = 0.1
"""How often it is looked whether another transfer with the same id has ended."""
_NO_ROWS: Final = np.empty(0, np.int64)
_UNDER_WAY: Final = unavailable(
    Reason.DEADLINE_PASSED,
    "another transfer with this id is on its way, and its outcome is not known yet; nothing of this one was posted: "
    "ask again shortly",
)

TellRows: TypeAlias = Callable[[BatchAnswers, Rows], None]
ABORTS_AFTER_S: Final = 30.0
"""What waits for a silent group is not aborted sooner, however short the call's deadline is: who waits longer asks
again with calls of a few seconds each, and would find money refused that is there."""

Asked: TypeAlias = dict[int, set[int]]
"""By row, the groups that may have its id for another transfer."""


class BatchRun:
    """One batch on its way: valid rows, shape (n, 16), in which no chain is cut."""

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
        """`deadline_s` is on the loop's clock. recent, claims, unfinished: the router's."""
        left_s = deadline_s - asyncio.get_running_loop().time()
        self._deadline_s = deadline_s
        self._deadline_ns = time.time_ns() + int(max(left_s, ABORTS_AFTER_S) * NS_PER_S)
        self._words, self._network, self._sent_as = words, network, sent_as
        self._recent, self._claims = recent, claims or Claims()
        self._unfinished, self._is_apart = unfinished or Unfinished(lambda _: False), False
        self._is_shared = False
        self._errand = posted = errand(words, network, sent_as, deadline_s, self._deadline_ns)
        self._sides, self._answers = posted.sides, BatchAnswers(len(words))
        self._balancing, self._full_reversals = balancing(words), full_reversals(words)
        self._local = LocalPosts(posted, self._answers, self._redirect, self._relieve_local, self._balance_at_homes)

    @property
    def sides(self) -> Sides:
        """The groups that each row goes to."""
        return self._sides

    def go_on_from(self, sides: Sides) -> None:
        """Note that these rows were sent to those groups in vain; ids that others have used since stay theirs."""
        if self._recent:
            own = np.delete(np.arange(len(sides)), list(self._recent.note(self._words, sides)))
            self._recent.move(self._words[own], self._sides[own])

    async def run(self) -> BatchAnswers:
        """Give every row an outcome, or a fault, or call it stale."""
        if earlier := self._unfinished.again(self._words, self._sent_as.attempt):
            return await self._run_parts(earlier, None, self._deadline_s)
        found = sort_chains(self._words, self._sides)
        claim, asked, late = self._begin(_NO_ROWS)
        try:
            await self._post(without(found, late))
        finally:
            claim.end(None, self._doubts())
        if len(late):  # perhaps for this very batch
            await self._post_late(found, late, asked)
        return self._answers

    async def run_shared(self, unfinished: Unfinished, tell: TellRows | None = None) -> BatchAnswers:
        """The same for the rows of several callers: what is held up has a fault for now. tell: called with the answers
        so far, and which rows have theirs, where others take longer."""
        self._unfinished, self._is_shared = unfinished, True
        return await self._run_parts(unfinished.again(self._words, self._sent_as.attempt), tell, None)

    async def _run_parts(self, earlier: dict[int, Left], tell: TellRows | None, until_s: float | None) -> BatchAnswers:
        """Do so side by side with what earlier calls have begun; the last three arguments: see `Unfinished.settle`."""
        known = np.array(list(earlier), np.int64)
        found = without(sort_chains(self._words, self._sides), known)
        claim, asked, late = self._begin(known)
        parts = begin(self._works(without(found, late)))
        for part in parts:
            part.task.add_done_callback(partial(self._end_part, claim, part.rows))
        if len(late):
            groups = {*self._sides[late].flat}.union(*asked.values())
            parts += begin([Work(late, groups, self._post_late(found, late, asked))])
        told = None if tell is None else partial(tell, self._answers)
        return await self._unfinished.settle(self._words, self._answers, parts, earlier, told, until_s=until_s)

    # ---- what needs money from other buckets ----

    async def _relieve_local(self, group: int, units: list[Unit]) -> None:
        rows = np.sort(np.concatenate([unit.rows for unit in units]))
        for unit in units:
            unit.rows = np.searchsorted(rows, unit.rows)
        await self._outlast(rows, lambda apart: apart._local.settle(group, units, self._deadline_s))

    async def _outlast(self, rows: Rows, begin: "Callable[[BatchRun], Awaitable[asyncio.Task[None] | None]]") -> None:
        """Let a run of its own post some rows, which goes on where there is no time left here: groups have to be asked
        several times for the money, and whoever asks again may have no more time. It has no other rows: thousands may
        go on. begin: returns what goes on."""
        later_s, unfinished, words = self._deadline_s + GOES_ON_S, self._unfinished, self._words[rows]
        apart = BatchRun(words, self._network, self._sent_as, later_s, None, self._claims, unfinished)
        apart._is_apart, left = True, None
        claim, _ = self._claims.claim(words, self._sides[rows])
        try:
            left = await begin(apart)
        finally:
            if left is None:
                claim.end(None, apart._doubts())
            else:
                left.add_done_callback(lambda _: claim.end(None, apart._doubts()))
        undone = self._answers.take_apart(rows, apart._answers)
        if left is None:
            return
        is_full = unfinished.rows >= ROWS_MAX
        if is_full:
            left.cancel()
        by_accounts = defaultdict[bytes, list[int]](list)
        for at in undone.tolist():
            by_accounts[words[at, 2:6].tobytes()].append(at)
        for accounts, alike in by_accounts.items():
            why = partial(self._network.splits.funds.hindrance, accounts[:16], accounts[16:])
            if not is_full:
                unfinished.leave(words, apart._answers, Part(np.array(alike), {*apart._sides[alike].flat}, left, why))
            self._answers.fail(rows[alike], why())

    async def _post(self, found: Sorted) -> None:
        await _all([work.run for work in self._works(found)])

    def _only(self, found: Sorted, rows: Rows) -> Sorted:
        return without(found, np.setdiff1d(np.arange(len(self._words)), rows))

    # ---- ids that other groups may have ----

    def _begin(self, known: Rows) -> tuple[Claim, Asked, Rows]:
        """Claim the ids of all rows but the `known` ones. Return also which groups may have some of them for other
        transfers, and the rows of these chains: they are not claimed yet."""
        went_to = self._recent.note(self._words, self._sides) if self._recent else {}
        claim, rivals = self._claims.claim(self._words, self._sides)
        if len(known):
            claim.end(known)
        if not went_to and not rivals:
            return claim, {}, _NO_ROWS
        asked = {
            row: {*rivals.get(row, ()), *went_to.get(row, ())} for row in {*went_to, *rivals}.difference(known.tolist())
        }
        late = whole_chains(self._words, np.array(sorted(asked), np.int64))
        claim.end(late)
        return claim, asked, late

    async def _post_late(self, found: Sorted, late: Rows, asked: Asked) -> None:
        """Post chains with ids that other groups may have: these are asked first, and again while such a transfer is on
        its way."""
        loop, pause_s = asyncio.get_running_loop(), RIVAL_PAUSE_S_MIN
        while True:
            words, sides = self._words[late], self._sides[late]
            claim, rivals = self._claims.claim(words, sides)
            went_to = self._recent.note(words, sides) if self._recent else {}
            for at in {*went_to, *rivals}:
                asked.setdefault(int(late[at]), set()).update(rivals.get(at, ()), went_to.get(at, ()))
            waiting = whole_chains(words, np.array(sorted(rivals), np.int64)) if rivals else _NO_ROWS
            claim.end(waiting)
            try:
                done, known = await self._refuse_taken({row: asked[row] for row in late.tolist() if asked.get(row)})
                claim.end(np.flatnonzero(np.isin(late, done)))
                free = np.setdiff1d(np.delete(late, waiting), done)
                if self._recent and len(new := np.setdiff1d(free, known)):
                    self._recent.move(self._words[new], self._sides[new])
                if len(free):
                    await self._post(self._only(found, free))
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
        """Return which of some rows, or of all, may be logged later, by their places among them."""
        outcomes = self._answers.results["outcome"]
        unsaid = np.flatnonzero((outcomes if rows is None else outcomes[rows]) == 0)
        if not len(unsaid):
            return _NO_ROWS
        numbers = (unsaid if rows is None else rows[unsaid]).tolist()
        return unsaid[[self._answers.is_in_doubt(row) for row in numbers]]

    def _end_part(self, claim: Claim, rows: Rows, _: "asyncio.Task[None]") -> None:
        claim.end(rows, rows[self._doubts(rows)])

    def _works(self, found: Sorted) -> list[Work]:
        """Return what is to be done for each part of a batch."""
        post = self._post_balancing if len(self._balancing) else self._local.post
        works = [Work(rows, {group}, post(group, rows)) for group, rows in found.local.items()]
        for whole in found.batched:
            groups = {whole.other, whole.decider}
            works += [Work(part.rows, groups, self._post_batched(part)) for part in _cut(whole)]
        works += [Work(rows, {*self._sides[rows].flat}, self._post_individual(rows)) for rows in found.individual]
        return works

    async def _refuse_taken(self, asked: Asked) -> tuple[Rows, Rows]:
        """Answer chains whose ids other groups have for other transfers; return their rows, and all whose ids they
        have."""
        if not asked:
            return _NO_ROWS, _NO_ROWS
        try:
            taken, known = await find_taken(self._errand, asked)
            for one in taken:
                sides = tuple(Side(*side) for side in self._sides[one.rows].tolist())
                own = chain_of(self._words[one.rows].tobytes(), Plan(sides, sides[-1].credit))
                driven = IndividualChain(own, self._network.sender_of, self._sent_as, self._deadline_ns)
                self._answers.take_individual(one.rows, driven, one.logged, replayed=False)
                await self._burn_rest(one.rows, driven, one.logged)
        except CallFailed as failed:  # not known, or not burned everywhere: nothing of these is posted
            rows = whole_chains(self._words, np.array(sorted(asked)))
            self._answers.fail(rows, failed.fault)
            return rows, rows
        return np.concatenate([_NO_ROWS, *(one.rows for one in taken)]), np.array(sorted(known), np.int64)

    async def _post_balancing(self, group: int, rows: Rows) -> None:
        """Post rows that lie in one group, of which some may balance: those that it cannot judge by itself last."""
        rows = await self._not_split_since(rows, self._balancing, in_order=not self._is_shared)
        splits = self._network.splits
        asked, units = np.intersect1d(rows, self._balancing), list[Unit]()
        try:
            units = await owing_units(self._words, asked, group, splits, self._deadline_s)
        except CallFailed as failed:
            self._answers.fail(put_off := self._put_off(rows, asked, not self._is_shared), failed.fault)
            rows = _but(rows, put_off)
        if len(rows := _but(rows, np.concatenate([_NO_ROWS, *(unit.rows for unit in units)]))):
            await self._local.post(group, rows)
        if units:
            await self._relieve_local(group, units)

    async def _balance_at_homes(self, group: int, rows: Rows) -> None:
        """Post a transfer that balances an overdraft, which only its account's home has. That group secures it, so that
        no two take the same; the transfer's own group decides, as of any other attempt. Raises `CallFailed`."""
        homes = Side(*self._network.homes_of(self._words[rows])[0].tolist())
        own = chain_of(self._words[rows].tobytes(), Plan((homes,), group))
        driven = IndividualChain(own, self._network.sender_of, self._sent_as, self._deadline_ns)
        try:
            if not own.crosses:
                raise CallFailed(OUT_OF_REACH)
            decided = await self._paid(rows, driven, measures=True)
        finally:
            self._answers.recorded.update(rows.tolist() if driven.may_be_on_record else ())
        self._network.background.send(len(rows), driven.to_the_end)
        self._answers.take_individual(rows, driven, decided, replayed=False)

    async def _not_split_since(self, rows: Rows, checked: Rows, *, in_order: bool = False) -> Rows:
        """Return the rows that may be sent under this batch's map of split accounts.

        `checked` are the rows that a group would judge by its own bucket alone, without answering SHORT. Such a row is
        marked stale if one of its accounts was split after the map was read, and gets a fault if the lookup fails.
        """
        asked = np.intersect1d(rows, checked)
        try:
            newest, own = await self._newest_map(self._words[asked]), self._network.splits.map
        except CallFailed as failed:
            self._answers.fail(put_off := self._put_off(rows, asked, in_order), failed.fault)
            return _but(rows, put_off)
        new = {one.account for one in newest.splits[len(own) :]}
        stale = [row for row in asked.tolist() if any(self._words[row, at : at + 2].tobytes() in new for at in (2, 4))]
        put_off = self._put_off(rows, np.array(stale, np.int64), in_order)
        self._answers.stale += put_off.tolist()
        return _but(rows, put_off)

    def _put_off(self, rows: Rows, some: Rows, in_order: bool) -> Rows:
        """Return the rows that cannot go without some of them: their chains; in_order: and all behind these."""
        if not len(some):
            return some
        chains = whole_chains(self._words, some)
        return rows[rows >= chains[0]] if in_order else chains

    async def _newest_map(self, words: Words) -> SplitMap:
        """Return a map that has the accounts of these rows that are split by now; raises `CallFailed`."""
        accounts = {words[at, word : word + 2].tobytes() for at in range(len(words)) for word in (2, 4)}
        return await self._network.splits.find(sorted(accounts), self._deadline_s)

    async def _redirect(self, chains: Sequence[Rows]) -> None:
        await _all([self._post_individual(chain, redirected=True) for chain in chains])

    # ---- batched chains ----

    async def _post_batched(self, part: BatchedPart) -> None:
        rows = part.rows
        if len(self._balancing) or len(self._full_reversals):
            rows = await self._not_split_since(rows, np.union1d(self._balancing, self._full_reversals))
        if not len(rows):
            return
        try:
            ways = Ways(self._network.sender_of(part.other), self._network.sender_of(part.decider))
        except CallFailed as failed:
            self._answers.fail(rows, failed.fault)
            return
        words = self._words[rows]
        if len(rows) == 1:
            lone = LoneRun(words, ways, self._sent_as, self._deadline_ns, self._reroutes)
            if await lone.until_answered(self._deadline_s):
                together_s = SOON_S if lone.has_hold else TOGETHER_S
                self._network.background.send(lone.rows_left, lone.to_the_end, together_s)
                self._answers.take_lone(int(rows[0]), lone, part.decider)
                return
            run = await lone.whole_run(self._deadline_s)
        else:
            run = BatchedRun(words, ways, TABLE, self._sent_as, self._deadline_ns, self._reroutes)
        await run.until_answered(self._deadline_s)
        self._network.background.send(run.rows_left(), run.to_the_end, SOON_S if run.has_holds else TOGETHER_S)
        self._answers.take_batched(rows, run, part.decider)
        await _all(
            [
                self._post_individual(rows[at : at + 1], replayed=bool(run.replayed[at]), begun=run.is_begun(at))
                for at in run.individual
            ]
        )

    async def _reroutes(self, words: Words) -> npt.NDArray[np.bool_]:
        """Return which rows run in one group by the newest map: their accounts were split since this one was read.
        Raises `CallFailed`."""
        newest = await self._newest_map(words)
        if newest is self._network.splits.map:
            return np.zeros(len(words), np.bool_)
        homes = self._network.homes_of(words)
        by_map = newest.routed(words, homes).by_map
        return np.zeros(len(words), np.bool_) if by_map is None else by_map

    # ---- all others ----

    async def _paid(self, rows: Rows, driven: IndividualChain, *, measures: bool = False) -> ChainState:
        """Drive a chain whose steps may meet buckets that are short; raises `CallFailed`, `OriginalElsewhere`, and, but
        for a run apart, `ShortAt`."""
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
                short = caught
            ruling = await relief.relieve(short, self._deadline_s)
            is_measured = bool(driven.measured) and short.chain.digest == driven.own.digest
            if ruling.verdict is Verdict.REFUSE:
                await driven.refuse(short.chain, Outcome(short.reason), short.leg, self._deadline_s)
            elif is_measured and ruling.verdict is not Verdict.OUT_OF_REACH:
                driven.measured[short.group] = short.reason, ruling
            elif ruling.verdict is not Verdict.ASK_AGAIN:
                await self._give_up(driven, short.chain)
        raise CallFailed(contended())

    async def _give_up(self, driven: IndividualChain, chain: Chain) -> None:
        """End what cannot be paid as it is laid out: with a fault, unless another group has reserved it. A balancing
        transfer whose account was split while it was on its way is laid out again, by the newest map.

        Raises `CallFailed`.
        """
        if driven.states:
            await driven.refuse(chain, Outcome.CHAIN_ABORTED, 0, self._deadline_s)
            return
        if driven.measured or driven.own.legs > 1:
            raise CallFailed(OUT_OF_REACH if driven.measured else IN_ANOTHER_BUCKET)
        await self._network.splits.find([driven.own.rows[at : at + 16] for at in (16, 32)], self._deadline_s)
        raise CallFailed(stale_placement("a balancing transfer was laid out before its account was split"))

    async def _post_individual(
        self, rows: Rows, *, redirected: bool = False, replayed: bool = False, begun: bool = False
    ) -> None:
        def going_on(apart: BatchRun) -> "Awaitable[asyncio.Task[None] | None]":
            again = apart._post_individual(np.arange(len(rows)), redirected=redirected, replayed=replayed, begun=begun)
            return outlasting(again, self._deadline_s)

        try:
            await self._drive(rows, redirected, replayed, begun)
        except CallFailed as failed:
            self._answers.fail(rows, failed.fault)
        except ShortAt as short:
            begun |= short.is_begun
            await self._outlast(rows, going_on)

    async def _drive(self, rows: Rows, redirected: bool, replayed: bool, begun: bool) -> None:
        """Lay a chain out, and again while more is learned of what it follows; drive it to its answer."""
        layout = Layout(self._words[rows].tobytes(), [Side(*side) for side in self._sides[rows].tolist()])
        if layout.followed and (redirected or layout.legs > 1):
            await ask_originals(layout, self._network.sender_of, self._sent_as, self._deadline_s)
        for _ in range(LAYOUTS_MAX):
            await self._join_followers(rows, layout)
            driven = await self._laid_out(layout, redirected)
            driven.is_begun, driven.replayed = begun, False if begun and driven.replayed is None else driven.replayed
            if not driven.states and not driven.own.crosses and not redirected:
                redirected = await self._local.drive(rows, driven.own)
                if not redirected:
                    return
                await ask_originals(layout, self._network.sender_of, self._sent_as, self._deadline_s)
                continue
            try:
                if layout.followed and driven.own.crosses:
                    await self._tell_of_buckets(rows, driven.own)
                decided = await self._paid(rows, driven)
            except OriginalElsewhere as elsewhere:
                layout.learn(elsewhere.chain)
                continue
            except ShortAt as short:
                short.is_begun = driven.replayed is False
                raise
            finally:
                self._answers.recorded.update(rows.tolist() if driven.may_be_on_record else ())
            self._network.background.send(len(rows), driven.to_the_end)
            self._answers.take_individual(rows, driven, decided, replayed=replayed)
            await self._burn_rest(rows, driven, decided)
            return
        raise CallFailed(CHANGING)

    async def _join_followers(self, rows: Rows, layout: Layout) -> None:
        """Let a chain run on the buckets where what it follows did, unless a home that it would leave out has one of
        its ids: of another transfer, or of an attempt that knew less. Raises `CallFailed`."""
        away = layout.away()
        layout.joined = layout.beside_followers(await self._network.splits.find(away, self._deadline_s)) if away else {}
        if not layout.joined or isinstance(own := layout.own(), ChainFault):
            return
        if await self._is_known(rows, set(self._sides[rows].reshape(-1).tolist()).difference(own.groups)):
            layout.joined = {}
        elif self._recent:
            self._recent.move(self._words[rows], np.array(own.plan.sides, np.uint16))

    async def _is_known(self, rows: Rows, groups: Collection[int]) -> bool:
        """Whether any of these groups has any of these ids on record; raises `CallFailed`."""
        return bool((await find_taken(self._errand, dict.fromkeys(rows.tolist(), groups))).known)

    async def _tell_of_buckets(self, rows: Rows, own: Chain) -> None:
        """Let all groups of a chain have their buckets of accounts of which it runs on one that is not at home, as what
        it follows did: without, a group takes that for the place of an account that has moved. Raises `CallFailed`."""
        away = np.array(own.plan.sides, np.uint16) != self._sides[rows]
        if not away.any():
            return
        accounts = {one.tobytes() for one in self._words[rows, 2:6].reshape(-1, 2)[away.reshape(-1)]}
        splits, until_s = self._network.splits, self._deadline_s
        newest = await splits.find(sorted(accounts), until_s)
        split = sorted(one for one in accounts if one in newest)
        await asyncio.gather(*(splits.complete(group, split, until_s) for group in own.others))

    async def _burn_rest(self, rows: Rows, driven: IndividualChain, decided: ChainState) -> None:
        """Burn the new ids of a chain that met a known one, in every group that their legs touch."""
        if len(rows) == 1 or decided.chain.rows == driven.own.rows:
            return
        new = [leg for leg, one in enumerate(outcomes(driven.own, decided)) if one is Outcome.CHAIN_FAILED]
        if new:
            sides = tuple(driven.own.plan.sides[leg] for leg in new)
            words = self._words[rows[new]]
            words[-1, 15] &= ~LINKED_BIT
            rest = chain_of(words.tobytes(), Plan(sides, sides[-1].credit))
            burning = IndividualChain(rest, self._network.sender_of, self._sent_as, self._deadline_ns)
            self._answers.take_burned(rows[new], rest, await burning.burn(self._deadline_s))

    async def _laid_out(self, layout: Layout, redirected: bool) -> IndividualChain:
        own, network = layout.own(), self._network
        if isinstance(own, ChainFault):  # it may have been laid out when less was known, or before accounts moved
            earlier = await ask_earlier(layout, network.sender_of, self._sent_as, self._deadline_s, self._deadline_ns)
            if earlier is None:
                raise CallFailed(chain_fault(own))
            return earlier
        driven = IndividualChain(own, network.sender_of, self._sent_as, self._deadline_ns)
        driven.astray_leg = layout.astray_leg
        if layout.missing_leg is not None and (own.crosses or redirected):
            await driven.refuse_missing(layout.missing_leg, self._deadline_s)
        return driven


def _but(rows: Rows, others: Rows) -> Rows:
    return np.setdiff1d(rows, others) if len(rows) and len(others) else rows


def _cut(part: BatchedPart) -> list[BatchedPart]:
    parts = -(-len(part.rows) // BATCHED_RUN_ROWS_MAX)
    return [part] if parts == 1 else [part._replace(rows=rows) for rows in np.array_split(part.rows, parts)]


async def _all(work: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Do everything side by side; what only one has to do needs no task of its own."""
    if len(work) == 1:
        await work[0]
    elif work:
        async with asyncio.TaskGroup() as group:
            for one in work:
                group.create_task(one)
