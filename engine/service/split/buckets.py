"""Creates, reads and checks this group's buckets. A bucket holds one group's part of a split account's balance."""

import asyncio
from collections import Counter
from collections.abc import Container, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from engine.core.accounts.controls import COPIED_BLOCK_FLAGS
from engine.core.apply.batch_io import NO_POSITION
from engine.core.bounds import BATCH_TRANSFERS_MAX, ID_BYTES
from engine.core.cross_group.kernel.open_transactions import PLAN
from engine.core.cross_group.states import Step
from engine.core.formats.records import (
    AMOUNT,
    CREATION_POSITION,
    CREDIT,
    DEBIT,
    FLAGS_WORD,
    ID,
    LAST_WORD,
    LEDGER_WORD,
    LINKED_BIT,
    RECORD_BYTES,
    RECORD_DTYPE,
    AccountFlag,
    Words,
    extract_kinds,
)
from engine.core.formats.records import Kind as RecordKind
from engine.core.formats.words import LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.accounts import BUCKET
from engine.core.kernel.reservations import REMAINING, ROWS
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import Outcome, ResultFlag, is_conflict
from engine.core.pinned_accounts import unpack_ids
from engine.core.split.bucket_digests import compute_digests, find_sections, hash_buckets
from engine.core.split.buckets import (
    BUCKET_COPIED_FLAGS,
    BUCKET_STATE,
    GROUP_SHIFT,
    PARTNER_SHIFT,
    PAUSING_FLAG,
    AccountPresence,
    add_balance_maxima,
    mask_debts,
    read_states_at,
)
from engine.core.split.pools import UNDECIDED_UNKNOWN, AccountSide, limited_side, plan_moves_to_home, reserved_in_bucket
from engine.core.value_counts import count_distinct_values
from engine.messages.batch import require_count, spread_over_chains
from engine.messages.responses import BatchResponse, Results
from engine.peer.v1.peer_service_pb2 import MergeBucketsResponse, ReadBucketsRequest, ReadBucketsResponse
from engine.rpc.faults import (
    CallFailed,
    Reason,
    after_unknown,
    invalid,
)
from engine.service.in_doubt.controls import find_stopped_transactions
from engine.service.pipeline.transfers import Transfers, words_of_results
from engine.service.pipeline.write import Caller, RouteCheck
from engine.service.reading.atomic_reads import CURRENT_STATE, read_after_transactions
from engine.service.recall.peers import REPEAT_AFTER_S
from engine.service.recall.turns import TURN_S_MAX
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenReferences
from engine.storage.journal.step_rows import read_row_steps
from postingengine.common.amounts import uint128
from postingengine.v1.types_pb2 import Consistency

BUCKETS_PAGE_MAX: Final = 4096
"""Maximum number of buckets per page of a bucket listing."""
ACCOUNTS_PER_SCAN: Final = 1 << 18
"""Number of accounts scanned per apply-thread job, which takes a few milliseconds."""
_STATE_WORDS: Final = BUCKET_STATE.itemsize // 8
_SHARE: Final = np.uint64(AccountFlag.SHARE << 16)
_BALANCE_LIMIT_FLAGS: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
_UNUSED_FIELDS: Final = ("amount_low", "amount_high", "effective_at", "timestamp", "outcome", "leg")
_STOP_FLAGS: Final = int(AccountFlag.FROZEN | AccountFlag.CLOSED) | COPIED_BLOCK_FLAGS


class BucketPage(NamedTuple):
    """One page of a listing of this group's buckets (its parts of split accounts), in order of creation."""

    states: npt.NDArray[np.void]
    """The state of each bucket on the page, with dtype `BUCKET_STATE`."""
    next_epoch: int
    """The epoch (journal position of creation) of the first bucket on the next page, or 0 on the last page."""


class BucketIndex:
    """An incremental index for listing this group's buckets of split accounts.

    It indexes share accounts, the internal accounts that are paired one to one with buckets. Use it only on the apply
    thread.
    """

    def __init__(self) -> None:
        self._reset(None)

    def _reset(self, ledger_state: LedgerState | None) -> None:
        self._ledger_state, self._scanned_count = ledger_state, 0
        self._heads: npt.NDArray[np.int64] = np.empty(0, np.int64)
        self._epochs: npt.NDArray[np.uint64] = np.empty(0, np.uint64)
        self._hashes: npt.NDArray[np.uint64] = np.empty(0, np.uint64)

    def scan_more(self, ledger_state: LedgerState) -> bool:
        """Scan the next chunk of the account table for buckets, and return whether the whole table is now indexed."""
        if ledger_state is not self._ledger_state or ledger_state.account_count < self._scanned_count:
            self._reset(ledger_state)
        rows = ledger_state.account_rows()
        chunk = rows[self._scanned_count : self._scanned_count + ACCOUNTS_PER_SCAN]
        if len(shares := chunk[chunk[:, FLAGS_WORD] & _SHARE != 0]):
            heads = (shares[:, FLAGS_WORD] >> PARTNER_SHIFT).astype(np.int64) - 1
            # Only a bucket's first share counts. A new group creates second shares, which all have the same epoch.
            first = np.sort(np.unique(heads, return_index=True)[1])
            first = first[~np.isin(heads[first], self._heads)]
            self._heads = np.append(self._heads, heads[first])
            self._epochs = np.append(self._epochs, shares[first, CREATION_POSITION])
            self._hashes = np.append(
                self._hashes, hash_buckets(rows[heads[first], ID : ID + 2], ledger_state.hash_seed)
            )
        self._scanned_count += len(chunk)
        return self._scanned_count == ledger_state.account_count

    def _scan_all(self, ledger_state: LedgerState) -> None:
        while not self.scan_more(ledger_state):
            pass

    def compute_digests(self, ledger_state: LedgerState) -> bytes:
        """Return the digests of this group's buckets (`engine.core.split.bucket_digests`)."""
        self._scan_all(ledger_state)
        return compute_digests(self._hashes, ledger_state.account_rows()[self._heads, LEDGER_WORD] >> SHIFT_32)

    def page(self, ledger_state: LedgerState, from_epoch: int, size: int, sections: bytes = b"") -> BucketPage:
        """Return up to `size` buckets of split accounts that were created at or after journal position `from_epoch`.

        If `sections` is not empty, only the buckets in those sections are listed.
        """
        self._scan_all(ledger_state)
        indexes = np.arange(np.searchsorted(self._epochs, np.uint64(from_epoch)), len(self._epochs))
        if sections:
            indexes = indexes[np.isin(find_sections(self._hashes[indexes]), np.frombuffer(sections, np.uint8))]
        states = read_states_at(ledger_state.account_rows(), ledger_state.group, self._heads[indexes[:size]])
        return BucketPage(states, int(self._epochs[indexes[size]]) if size < len(indexes) else 0)


async def make_buckets(
    replica: Replica, packed: bytes, caller: Caller, deadline_s: float, *, not_before_ns: int = 0
) -> Transfers:
    """Create or update this group's buckets of split accounts, by logging and applying BUCKET records.

    The call then waits for the open cross-group transactions on paused, frozen or blocked buckets. The group's time
    first advances to `not_before_ns`, unless that is too far ahead. Raises `CallFailed` unless every record gets a
    result.
    """
    words = _parse_bucket_rows(packed)
    if not_before_ns > replica.now_ns():
        await replica.pipeline.advance_time(not_before_ns)
    # After a cutover, the first copy turns a leftover account row into a bucket and the second applies the home group's
    # settings.
    if replica.settings().cuts:
        words = np.repeat(words, 2, axis=0)
    flags = words.view(RECORD_DTYPE).reshape(-1)["flags"]
    is_pause = flags & PAUSING_FLAG != 0
    write = await (_pause if is_pause.any() else Replica.post)(replica, words, caller, deadline_s)
    if write.missing:
        raise CallFailed(write.missing[0].fault)
    frozen_ids = words[(flags & _STOP_FLAGS != 0) | is_pause, DEBIT:CREDIT]
    if len(frozen_ids):
        machine = replica.machine
        open_transactions = await replica.applier.run(
            lambda: machine.open_queries.find_transactions_on(machine.ledger_state.find_accounts(frozen_ids))
        )
        await replica.transaction_waiter.require_finished(open_transactions, deadline_s)
    return write


async def rank_buckets(
    replica: Replica, packed: bytes, ranks: Sequence[int], caller: Caller, deadline_s: float
) -> None:
    """Log the rank of the bucket that each BUCKET record names (`engine.core.kernel.routes`). Raises `CallFailed`."""
    words = _parse_bucket_rows(packed)
    if len(ranks) != len(words) or not all(0 < rank < int(LOW_32_MASK) for rank in ranks):
        message = f"a request to rank {len(words)} buckets must have one rank for each, from 1: report this as a bug"
        raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="ranks"))
    words[:, AMOUNT], words.view(RECORD_DTYPE)["flags"] = ranks, 0
    write = await replica.post(words, replace(caller, route_check=RouteCheck.IN_KERNEL), deadline_s)
    if write.missing:
        raise CallFailed(write.missing[0].fault)


async def _pause(replica: Replica, words: Words, caller: Caller, deadline_s: float) -> Transfers:
    await replica.wait_for_accounts(deadline_s)
    if not replica.is_leader or replica.recalls.rounds is None:
        raise CallFailed(replica.not_leader_fault())
    return await replica.recalls.rounds.pauses.log_pauses(words, caller, deadline_s)


async def read_buckets(
    replica: Replica, directory: BucketIndex, request: ReadBucketsRequest, deadline_s: float
) -> ReadBucketsResponse:
    """Read the states of the requested buckets, or list a page of all buckets, with linearizable consistency.

    Raises `CallFailed`.
    """
    if len(request.ids) % ID_BYTES:
        raise CallFailed(
            invalid(
                Reason.ID_LENGTH_INVALID,
                "the packed ids must be a multiple of 16 bytes, because each account id has 16 bytes: check that the "
                "router and this node run the same release",
                field="ids",
            )
        )
    if not request.ids:
        size = min(request.page_size or BUCKETS_PAGE_MAX, BUCKETS_PAGE_MAX)
        while not await replica.read(
            CURRENT_STATE, deadline_s, lambda: directory.scan_more(replica.machine.ledger_state)
        ):
            pass  # the first scan may cover millions of accounts, so records are applied in between

        def list_page() -> ReadBucketsResponse:
            ledger_state = replica.machine.ledger_state
            response = _build_response(
                replica, directory.page(ledger_state, request.from_epoch, size, request.sections)
            )
            response.digests = directory.compute_digests(ledger_state) if request.with_digests else b""
            return response

        return await replica.read(Consistency(), deadline_s, list_page)
    ids: Words = np.frombuffer(request.ids, "<u8").reshape(-1, 2)
    require_count(len(ids), "ids")

    def job() -> ReadBucketsResponse:
        replica.recalls.record_reading(unpack_ids(request.ids))
        states = read_bucket_states(replica.machine.ledger_state, ids)
        return _build_response(replica, BucketPage(states[mask_debts(states)] if request.only_debts else states, 0))

    if request.HasField("recall"):
        return await read_for_recall(replica, request, deadline_s)
    # This precedes the read, because an update that ends in between must be visible in the read.
    is_busy = (rounds := replica.recalls.rounds) is not None and rounds.pauses.is_updating(unpack_ids(request.ids))
    if not request.whole:
        response = await replica.read(Consistency(), deadline_s, job)
    else:
        requester_ids = set(unpack_ids(request.asking))

        def find_open() -> OpenReferences:
            unsettled = _find_unsettled(replica, ids, requester_ids, waits_for_moves=True)
            if requester_ids:
                return unsettled
            # A freeze also follows the prepared commits, which reserve no further money.
            rows = replica.machine.ledger_state.locate_accounts(ids)
            return np.concatenate((unsettled, find_stopped_transactions(replica.machine, rows)))

        response = await read_after_transactions(replica, Consistency(), deadline_s, find_open, job)
    response.is_busy = is_busy
    return response


async def read_for_recall(replica: Replica, request: ReadBucketsRequest, deadline_s: float) -> ReadBucketsResponse:
    """Read buckets for a round of a recall, after this leader's earlier rounds have ended. Raises `CallFailed`."""
    recall, turns, accounts = request.recall, replica.recalls.turns, unpack_ids(request.ids)
    ids: Words = np.frombuffer(request.ids, "<u8").reshape(-1, 2)
    if recall.unseals:
        turns.seals.end(accounts, recall.group)
        return ReadBucketsResponse()
    replica.require_leader()
    is_busy = False
    if request.HasField("recall") and recall.group != replica.identity.group:
        owing_accounts = set(unpack_ids(recall.owing_ids))
        for account in accounts:
            turns.debts.add_notice(account, recall.group, account in owing_accounts, recall.ticket)
        is_busy = await turns.admit((recall.ticket, recall.group), accounts, is_judging=recall.is_judging)
    if recall.seals:
        turns.seals.renew(accounts, recall.group)
        unsettled = await replica.read(CURRENT_STATE, deadline_s, lambda: _find_unsettled(replica, ids))
        # The recall may serve a prepared transaction, which then waits for the open transactions of this bucket.
        key, until_s = (recall.group, request.ids), asyncio.get_running_loop().time() + TURN_S_MAX
        replica.prepare_gate.add_waiter(key, set(accounts), meets_lock=False, is_prepared=len(unsettled) > 0)
        if not len(await replica.transaction_waiter.wait_until_finished(unsettled, until_s)):
            replica.prepare_gate.remove_waiter(key)

    def read() -> ReadBucketsResponse:
        replica.recalls.record_reading(accounts)
        states = read_bucket_states(replica.machine.ledger_state, ids)
        if request.only_debts:
            return _build_response(replica, BucketPage(states[mask_debts(states)], 0))
        response = _build_response(replica, BucketPage(states, 0))
        response.is_busy = is_busy
        response.undecided = b"".join(
            min(amount, UNDECIDED_UNKNOWN).to_bytes(ID_BYTES, "little")
            for amount in _sum_undecided(replica, replica.machine.ledger_state.locate_accounts(ids))
        )
        return response

    return await replica.read(Consistency(), deadline_s, read)


def _sum_undecided(replica: Replica, account_rows: npt.NDArray[np.int64]) -> list[int]:
    """Return each account's prepared debits and credits, plus its overdue reservations that another group must end."""
    ledger_state, local_rows, totals = (
        replica.machine.ledger_state,
        np.unique(account_rows[account_rows >= 0]),
        Counter[int](),
    )
    overdue = replica.machine.open_queries.find_overdue_on(
        local_rows, max(replica.now_ns(), ledger_state.last_timestamp_ns)
    )
    for low, high, rows in ledger_state.tables.reservations[-1 - overdue[:, 0]][
        :, [REMAINING, REMAINING + 1, ROWS]
    ].tolist():
        for row in divmod(rows, 1 << 32):
            totals[row] += low | high << 64
    has_moves = len(_find_chains_with_moves(replica, local_rows)) > 0
    for row in local_rows.tolist():
        totals[row] += sum(low | high << 64 for low, high in ledger_state.tables.in_doubt[row].reshape(2, 2).tolist())
        if has_moves and len(_find_chains_with_moves(replica, np.array([row]))):
            totals[row] = UNDECIDED_UNKNOWN
    return [totals[row] for row in account_rows.tolist()]


def _find_chains_with_moves(replica: Replica, account_rows: npt.NDArray[np.int64]) -> OpenReferences:
    """Return the open chains that have a move leg on one of these buckets (`engine.core.cross_group.move_legs`).

    Such a chain may already have spent, in another group, money that it has yet to free here.
    """
    tables = replica.machine.ledger_state.tables
    flags = tables.accounts[account_rows, FLAGS_WORD]
    share_rows = (flags[flags & BUCKET != 0] >> PARTNER_SHIFT).astype(np.int64) - 1
    transactions = replica.machine.open_queries.find_transactions_on(share_rows)
    chains: OpenReferences = transactions[tables.transactions[transactions[:, 0], PLAN] & LOW_16_MASK > 1]
    return chains


async def merge_buckets(replica: Replica, account: bytes, deadline_s: float) -> MergeBucketsResponse:
    """Make one attempt to move the money of a split account's other buckets to this group. Raises `CallFailed`."""
    if len(account) != ID_BYTES:
        raise CallFailed(
            invalid(Reason.ID_LENGTH_INVALID, f"account must be an id of {ID_BYTES} bytes", field="account")
        )
    if not replica.is_leader or replica.recalls.rounds is None:
        raise CallFailed(replica.not_leader_fault())
    peers, home, loop = replica.recalls.rounds.peers, replica.identity.group, asyncio.get_running_loop()
    timeout_s = max(REPEAT_AFTER_S, (deadline_s - loop.time()) / 2)
    reading = await peers.read(ReadBucketsRequest(ids=account), timeout_s, lambda _: False, timeout_s)
    reports, buckets = reading.reports.get(account, {}), reading.list_buckets(account)
    if home not in reports:
        return MergeBucketsResponse(unfinished_groups=sorted({*reports, *reading.silent_groups}))
    side, moves = limited_side(reports[home].bucket.flags), plan_moves_to_home(home, buckets)
    results = [
        peers.start_move(reports[move.source], reports[move.destination], side or AccountSide.DEBIT, move.amount)
        for move in moves
    ]
    if results:
        await asyncio.wait(results, timeout=max(0.0, deadline_s - loop.time()))
    posted_moves = [move for move, result in zip(moves, results, strict=True) if result.done() and result.result()]
    failed_groups = {group for move in moves if move not in posted_moves for group in (move.source, move.destination)}
    return MergeBucketsResponse(
        moved=uint128(sum(move.amount for move in posted_moves)),
        moves=len(posted_moves),
        unfinished_groups=sorted(failed_groups.union(reading.silent_groups) - {home}),
        reserving_groups=[
            bucket.group
            for bucket in buckets
            if bucket.group != home
            and any(reserved_in_bucket(bucket, own) for own in ([side] if side else AccountSide))
        ],
    )


def _find_unsettled(
    replica: Replica, ids: Words, requester_ids: Container[bytes] = (), *, waits_for_moves: bool = False
) -> OpenReferences:
    """Return the undecided transactions and overdue reservations that could still change these accounts' balances.

    `requester_ids` names the transactions that are requesting this read. They are excluded, because one that has
    already reserved money in this group would wait for itself. Chains with move legs count only with `waits_for_moves`,
    because such a chain may be waiting for the recall that is reading.
    """
    ledger_state = replica.machine.ledger_state
    account_indexes = ledger_state.locate_accounts(ids)
    local_indexes = account_indexes[account_indexes >= 0]
    transactions = replica.machine.open_queries.find_transactions_on(
        local_indexes[ledger_state.tables.in_doubt[local_indexes].any(axis=1)]
    )
    chains_with_moves = _find_chains_with_moves(replica, local_indexes)
    transactions = transactions[~np.isin(transactions[:, 0], chains_with_moves[:, 0])]
    if waits_for_moves:
        transactions = np.concatenate((transactions, chains_with_moves))
    is_other_transaction = [
        ledger_state.tables.transactions[row, ID : ID + 2].tobytes() not in requester_ids
        for row in transactions[:, 0].tolist()
    ]
    overdue = replica.machine.open_queries.find_overdue_on(local_indexes, replica.now_ns())
    return np.concatenate((transactions[np.array(is_other_transaction, np.bool_)], overdue))


def read_bucket_states(ledger_state: LedgerState, ids: Words) -> npt.NDArray[np.void]:
    """Return the balances and settings that this group holds for each account id, whether or not the account is split.

    `ids` has shape (n, 2). The result has shape (n,) and dtype `BUCKET_STATE`.
    """
    account_indexes = ledger_state.locate_accounts(ids)
    words = np.zeros((len(ids), _STATE_WORDS), np.uint64)
    words[:, 0:2] = ids
    words[:, 5] = np.uint64(ledger_state.group) << GROUP_SHIFT
    words[ids[:, 0] == ALL_ONES, 5] |= np.uint64(AccountPresence.INTERNAL) << PARTNER_SHIFT
    local_items = np.flatnonzero(account_indexes >= 0)
    local_states = read_states_at(ledger_state.account_rows(), ledger_state.group, account_indexes[local_items])
    add_balance_maxima(local_states, ledger_state.tables.controls[account_indexes[local_items]])
    words[local_items] = local_states.view(np.uint64).reshape(-1, _STATE_WORDS)
    return words.view(BUCKET_STATE).reshape(-1)


async def defer_cross_group_retries(
    replica: Replica, words: Words, answered: BatchResponse, deadline_s: float
) -> BatchResponse:
    """Withhold the outcomes of retried cross-group transfers, so that the router finishes those transfers.

    This concerns transfers and chains that crossed groups although they are now routed to this group's buckets. The
    other groups may not have applied the decision yet, and every response except that to a single POST must wait until
    they have. `words` holds the batch's transfer rows, shape (n, 16). Raises `CallFailed` at `deadline_s` (event loop
    time).
    """
    results = answered.results
    if not may_have_retries(results):
        return answered
    is_deferred = results["outcome"] == Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    if is_deferred.any():  # A chain with originals may be stored with move legs, which its retry does not have.
        is_deferred &= ~spread_over_chains(words, ~is_deferred) & (
            extract_kinds(words[:, LAST_WORD]) > RecordKind.RESERVE
        )
        is_deferred &= spread_over_chains(words, words[:, LAST_WORD] & LINKED_BIT != 0)
    elif not (results["flags"] & ResultFlag.REPLAYED).any():
        return answered
    is_replayed = (results["flags"] & ResultFlag.REPLAYED != 0) & (results["outcome"] == Outcome.POSTED)
    is_replayed &= (extract_kinds(words[:, LAST_WORD]) != RecordKind.POST) | (words[:, LAST_WORD] & LINKED_BIT != 0)
    if len(positions := results["position"][is_replayed]):
        try:
            rows = await replica.read(
                CURRENT_STATE, deadline_s, lambda: replica.machine.store.journal.rows_at(positions)
            )
        except CallFailed as error:  # the batch is logged
            raise CallFailed(after_unknown(error.fault)) from error
        is_deferred[is_replayed] = read_row_steps(rows) == Step.DECIDE
    items = np.flatnonzero(spread_over_chains(words, is_deferred)).tolist()
    return _redirect_items(answered, items, replica.identity.group) if items else answered


def may_have_retries(results: Results) -> bool:
    """Return whether a result has a flag or reports an id conflict."""
    labels = count_distinct_values(words_of_results(results)[:, -1], LOW_32_MASK)
    return any(label >> 16 or is_conflict(label) for label, _ in labels)


def _redirect_items(response: BatchResponse, items: list[int], group: int) -> BatchResponse:
    """Return a response that makes a router finish `items` as transactions, in place of their results or faults."""
    results, redirected_items = response.results.copy(), set(items)
    results[items] = (NO_POSITION, 0, Outcome.UNSPECIFIED, ResultFlag.DECIDED_ELSEWHERE, group)
    faults = [fault for fault in response.faults if fault.item not in redirected_items]
    return BatchResponse(results, faults, response.log_indexes)


def _parse_bucket_rows(packed: bytes) -> Words:
    if len(packed) % RECORD_BYTES or not 0 < len(packed) <= BATCH_TRANSFERS_MAX * RECORD_BYTES:
        message = (
            f"a request to create buckets must have 1 to {BATCH_TRANSFERS_MAX} records of {RECORD_BYTES} bytes: check "
            "that the router and this node run the same release"
        )
        raise CallFailed(invalid(Reason.BATCH_UNREADABLE, message, field="rows"))
    rows = np.frombuffer(packed, RECORD_DTYPE)
    is_valid = (rows["kind"] == RecordKind.BUCKET) & (rows["timeout_s"] > 0)
    is_valid &= (rows["flags"] & ~np.uint8(int(BUCKET_COPIED_FLAGS) | COPIED_BLOCK_FLAGS | PAUSING_FLAG)) == 0
    is_valid &= (rows["flags"] & np.uint8(_BALANCE_LIMIT_FLAGS)) != np.uint8(_BALANCE_LIMIT_FLAGS)
    for name in _UNUSED_FIELDS:
        is_valid &= rows[name] == 0
    words: Words = np.frombuffer(packed, "<u8").reshape(-1, 16)
    is_valid &= words[:, DEBIT:CREDIT].any(axis=1)
    is_valid &= (words[:, 4] | words[:, 5] | words[:, 8] | words[:, 9] | words[:, 10] | words[:, 11]) == 0
    if not is_valid.all():
        item = int(np.flatnonzero(~is_valid)[0])
        message = (
            f"record {item} of a request to split an account is not a valid BUCKET record: check that the router and "
            "this node run the same release"
        )
        raise CallFailed(invalid(Reason.BATCH_UNREADABLE, message, field="rows", item=item))
    return words.copy()


def _build_response(replica: Replica, page: BucketPage) -> ReadBucketsResponse:
    read_point = replica.read_point()
    return ReadBucketsResponse(
        buckets=page.states.tobytes(),
        log_index=read_point.log_index,
        as_of=read_point.as_of,
        next_epoch=page.next_epoch,
    )
