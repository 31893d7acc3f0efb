"""Reads and account commands through the router: placed by account, or asked of all groups where ids do not place."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from engine.config import LimitsConfig
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from postingengine.v1 import account_pb2, posting_service_pb2
from postingengine.v1.types_pb2 import Consistency
from router.ask_groups import (
    MOVED,
    POSTING,
    TO_THE_END,
    Ask,
    AskGroups,
    Caller,
    Patience,
    answers_of,
    by_one_placement,
)
from router.calls import Handler, ServerContext, caller_of, deadline_of, parsed
from router.directory import Directory, Placement
from router.joining import told_transfer, word_of
from router.split.buckets import Buckets
from router.split.reading import SplitReading, is_bucket
from router.split.splitting import SplitUpdates

REQUEST_ITEMS_MAX: Final = 8190
CHANGES: Final = frozenset({"CreateAccounts", "UpdateAccounts"})
"""What may be logged, though no answer came; all others only read."""
UNDECIDED_S_MAX: Final = 1.0
"""How long the outcome of a transfer that is looked up may be waited for;"""
UNDECIDED_PAUSE_S: Final = 0.004
"""asked for at first after so long, then ever less often."""
M = TypeVar("M", bound=Message)


class Reading:
    """Everything of PostingService but posting."""

    def __init__(self, directory: Directory, limits: LimitsConfig, buckets: Buckets) -> None:
        """Ask the groups of `directory`."""
        self._directory, self._limits, self._buckets = directory, limits, buckets
        self._updates = SplitUpdates(directory, buckets)
        self._split = SplitReading(buckets, lambda: directory.groups)
        self.groups = AskGroups(directory.client, directory.replicas)

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers by rpc name."""
        found: dict[str, Handler] = {
            "CreateAccounts": self.create_accounts,
            "UpdateAccounts": self.update_accounts,
            "GetAccounts": self.get_accounts,
            "GetTransfers": self.get_transfers,
            "ListEntries": self.list_entries,
            "GetBalanceAt": self.get_balance_at,
            "ListLedgers": partial(self._ask_any, "ListLedgers"),
            "MakeIds": partial(self._ask_any, "MakeIds"),
        }
        return {name: self.placed(handler) for name, handler in found.items()}

    def placed(self, handler: Handler) -> Handler:
        """Let a handler begin once the cluster's placement is known."""

        async def serve(request: bytes, context: ServerContext) -> bytes:
            until_s = deadline_of(context, self._limits.read_deadline_ms_default)
            await self._directory.heard(until_s)
            return await by_one_placement(
                lambda: handler(request, context),
                lambda: self._directory.placement.epoch,
                lambda _: self._directory.refresh(),
                until_s,
            )

        return serve

    async def create_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """Create each account in its group."""
        whole = parsed(posting_service_pb2.CreateAccountsRequest, request)
        answer = posting_service_pb2.CreateAccountsResponse()

        def part(items: Sequence[int]) -> posting_service_pb2.CreateAccountsRequest:
            accounts = [whole.accounts[item] for item in items]
            return posting_service_pb2.CreateAccountsRequest(accounts=accounts, attempt=whole.attempt)

        ids = [one.id for one in whole.accounts]
        found = await self._ask("CreateAccounts", ids, part, posting_service_pb2.CreateAccountsResponse, context)
        answer.results.extend(_account_results(answer, len(ids), found))
        return answer.SerializeToString()

    async def update_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """Update each account in its group; of split ones the other buckets, too."""
        whole = parsed(posting_service_pb2.UpdateAccountsRequest, request)
        deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
        kept_back = await self._updates.before(whole.updates, deadline_s)
        sent = [item for item in range(len(whole.updates)) if item not in kept_back]

        def part(items: Sequence[int]) -> posting_service_pb2.UpdateAccountsRequest:
            updates = [whole.updates[sent[item]] for item in items]
            return posting_service_pb2.UpdateAccountsRequest(updates=updates, attempt=whole.attempt)

        answer = posting_service_pb2.UpdateAccountsResponse()
        results = [account_pb2.AccountResult()] * len(whole.updates)
        if sent or not kept_back:
            ids = [whole.updates[item].account for item in sent]
            found = await self._ask("UpdateAccounts", ids, part, posting_service_pb2.UpdateAccountsResponse, context)
            for at, one in enumerate(_account_results(answer, len(ids), found)):
                results[sent[at]] = _at_item(one, sent[at])
        failed = await self._updates.after(whole.updates, results, deadline_s) | kept_back
        for item, fault in failed.items():
            results[item] = account_pb2.AccountResult(fault=faults.status_of(faults.at_item(fault, item)))
        answer.results.extend(results)
        return answer.SerializeToString()

    async def get_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """Read each account in its group."""
        whole = parsed(posting_service_pb2.GetAccountsRequest, request)

        def part(items: Sequence[int]) -> posting_service_pb2.GetAccountsRequest:
            chosen = [whole.ids[item] for item in items]
            return posting_service_pb2.GetAccountsRequest(ids=chosen, consistency=whole.consistency)

        found = await self._ask("GetAccounts", whole.ids, part, posting_service_pb2.GetAccountsResponse, context)
        answers: list[account_pb2.AccountAnswer] = [account_pb2.AccountAnswer()] * len(whole.ids)
        for items, one in found:
            for number, item in enumerate(items):
                if isinstance(one, Fault):
                    answers[item] = account_pb2.AccountAnswer(fault=faults.status_of(faults.at_item(one, item)))
                else:
                    answers[item] = one.accounts[number]
                    _require_here(answers[item])
        split = [item for item, one in enumerate(answers) if is_bucket(one)]
        together = [[item] for item in split] if whole.with_buckets else [split]  # one may be too busy for that
        await asyncio.gather(*(self.join(whole, answers, items, context) for items in together))
        return posting_service_pb2.GetAccountsResponse(accounts=answers).SerializeToString()

    async def join(
        self,
        whole: posting_service_pb2.GetAccountsRequest,
        answers: list[account_pb2.AccountAnswer],
        items: Sequence[int],
        context: ServerContext,
        patience: Patience = TO_THE_END,
    ) -> Fault | None:
        """Replace some answers by those of one moment; the home of a split account knows one bucket only. Return why
        that cannot be, which split ones are answered with then."""
        if not items:
            return None
        part = posting_service_pb2.GetAccountsRequest(
            ids=[whole.ids[item] for item in items], consistency=whole.consistency, with_buckets=whole.with_buckets
        )
        ask, deadline_s = self.asker(context, patience), self._caller(context).deadline_s
        try:
            found = await self._split.accounts(part, [answers[item] for item in items], ask, deadline_s)
        except CallFailed as failed:
            if failed.fault.reason in MOVED:
                raise
            for item in (item for item in items if is_bucket(answers[item])):
                answers[item] = account_pb2.AccountAnswer(fault=faults.status_of(faults.at_item(failed.fault, item)))
            return failed.fault
        for item, one in zip(items, found, strict=True):
            _require_here(one)
            answers[item] = one
        return None

    async def get_transfers(self, request: bytes, context: ServerContext) -> bytes:
        """Ask every group: a transfer's id does not place it. What is under way is decided within milliseconds, so that
        its outcome is waited for, but where it is long in coming."""
        whole, ask = parsed(posting_service_pb2.GetTransfersRequest, request), self.asker(context)
        deadline_s = deadline_of(context, self._limits.read_deadline_ms_default)
        loop, pause_s = asyncio.get_running_loop(), UNDECIDED_PAUSE_S
        until_s = min(deadline_s, loop.time() + UNDECIDED_S_MAX)
        if whole.consistency.WhichOneof("level") == "stale":
            until_s = 0.0
        while True:
            found = await self.transfers(whole, ask)
            is_open = any(one.HasField("stored") and not one.stored.outcome for one in found.transfers)
            if not is_open or loop.time() + pause_s >= until_s:
                return found.SerializeToString()
            await asyncio.sleep(pause_s)
            pause_s *= 2

    async def transfers(
        self, whole: posting_service_pb2.GetTransfersRequest, ask: Ask, *, partial: bool | None = None
    ) -> posting_service_pb2.GetTransfersResponse:
        """Join what the groups say now. A stored answer beats a missing one; a group that is silent is not waited for
        where those that decide have told how everything ended. partial: tell also what that one may know better;
        without it, that is told in stale reads."""
        if partial is None:
            partial = whole.consistency.WhichOneof("level") == "stale"
        kind, placement = posting_service_pb2.GetTransfersResponse, self._directory.placement
        found = await answers_of(
            {group: ask("GetTransfers", group, whole, kind) for group in placement.groups},
            lambda found: _joined_transfers(found, placement, partial=partial) is not None,
        )
        joined = _joined_transfers(found, placement, partial=partial, is_all=True)
        if joined is None:
            raise CallFailed(next(one for one in found.values() if isinstance(one, Fault)))
        return joined

    async def list_entries(self, request: bytes, context: ServerContext) -> bytes:
        """Ask the account's group."""
        whole = parsed(posting_service_pb2.ListEntriesRequest, request)
        found = await self._unless_split("ListEntries", whole.account, request, context)
        return (await self._split.entries(whole, self.asker(context))).SerializeToString() if found is None else found

    async def get_balance_at(self, request: bytes, context: ServerContext) -> bytes:
        """Ask the account's group."""
        whole = parsed(posting_service_pb2.GetBalanceAtRequest, request)
        found = await self._unless_split("GetBalanceAt", whole.account, request, context)
        return (
            (await self._split.balance_at(whole, self.asker(context))).SerializeToString() if found is None else found
        )

    async def _ask_any(self, rpc: str, request: bytes, context: ServerContext) -> bytes:
        """Ask any group: all log the same settings."""
        groups = self._directory.placement.groups
        return await self.groups.ask_any(groups, POSTING + rpc, request, self._caller(context))

    async def is_split(self, account: bytes, ask: Ask) -> bool:
        """Whether an account was ever split: its home says so, for this router's map may be a moment old."""
        if self._directory.placement.single is not None or self._split.is_split(account):
            return self._split.is_split(account)
        stale = Consistency(stale=Consistency.Stale())
        request = posting_service_pb2.GetAccountsRequest(ids=[account], consistency=stale)
        group = int(self._directory.placement.groups_of_ids([account])[0])
        try:
            found = await ask("GetAccounts", group, request, posting_service_pb2.GetAccountsResponse)
        except CallFailed as failed:
            if failed.fault.code == faults.INVALID_ARGUMENT:
                return False
            raise
        return is_bucket(found.accounts[0])

    def asker(self, context: ServerContext, patience: Patience = TO_THE_END) -> Ask:
        """Return what asks one group on behalf of this caller, and all groups by the placement of now: what several say
        of their accounts is one answer."""
        return self.groups.asker(self._caller(context).by_placement(self._directory.placement.epoch), patience)

    def _caller(self, context: ServerContext) -> Caller:
        return Caller(deadline_of(context, self._limits.read_deadline_ms_default), caller_of(context))

    async def _unless_split(self, rpc: str, account: bytes, request: bytes, context: ServerContext) -> bytes | None:
        """Return what an account's home answers; None if it was split by then, which is why that is asked last."""
        if self._split.is_split(account):
            return None
        placement, ask = self._directory.placement, self.asker(context)
        group, caller = int(placement.groups_of_ids([account])[0]), self._caller(context).by_placement(placement.epoch)
        try:
            found = await self.groups.ask(group, POSTING + rpc, request, caller)
        except CallFailed as failed:  # the token may be of all buckets
            if failed.fault.reason != Reason.PAGE_TOKEN_INVALID or not await self.is_split(account, ask):
                raise
            return None
        return None if await self.is_split(account, ask) else found

    async def _ask(
        self,
        rpc: str,
        ids: Sequence[bytes],
        part: Callable[[Sequence[int]], Message],
        answer: type[M],
        context: ServerContext,
    ) -> list[tuple[list[int], M | Fault]]:
        """Send each group its items; per group: the items' indices, and its answer or the fault it failed with.

        Where accounts have moved it fails as a whole, to be repeated, unless a group may have changed something: it
        might deny that the next time."""
        if len(ids) > REQUEST_ITEMS_MAX:
            message = f"{len(ids)} items in one call are more than {REQUEST_ITEMS_MAX}; send several calls"
            raise CallFailed(faults.invalid(Reason.BATCH_TOO_LARGE, message))
        caller, groups = self._caller(context), self._directory.placement.groups_of_ids(ids)
        chosen = {group: (groups == group).nonzero()[0].tolist() for group in sorted(set(groups.tolist()))}
        chosen = chosen or {self._directory.placement.groups[0]: []}
        requests = {group: part(items).SerializeToString() for group, items in chosen.items()}
        if rpc in CHANGES:
            changes = (self._changed(rpc, group, one, answer, caller) for group, one in requests.items())
            answers = dict(zip(chosen, await asyncio.gather(*changes), strict=True))
        else:
            asked = {group: self.groups.ask(group, POSTING + rpc, one, caller) for group, one in requests.items()}
            told = await answers_of(asked)
            answers = {group: answer.FromString(one) if isinstance(one, bytes) else one for group, one in told.items()}
        failed = [one for one in answers.values() if isinstance(one, Fault)]
        moved = [one for one in failed if one.reason in MOVED]
        if len(moved) == len(answers) or (moved and rpc not in CHANGES) or (len(answers) == 1 and failed):
            raise CallFailed((moved or failed)[0])
        return [(items, answers[group]) for group, items in chosen.items()]

    async def _changed(self, rpc: str, group: int, request: bytes, answer: type[M], caller: Caller) -> M | Fault:
        """Have a group change accounts. No item is denied that an attempt without an answer may have logged."""
        caller = caller.by_placement(self._directory.placement.epoch)
        try:
            data, follows_lost = await self._directory.client(group).ask(
                POSTING + rpc, request, caller.deadline_s, caller.metadata
            )
        except CallFailed as failed:
            return failed.fault
        found: Any = answer.FromString(data)
        for result in found.results if follows_lost else ():
            if result.HasField("fault"):
                faults.doubt(result.fault)
        changed: M = found
        return changed


def _require_here(answer: account_pb2.AccountAnswer) -> None:
    """Raise `CallFailed` for an account that has moved to another group since this router was told where it lives."""
    fault = faults.fault_of(answer.fault) if answer.WhichOneof("answer") == "fault" else None
    if fault is not None and fault.reason in MOVED:
        raise CallFailed(fault)


def _account_results(
    answer: posting_service_pb2.CreateAccountsResponse | posting_service_pb2.UpdateAccountsResponse,
    count: int,
    found: Sequence[tuple[list[int], Any]],
) -> list[account_pb2.AccountResult]:
    """Put the groups' results into the order of the items; notes the log indexes in `answer`."""
    results: list[account_pb2.AccountResult] = [account_pb2.AccountResult()] * count
    for items, one in found:
        if not isinstance(one, Fault):
            answer.log_indexes.extend(one.log_indexes)
        for number, item in enumerate(items):
            results[item] = _account_result(one, number, item)
    return results


def _account_result(one: Any, number: int, item: int) -> account_pb2.AccountResult:
    if isinstance(one, Fault):
        return account_pb2.AccountResult(fault=faults.status_of(faults.at_item(one, item)))
    result: account_pb2.AccountResult = one.results[number]
    return _at_item(result, item)


def _at_item(result: account_pb2.AccountResult, item: int) -> account_pb2.AccountResult:
    """Return the same result for the item of that index."""
    fault = faults.fault_of(result.fault) if result.WhichOneof("answer") == "fault" else None
    if fault is None:
        return result
    return account_pb2.AccountResult(fault=faults.status_of(faults.at_item(fault, item)))


def _joined_transfers(
    found: Mapping[int, posting_service_pb2.GetTransfersResponse | Fault],
    placement: Placement,
    *,
    partial: bool,
    is_all: bool = False,
) -> posting_service_pb2.GetTransfersResponse | None:
    """Join what groups say of transfers; None if nobody does, or, unless that is all, if one that is silent may know
    better."""
    failed = {group: one for group, one in found.items() if isinstance(one, Fault)}
    answers = [one for one in found.values() if not isinstance(one, Fault)]
    if not answers:
        return None
    joined = posting_service_pb2.GetTransfersResponse(read_at=[point for one in answers for point in one.read_at])
    for item, answered in enumerate(zip(*(one.transfers for one in answers), strict=True)):
        stored = [one.stored for one in answered if one.HasField("stored")]
        if not is_all and not any(word_of(one).is_final for one in stored):
            return None
        if stored:
            best, waits_for = told_transfer(stored, placement, failed)
        else:  # while a group cannot be reached, "not found" elsewhere proves nothing
            best, waits_for = answered[0], None
            if failed:
                unknown = faults.at_item(next(iter(failed.values())), item)
                best = posting_service_pb2.TransferAnswer(fault=faults.status_of(unknown))
        if waits_for is not None and not partial:
            if not is_all:
                return None
            words = "which knows how it stands, does not answer; ask again when it is back, or read stale"
            unheard = faults.unavailable(Reason.GROUP_UNREACHABLE, f"group {waits_for}, {words}")
            unheard = faults.at_item(unheard._replace(group=waits_for), item)
            best = posting_service_pb2.TransferAnswer(fault=faults.status_of(unheard))
        joined.transfers.append(best)
    return joined
