"""A node's PostingService, which decodes requests, submits them to the replica and encodes the results."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.batch_io import NO_POSITION
from engine.core.outcomes import Outcome
from engine.core.records import ACCOUNT, RECORD, AccountFlag, Words
from engine.core.velocity_limits import exempt_rows, has_exempt_row, naming_limits
from engine.rpc.batch import attempt_of, read_batch, require_count
from engine.rpc.checks import faults_in, refuse_commands, spread_over_chains
from engine.rpc.faults import NOT_FROZEN, CallFailed, Fault, Logged, at_item, fate_unknown, time_to_answer_s
from engine.rpc.message_codec import words_of_accounts, words_of_updates
from engine.rpc.near_ids import make_ids
from engine.rpc.responses import Answered, Results, account_results, log_indexes, no_results, post_response
from engine.rpc.security.callers import denied_transfers, limited
from engine.rpc.server import Context, deadline_s
from engine.rpc.streams import NumberedBatch, Streams
from engine.rpc.texts import NO_TEXTS, Texts
from engine.service.account_metadata import note_created, note_updated, require_upgraded
from engine.service.api.buckets import left_to_drivers, missing_buckets
from engine.service.api.callers import address_of, identity_of, placed_by, require_placement, sender_of
from engine.service.api.ledgers import not_in_use
from engine.service.limit_days import keep_day_ends, keep_default_zone, zone_numbers
from engine.service.reading import accounts, transfers
from engine.service.reading.atomic_reads import under_way
from engine.service.reading.history import get_history
from engine.service.reading.packed_entries import list_packed
from engine.service.reading.search import list_accounts, list_transfers
from engine.service.reading.snapshot_reads import accounts_at
from engine.service.reading.statements import Statements
from engine.service.replica import Replica
from engine.service.subscriptions.cursors import Places
from engine.service.upgrade import upgrade_fault
from engine.service.writing.submission import Caller, Priority, Submission, words_of_results
from engine.settings.ledgers import list_ledgers
from engine.storage.cross_group.open_transactions import OpenAt
from postingengine.v1.account_pb2 import AccountResult
from postingengine.v1.event_pb2 import KeepPlaceRequest, KeepPlaceResponse
from postingengine.v1.finding_pb2 import (
    ListAccountsRequest,
    ListAccountsResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    GetAccountsRequest,
    GetAccountsResponse,
    GetBalanceAtRequest,
    GetBalanceAtResponse,
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
    ListLedgersRequest,
    ListLedgersResponse,
    MakeIdsRequest,
    MakeIdsResponse,
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from postingengine.v1.types_pb2 import Basis, GroupLogIndex

# Posting a batch: validate the items, log the valid ones, and return outcomes and faults in request order.


async def post(
    replica: Replica, words: Words, faults: list[Fault], caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS
) -> Answered:
    """Validate and post rows, shape (n, 16). `faults` lists items that failed decoding, and `texts` holds referenced
    texts.

    Raises `CallFailed` if the batch was not admitted or no item got a result.
    """
    all_faults = faults_in(words, faults)
    if has_exempt_row(words) and (version_fault := upgrade_fault(replica, "LIMIT_EXEMPT")):
        items = np.flatnonzero(spread_over_chains(words, exempt_rows(words))).tolist()
        all_faults = sorted(
            ({item: at_item(version_fault, item) for item in items} | by_item(all_faults)).values(), key=item_of
        )
    if all_faults:
        return await _post_valid(replica, words, all_faults, caller, deadline_s, texts)
    submission = await replica.post(words, caller, deadline_s, texts)
    if submission.missing:
        _raise_if_all_missing(submission)
        return _answered(replica, np.arange(len(words)), len(words), [], submission)
    return Answered(submission.results, all_faults, ((replica.place.group, submission.log_index),))


async def _post_valid(
    replica: Replica, words: Words, found: list[Fault], caller: Caller, deadline_s: float, texts: Texts
) -> Answered:
    """Post the rows that passed validation, and merge their results with the validation faults."""
    valid = np.ones(len(words), np.bool_)
    valid[[item_of(fault) for fault in found]] = False
    items = np.flatnonzero(valid)
    if not len(items):
        return Answered(no_results(len(words)), found, ())
    submission = await replica.post(np.ascontiguousarray(words[items]), caller, deadline_s, texts)
    return _answered(replica, items, len(words), found, submission)


def _raise_if_all_missing(submission: Submission) -> None:
    """Fail the whole call if every row of an unshared batch has the same fault, instead of repeating it per item."""
    if submission.caller.is_shared or sum(part.rows for part in submission.missing) < submission.count:
        return
    if len({part.fault for part in submission.missing}) == 1:
        raise CallFailed(submission.missing[0].fault)


def _answered(
    replica: Replica, items: npt.NDArray[np.int64], count: int, found: list[Fault], submission: Submission
) -> Answered:
    """Merge outcomes and faults for a batch of `count` items. `items`, shape (m,), maps each posted row to its item."""
    results, faults = no_results(count), list(found)
    words_of_results(results)[items] = words_of_results(submission.results)
    for part in submission.missing:
        missing = items[part.first : part.first + part.rows]
        results["position"][missing] = NO_POSITION
        faults += [at_item(part.fault, int(item)) for item in missing]
    return Answered(results, sorted(faults, key=item_of), ((replica.place.group, submission.log_index),))


def item_of(fault: Fault) -> int:
    """Return the index of the batch item that a fault concerns."""
    return fault.item or 0


def by_item(faults: list[Fault]) -> dict[int, Fault]:
    """Map each batch item's index to its fault."""
    return {item_of(fault): fault for fault in faults}


# A successful response to a freeze or close promises that nothing more is booked on the account.
#
# Within one group, that holds as soon as the update is applied. But a cross-group transfer may have been prepared
# earlier and be decided later. A freeze is therefore logged immediately, which blocks new transfers, and answered after
# the open ones have finished. Its timestamp is no earlier than any transfer on the account.

TIMES_KEPT_MAX: Final = 4096
"""Maximum number of delayed freezes whose completion time is remembered for retries.

For older freezes, and after a leader change, a retry gets the log record's time.
"""
_ENDS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
_POSITION: Final = 1
_GROUP: Final = 2
_WORDS: Final = (
    "the account is now frozen, but group {} has not reported the outcome of an earlier transfer; retry "
    "with the same id"
)


class Freezes:
    """Delays account freezes and closures until open cross-group transfers have finished.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._whole_ns = OrderedDict[bytes, int]()
        """The completion time of each delayed freeze, by update id. It is 0 while a transfer is still open."""

    async def may_close(self, words: Words, deadline_s: float) -> list[Fault]:
        """Wait for open transactions on the accounts that these updates close, so that their balances are final.

        The updates have shape (n, 16). Returns faults for split accounts that are not frozen, because their other
        buckets could still be paid. Raises `CallFailed` before anything is logged.
        """
        items = np.flatnonzero(words.view(RECORD).reshape(-1)["flags"] & AccountFlag.CLOSED)
        if not len(items):
            return []
        replica, machine, accounts = self._replica, self._replica.machine, words[items, 2:4]
        open_transactions = await replica.applier.run(lambda: under_way(replica, machine.book.find_accounts(accounts)))
        await replica.chains_ended.ended(open_transactions, deadline_s)

        def split_and_open() -> list[int]:
            rows = machine.book.place_accounts(np.ascontiguousarray(accounts))
            here, bucket_rows = items[rows >= 0], machine.book.account_rows()[rows[rows >= 0]].reshape(-1).view(ACCOUNT)
            may_pass = (
                bucket_rows["version"] <= words[here].view(RECORD).reshape(-1)["timeout_s"]
            )  # the expected version
            is_open = bucket_rows["flags"] & (_ENDS | AccountFlag.BUCKET) == AccountFlag.BUCKET
            return list(map(int, here[may_pass & is_open]))

        return [at_item(NOT_FROZEN, item) for item in await replica.applier.run(split_and_open)]

    async def settled(self, words: Words, answered: Answered, deadline_s: float) -> Answered:
        """Wait for transfers that were open before these updates, shape (n, 16), froze or closed their accounts, and
        return the final results.

        At `deadline_s` (event loop time), an unfinished update gets a fault that names the blocking group.
        """
        ends = (words.view(RECORD).reshape(-1)["flags"] & _ENDS) != 0
        items = np.flatnonzero(ends & (answered.results["outcome"] == Outcome.ACCOUNT_UPDATED))
        if not len(items):
            return answered
        results, faults = answered.results.copy(), list(answered.faults)
        opened = await self._under_way(words[items, 2:4], results["position"][items])
        unfinished = await self._replica.chains_ended.until_ended(np.concatenate(opened), deadline_s)
        now_ns = self._replica.machine.book.last_timestamp_ns
        for item, earlier_transactions in zip(items.tolist(), opened, strict=True):
            update_id, still_open = (
                words[item, 0:2].tobytes(),
                earlier_transactions[np.isin(earlier_transactions[:, _POSITION], unfinished[:, _POSITION])],
            )
            if len(still_open):
                self._note(update_id, 0)
                results[item] = no_results(1)[0]
                faults.append(at_item(_not_yet(still_open), item))
                continue
            if len(earlier_transactions) or self._whole_ns.get(update_id) == 0:
                self._note(update_id, now_ns)
            results["timestamp"][item] = self._whole_ns.get(update_id, results["timestamp"][item])
        return Answered(results, sorted(faults, key=item_of), answered.log_indexes)

    def _note(self, name: bytes, whole_ns: int) -> None:
        self._whole_ns[name] = whole_ns
        if len(self._whole_ns) > TIMES_KEPT_MAX:
            self._whole_ns.popitem(last=False)

    async def _under_way(self, accounts: Words, positions: npt.NDArray[np.uint64]) -> list[OpenAt]:
        """Return the open transactions that each account (ids of shape (n, 2)) had before its update's journal
        position.
        """
        machine = self._replica.machine

        def look() -> list[OpenAt]:
            return [machine.chains_on(row) for row in machine.book.find_accounts(accounts).reshape(-1, 1)]

        per_account = await self._replica.applier.run(look)
        return [
            transactions[transactions[:, _POSITION] < position]
            for transactions, position in zip(per_account, positions.astype(np.int64), strict=True)
        ]


def _not_yet(still: OpenAt) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(still[:, _GROUP].tolist())))
    return fate_unknown(_WORDS.format(groups))


RAW_METHODS: Final = frozenset({"PostTransfers"})

Count: TypeAlias = Callable[[Results, list[Fault]], None]
"""Callback that records a batch's results and faults in the metrics."""


def _not_counted(_: Results, __: list[Fault]) -> None:
    """Record no metrics, because the router has already counted this batch."""


class PostingServicer:
    """Serves PostingService for the accounts of one group."""

    def __init__(self, replica: Replica, statements: Statements, streams: Streams) -> None:
        self._replica, self._statements, self._streams = replica, statements, streams
        self._freezes, self._places = Freezes(replica), Places(replica)
        limits = replica.place.config.limits
        self._post_s, self._read_s = limits.post_deadline_ms_default / 1000, limits.read_deadline_ms_default / 1000

    def PostTransfers(self, data: bytes, context: Context) -> Awaitable[bytes]:  # noqa: N802 - the contract's name
        """Post one batch of transfers. The request and response are serialized protobuf messages."""
        return self._post_batch(data, context, deadline_s(context, self._post_s), None, _not_counted)

    async def StreamTransfers(self, context: Context) -> None:  # noqa: N802
        """Post a pipelined stream of batches.

        Batches without their own timeout use the bulk queue, so that they stay in order.
        """

        count = self._replica.place.caller_figures.transfers

        async def post_one(numbered: NumberedBatch) -> bytes:
            deadline = deadline_s(context, self._post_s)
            if not numbered.timeout_ms:
                return await self._post_batch(numbered.batch, context, deadline, Priority.BULK, count)
            deadline = asyncio.get_running_loop().time() + time_to_answer_s(numbered.timeout_ms / 1000)
            return await self._post_batch(numbered.batch, context, deadline, None, count)

        await self._streams.serve(context, limited(context, post_one))

    async def CreateAccounts(self, request: CreateAccountsRequest, context: Context) -> CreateAccountsResponse:  # noqa: N802
        """Create accounts through the log."""
        require_count(len(request.accounts), "accounts")
        texts, deadline = Texts(), deadline_s(context, self._post_s)
        zones = await zone_numbers(self._replica, request.accounts, identity_of(context), deadline)
        rows, faults = words_of_accounts(request.accounts, texts, zones)
        closed = not_in_use(self._replica.settings(), rows)
        faults = sorted({**by_item(closed), **by_item(faults)}.values(), key=item_of) if closed else faults
        results, indexes = await self._post_accounts(rows, faults, request.attempt, context, texts)
        deadline = deadline_s(context, self._post_s)
        await note_created(self._replica, request.accounts, results, identity_of(context), deadline)
        return CreateAccountsResponse(results=results, log_indexes=indexes)

    async def UpdateAccounts(self, request: UpdateAccountsRequest, context: Context) -> UpdateAccountsResponse:  # noqa: N802
        """Update accounts through the log."""
        require_count(len(request.updates), "updates")
        if any(update.HasField("name") for update in request.updates):
            require_upgraded(self._replica)
        deadline = deadline_s(context, self._post_s)
        zones = await zone_numbers(self._replica, request.updates, identity_of(context), deadline)
        rows, faults = words_of_updates(request.updates, zones)
        results, indexes = await self._post_accounts(rows, faults, request.attempt, context)
        deadline = deadline_s(context, self._post_s)
        await note_updated(self._replica, request.updates, results, identity_of(context), deadline)
        return UpdateAccountsResponse(results=results, log_indexes=indexes)

    async def GetAccounts(self, request: GetAccountsRequest, context: Context) -> GetAccountsResponse:  # noqa: N802
        """Read accounts and their balances from the ledger state."""
        if snapshot_ns := sender_of(context).moment_ns:
            return await accounts_at(self._replica, request, snapshot_ns, deadline_s(context, self._read_s))
        return await accounts.get_accounts(self._replica, request, deadline_s(context, self._read_s))

    async def GetTransfers(self, request: GetTransfersRequest, context: Context) -> GetTransfersResponse:  # noqa: N802
        """Read transfers from the journal."""
        return await transfers.get_transfers(self._replica, request, deadline_s(context, self._read_s))

    async def GetTransferHistory(  # noqa: N802
        self, request: GetTransferHistoryRequest, context: Context
    ) -> GetTransferHistoryResponse:
        """Return the history of a transfer as this group recorded it."""
        return await get_history(self._replica, self._statements, request, deadline_s(context, self._read_s))

    async def ListEntries(self, request: ListEntriesRequest, context: Context) -> ListEntriesResponse:  # noqa: N802
        """List the entries of an account statement from the read models."""
        if request.packed and request.basis != Basis.BASIS_VALUE:
            return await list_packed(self._replica, self._statements, request, deadline_s(context, self._read_s))
        return await self._statements.list_entries(request, deadline_s(context, self._read_s))

    async def GetBalanceAt(self, request: GetBalanceAtRequest, context: Context) -> GetBalanceAtResponse:  # noqa: N802
        """Read an account's balance at a past time from the read models."""
        snapshot_ns = sender_of(context).moment_ns
        return await self._statements.balance_at(request, deadline_s(context, self._read_s), snapshot_ns)

    async def ListTransfers(self, request: ListTransfersRequest, context: Context) -> ListTransfersResponse:  # noqa: N802
        """Search for transfers in the read models."""
        deadline, snapshot_ns = deadline_s(context, self._read_s), sender_of(context).moment_ns
        return await list_transfers(self._replica, self._statements, request, deadline, snapshot_ns)

    async def ListAccounts(self, request: ListAccountsRequest, context: Context) -> ListAccountsResponse:  # noqa: N802
        """Search for accounts in the ledger state and the views."""
        deadline, snapshot_ns = deadline_s(context, self._read_s), sender_of(context).moment_ns
        return await list_accounts(self._replica, self._statements, request, deadline, snapshot_ns)

    async def ListLedgers(self, request: ListLedgersRequest, context: Context) -> ListLedgersResponse:  # noqa: N802
        """Read the ledgers from the settings."""
        return list_ledgers(self._replica.settings(), request)

    async def MakeIds(self, request: MakeIdsRequest, context: Context) -> MakeIdsResponse:  # noqa: N802
        """Generate ids that are placed in the same group as a given id."""
        return await asyncio.to_thread(make_ids, self._replica.settings(), request)

    async def KeepPlace(self, request: KeepPlaceRequest, context: Context) -> KeepPlaceResponse:  # noqa: N802
        """Store the cursor of a named subscription."""
        return await self._places.keep(request, identity_of(context), deadline_s(context, self._read_s))

    async def _post_batch(
        self, data: bytes, context: Context, until_s: float, priority: Priority | None, count: Count
    ) -> bytes:
        sender = sender_of(context)
        epoch = placed_by(sender, self._replica)
        batch = read_batch(data)
        refuse_commands(batch.words)
        faults = batch.faults
        book = self._replica.machine.book
        bucket_faults = missing_buckets(book, batch.words, is_shared=batch.is_shared) if sender.uses_directory else []
        if extra_faults := bucket_faults or denied_transfers(context, batch.words):
            faults = sorted({**by_item(extra_faults), **by_item(faults)}.values(), key=item_of)
        caller = Caller(sender.identity or address_of(context), batch.attempt, priority, batch.is_shared, epoch)
        answered = await post(self._replica, batch.words, faults, caller, until_s, batch.texts)
        if sender.uses_directory:
            answered = await left_to_drivers(self._replica, batch.words, answered, until_s)
        count(answered.results, answered.faults)
        return post_response(answered, is_packed=batch.is_packed)

    async def _post_accounts(
        self, words: Words, faults: list[Fault], attempt: int, context: Context, texts: Texts = NO_TEXTS
    ) -> tuple[list[AccountResult], list[GroupLogIndex]]:
        sender = sender_of(context)
        require_placement(sender, self._replica)
        names_limits = bool(len(naming_limits(words)))
        caller = Caller(identity_of(context), attempt_of(attempt), epoch=sender.epoch, names_limits=names_limits)
        deadline = deadline_s(context, self._post_s)
        if not_frozen := await self._freezes.may_close(words, deadline):
            faults = sorted({**by_item(not_frozen), **by_item(faults)}.values(), key=item_of)
        if names_limits:
            require_upgraded(self._replica)
            await keep_day_ends(self._replica, caller.identity, deadline)
            await keep_default_zone(self._replica, caller.identity, deadline)
        answered = await post(self._replica, words, faults, caller, deadline, texts)
        if names_limits:  # a concurrent calendar change may not have seen these limits
            try:
                await keep_day_ends(self._replica, caller.identity, deadline)
            except CallFailed as error:  # the rows were logged
                raise CallFailed(error.fault._replace(logged=Logged.UNKNOWN)) from error
        answered = await self._freezes.settled(words, answered, deadline)
        return account_results(answered), log_indexes(answered.log_indexes)
