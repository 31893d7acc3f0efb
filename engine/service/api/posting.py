"""PostingService of a node: translate, submit, translate."""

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

# From a batch to its answer: check the items, log the valid ones, put outcomes and faults back in order.


async def post(
    replica: Replica, words: Words, faults: list[Fault], caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS
) -> Answered:
    """Post rows, shape (n, 16), of which some are known to be no records (`faults`). `texts`: what they may refer to.

    Raises `CallFailed` where no item got further than admission, or none came back.
    """
    found = faults_in(words, faults)
    if has_exempt_row(words) and (too_new := upgrade_fault(replica, "LIMIT_EXEMPT")):
        items = np.flatnonzero(spread_over_chains(words, exempt_rows(words))).tolist()
        found = sorted(({item: at_item(too_new, item) for item in items} | by_item(found)).values(), key=item_of)
    if found:
        return await _post_valid(replica, words, found, caller, deadline_s, texts)
    submission = await replica.post(words, caller, deadline_s, texts)
    if submission.missing:
        _raise_if_all_missing(submission)
        return _answered(replica, np.arange(len(words)), len(words), [], submission)
    return Answered(submission.results, found, ((replica.place.group, submission.log_index),))


async def _post_valid(
    replica: Replica, words: Words, found: list[Fault], caller: Caller, deadline_s: float, texts: Texts
) -> Answered:
    """Post the rows that have no fault yet."""
    valid = np.ones(len(words), np.bool_)
    valid[[item_of(fault) for fault in found]] = False
    items = np.flatnonzero(valid)
    if not len(items):
        return Answered(no_results(len(words)), found, ())
    submission = await replica.post(np.ascontiguousarray(words[items]), caller, deadline_s, texts)
    return _answered(replica, items, len(words), found, submission)


def _raise_if_all_missing(submission: Submission) -> None:
    """A caller's batch of which nothing came back fails as a call: thousands of equal item faults would say no more."""
    if submission.caller.is_shared or sum(part.rows for part in submission.missing) < submission.count:
        return
    if len({part.fault for part in submission.missing}) == 1:
        raise CallFailed(submission.missing[0].fault)


def _answered(
    replica: Replica, items: npt.NDArray[np.int64], count: int, found: list[Fault], submission: Submission
) -> Answered:
    """Put outcomes and faults of a batch of `count` items in order; `items`, shape (m,): which each row posted is."""
    results, faults = no_results(count), list(found)
    words_of_results(results)[items] = words_of_results(submission.results)
    for part in submission.missing:
        missing = items[part.first : part.first + part.rows]
        results["position"][missing] = NO_POSITION
        faults += [at_item(part.fault, int(item)) for item in missing]
    return Answered(results, sorted(faults, key=item_of), ((replica.place.group, submission.log_index),))


def item_of(fault: Fault) -> int:
    """Return which item a fault is about."""
    return fault.item or 0


def by_item(faults: list[Fault]) -> dict[int, Fault]:
    """Return faults by their items."""
    return {item_of(fault): fault for fault in faults}


# What is told of an update that freezes or closes an account: that nothing is booked on it from then on.
#
# Within a group that is so once the update is applied. A transfer to another group may have been reserved before, and
# be decided over there later. So a freeze is logged at once, which lets nothing new begin, and answered when what was
# under way has ended: at a time that no transfer of the account is later than.

TIMES_KEPT_MAX: Final = 4096
"""Freezes that had to wait whose time is told again to whoever repeats them; of older ones, and from another leader,
the time of their log record."""
_ENDS: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
_POSITION: Final = 1
_GROUP: Final = 2
_WORDS: Final = (
    "the account is frozen from now on, but group {} has not said how a transfer ended that was under way before: ask "
    "again with the same id"
)


class Freezes:
    """Answers the freezes of one group. On the event loop's thread."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._whole_ns = OrderedDict[bytes, int]()
        """By id of those that had to wait: when nothing was under way any more; 0 while something is."""

    async def may_close(self, words: Words, deadline_s: float) -> list[Fault]:
        """Return once it is certain whether the accounts that updates, rows of shape (n, 16), close are empty: what was
        committed of a hold, and answered, or its expiry may still be on its way here. Return the faults of those whose
        other buckets may still be paid. Raises `CallFailed` with nothing logged."""
        items = np.flatnonzero(words.view(RECORD).reshape(-1)["flags"] & AccountFlag.CLOSED)
        if not len(items):
            return []
        replica, machine, accounts = self._replica, self._replica.machine, words[items, 2:4]
        opened = await replica.applier.run(lambda: under_way(replica, machine.book.find_accounts(accounts)))
        await replica.chains_ended.ended(opened, deadline_s)

        def split_and_open() -> list[int]:
            rows = machine.book.place_accounts(np.ascontiguousarray(accounts))
            here, found = items[rows >= 0], machine.book.account_rows()[rows[rows >= 0]].reshape(-1).view(ACCOUNT)
            may_pass = found["version"] <= words[here].view(RECORD).reshape(-1)["timeout_s"]  # the expected version
            is_open = found["flags"] & (_ENDS | AccountFlag.BUCKET) == AccountFlag.BUCKET
            return list(map(int, here[may_pass & is_open]))

        return [at_item(NOT_FROZEN, item) for item in await replica.applier.run(split_and_open)]

    async def settled(self, words: Words, answered: Answered, deadline_s: float) -> Answered:
        """Return the answer to account updates, rows of shape (n, 16), once it is true; past the deadline, on the
        loop's clock, with faults that name who keeps a transfer open."""
        ends = (words.view(RECORD).reshape(-1)["flags"] & _ENDS) != 0
        items = np.flatnonzero(ends & (answered.results["outcome"] == Outcome.ACCOUNT_UPDATED))
        if not len(items):
            return answered
        results, faults = answered.results.copy(), list(answered.faults)
        opened = await self._under_way(words[items, 2:4], results["position"][items])
        left = await self._replica.chains_ended.until_ended(np.concatenate(opened), deadline_s)
        now_ns = self._replica.machine.book.last_timestamp_ns
        for item, before in zip(items.tolist(), opened, strict=True):
            name, still = words[item, 0:2].tobytes(), before[np.isin(before[:, _POSITION], left[:, _POSITION])]
            if len(still):
                self._note(name, 0)
                results[item] = no_results(1)[0]
                faults.append(at_item(_not_yet(still), item))
                continue
            if len(before) or self._whole_ns.get(name) == 0:
                self._note(name, now_ns)
            results["timestamp"][item] = self._whole_ns.get(name, results["timestamp"][item])
        return Answered(results, sorted(faults, key=item_of), answered.log_indexes)

    def _note(self, name: bytes, whole_ns: int) -> None:
        self._whole_ns[name] = whole_ns
        if len(self._whole_ns) > TIMES_KEPT_MAX:
            self._whole_ns.popitem(last=False)

    async def _under_way(self, accounts: Words, positions: npt.NDArray[np.uint64]) -> list[OpenAt]:
        """Return what was reserved on each account, ids of shape (n, 2), before the journal position of its update."""
        machine = self._replica.machine

        def look() -> list[OpenAt]:
            return [machine.chains_on(row) for row in machine.book.find_accounts(accounts).reshape(-1, 1)]

        found = await self._replica.applier.run(look)
        return [
            one[one[:, _POSITION] < position] for one, position in zip(found, positions.astype(np.int64), strict=True)
        ]


def _not_yet(still: OpenAt) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(still[:, _GROUP].tolist())))
    return fate_unknown(_WORDS.format(groups))


RAW_METHODS: Final = frozenset({"PostTransfers"})

Count: TypeAlias = Callable[[Results, list[Fault]], None]
"""Hears what became of a batch."""


def _not_counted(_: Results, __: list[Fault]) -> None:
    """Routers count what they bring."""


class PostingServicer:
    """Serves the accounts of one group."""

    def __init__(self, replica: Replica, statements: Statements, streams: Streams) -> None:
        self._replica, self._statements, self._streams = replica, statements, streams
        self._freezes, self._places = Freezes(replica), Places(replica)
        limits = replica.place.config.limits
        self._post_s, self._read_s = limits.post_deadline_ms_default / 1000, limits.read_deadline_ms_default / 1000

    def PostTransfers(self, data: bytes, context: Context) -> Awaitable[bytes]:  # noqa: N802 - the contract's name
        """Post one batch, bytes in and out."""
        return self._post_batch(data, context, deadline_s(context, self._post_s), None, _not_counted)

    async def StreamTransfers(self, context: Context) -> None:  # noqa: N802
        """Post batches in a pipeline. Those without a time of their own are bulk, to stay in order."""

        count = self._replica.place.caller_figures.transfers

        async def post_one(numbered: NumberedBatch) -> bytes:
            until_s = deadline_s(context, self._post_s)
            if not numbered.timeout_ms:
                return await self._post_batch(numbered.batch, context, until_s, Priority.BULK, count)
            until_s = asyncio.get_running_loop().time() + time_to_answer_s(numbered.timeout_ms / 1000)
            return await self._post_batch(numbered.batch, context, until_s, None, count)

        await self._streams.serve(context, limited(context, post_one))

    async def CreateAccounts(self, request: CreateAccountsRequest, context: Context) -> CreateAccountsResponse:  # noqa: N802
        """Create accounts through the log."""
        require_count(len(request.accounts), "accounts")
        texts, until_s = Texts(), deadline_s(context, self._post_s)
        zones = await zone_numbers(self._replica, request.accounts, identity_of(context), until_s)
        words, faults = words_of_accounts(request.accounts, texts, zones)
        closed = not_in_use(self._replica.settings(), words)
        faults = sorted({**by_item(closed), **by_item(faults)}.values(), key=item_of) if closed else faults
        results, indexes = await self._post_accounts(words, faults, request.attempt, context, texts)
        until_s = deadline_s(context, self._post_s)
        await note_created(self._replica, request.accounts, results, identity_of(context), until_s)
        return CreateAccountsResponse(results=results, log_indexes=indexes)

    async def UpdateAccounts(self, request: UpdateAccountsRequest, context: Context) -> UpdateAccountsResponse:  # noqa: N802
        """Update accounts through the log."""
        require_count(len(request.updates), "updates")
        if any(one.HasField("name") for one in request.updates):
            require_upgraded(self._replica)
        until_s = deadline_s(context, self._post_s)
        zones = await zone_numbers(self._replica, request.updates, identity_of(context), until_s)
        words, faults = words_of_updates(request.updates, zones)
        results, indexes = await self._post_accounts(words, faults, request.attempt, context)
        until_s = deadline_s(context, self._post_s)
        await note_updated(self._replica, request.updates, results, identity_of(context), until_s)
        return UpdateAccountsResponse(results=results, log_indexes=indexes)

    async def GetAccounts(self, request: GetAccountsRequest, context: Context) -> GetAccountsResponse:  # noqa: N802
        """Read accounts and balances from the book."""
        if moment_ns := sender_of(context).moment_ns:
            return await accounts_at(self._replica, request, moment_ns, deadline_s(context, self._read_s))
        return await accounts.get_accounts(self._replica, request, deadline_s(context, self._read_s))

    async def GetTransfers(self, request: GetTransfersRequest, context: Context) -> GetTransfersResponse:  # noqa: N802
        """Read transfers from the journal."""
        return await transfers.get_transfers(self._replica, request, deadline_s(context, self._read_s))

    async def GetTransferHistory(  # noqa: N802
        self, request: GetTransferHistoryRequest, context: Context
    ) -> GetTransferHistoryResponse:
        """Tell what happened to a transfer here."""
        return await get_history(self._replica, self._statements, request, deadline_s(context, self._read_s))

    async def ListEntries(self, request: ListEntriesRequest, context: Context) -> ListEntriesResponse:  # noqa: N802
        """Read a statement from the views."""
        if request.packed and request.basis != Basis.BASIS_VALUE:
            return await list_packed(self._replica, self._statements, request, deadline_s(context, self._read_s))
        return await self._statements.list_entries(request, deadline_s(context, self._read_s))

    async def GetBalanceAt(self, request: GetBalanceAtRequest, context: Context) -> GetBalanceAtResponse:  # noqa: N802
        """Read a balance of the past from the views."""
        moment_ns = sender_of(context).moment_ns
        return await self._statements.balance_at(request, deadline_s(context, self._read_s), moment_ns)

    async def ListTransfers(self, request: ListTransfersRequest, context: Context) -> ListTransfersResponse:  # noqa: N802
        """Find transfers in the views."""
        until_s, moment_ns = deadline_s(context, self._read_s), sender_of(context).moment_ns
        return await list_transfers(self._replica, self._statements, request, until_s, moment_ns)

    async def ListAccounts(self, request: ListAccountsRequest, context: Context) -> ListAccountsResponse:  # noqa: N802
        """Find accounts in the book and the views."""
        until_s, moment_ns = deadline_s(context, self._read_s), sender_of(context).moment_ns
        return await list_accounts(self._replica, self._statements, request, until_s, moment_ns)

    async def ListLedgers(self, request: ListLedgersRequest, context: Context) -> ListLedgersResponse:  # noqa: N802
        """Read the ledgers from the settings."""
        return list_ledgers(self._replica.settings(), request)

    async def MakeIds(self, request: MakeIdsRequest, context: Context) -> MakeIdsResponse:  # noqa: N802
        """Make ids that live where another one does."""
        return await asyncio.to_thread(make_ids, self._replica.settings(), request)

    async def KeepPlace(self, request: KeepPlaceRequest, context: Context) -> KeepPlaceResponse:  # noqa: N802
        """Keep how far a named subscription is."""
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
        away = missing_buckets(book, batch.words, is_shared=batch.is_shared) if sender.uses_directory else []
        if more := away or denied_transfers(context, batch.words):
            faults = sorted({**by_item(more), **by_item(faults)}.values(), key=item_of)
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
        until_s = deadline_s(context, self._post_s)
        if not_frozen := await self._freezes.may_close(words, until_s):
            faults = sorted({**by_item(not_frozen), **by_item(faults)}.values(), key=item_of)
        if names_limits:
            require_upgraded(self._replica)
            await keep_day_ends(self._replica, caller.identity, until_s)
            await keep_default_zone(self._replica, caller.identity, until_s)
        answered = await post(self._replica, words, faults, caller, until_s, texts)
        if names_limits:  # the calendar may have been changed meanwhile, by one who saw no limits yet
            try:
                await keep_day_ends(self._replica, caller.identity, until_s)
            except CallFailed as failed:  # the rows were logged
                raise CallFailed(failed.fault._replace(logged=Logged.UNKNOWN)) from failed
        answered = await self._freezes.settled(words, answered, until_s)
        return account_results(answered), log_indexes(answered.log_indexes)
