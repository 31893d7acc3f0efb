"""Reads and account commands through the router: placed by account, or asked of all groups where ids do not place."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from google.protobuf.message import Message

from engine.config import LimitsConfig
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Fault, Reason
from engine.rpc.message_codec import ID_BYTES
from postingengine.v1 import account_pb2, posting_service_pb2
from postingengine.v1.types_pb2 import Consistency
from router.directory import Directory, Placement
from router.fan_out import MOVED, POSTING, TO_THE_END, Ask, AskGroups, Caller, Patience, answers_of
from router.merge_responses import overtaken, told_transfer, word_of
from router.request_context import Handler, ServerContext, caller_of, deadline_of, parsed
from router.split.buckets import Buckets
from router.split.reads import SplitReading, is_bucket, of_other_moments
from router.split.splitting import SplitUpdates

REQUEST_ITEMS_MAX: Final = 8190
UNDECIDED_S_MAX: Final = 1.0
"""How long the outcome of a transfer that is looked up may be waited for;"""
UNDECIDED_PAUSE_S: Final = 0.004
"""asked for at first after so long, then ever less often."""
HOW_LATE: Final = posting_service_pb2.GetTransfersRequest(ids=[bytes(15) + b"\1"])
"""Only a leader answers it, once it has applied all that was committed, and says how late it is."""
Changed = posting_service_pb2.CreateAccountsResponse | posting_service_pb2.UpdateAccountsResponse
Change = Callable[[int, Sequence[int]], Awaitable[Sequence[account_pb2.AccountResult | Fault]]]
"""Has a group change some items of a call, and returns their results; raises `CallFailed`."""


class Reading:
    """Everything of PostingService but posting."""

    def __init__(self, directory: Directory, limits: LimitsConfig, buckets: Buckets) -> None:
        """Ask the groups of `directory`."""
        self._directory, self._limits, self._buckets = directory, limits, buckets
        self._updates = SplitUpdates(directory, buckets)
        self.split = SplitReading(buckets, lambda: directory.groups)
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
            return await self._directory.placed(lambda: handler(request, context), self._caller(context).deadline_s)

        return serve

    async def create_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """Create each account in its group."""
        whole = parsed(posting_service_pb2.CreateAccountsRequest, request)
        answer, caller = posting_service_pb2.CreateAccountsResponse(), self._placed_caller(context)

        async def create(group: int, items: Sequence[int]) -> Sequence[account_pb2.AccountResult]:
            part = type(whole)(accounts=[whole.accounts[item] for item in items], attempt=whole.attempt)
            return await self._changed("CreateAccounts", group, part, answer, caller)

        answer.results.extend(await self._change([one.id for one in whole.accounts], create))
        return answer.SerializeToString()

    async def update_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """Update each account in its group; of split ones the other buckets, too."""
        whole = parsed(posting_service_pb2.UpdateAccountsRequest, request)
        answer, caller = posting_service_pb2.UpdateAccountsResponse(), self._placed_caller(context)

        async def update(group: int, items: Sequence[int]) -> Sequence[account_pb2.AccountResult | Fault]:
            async def send(updates: Sequence[account_pb2.AccountUpdate]) -> Sequence[account_pb2.AccountResult]:
                part = type(whole)(updates=updates, attempt=whole.attempt)
                return await self._changed("UpdateAccounts", group, part, answer, caller)

            return await self._updates.update([whole.updates[item] for item in items], send, caller.deadline_s)

        answer.results.extend(await self._change([one.account for one in whole.updates], update))
        return answer.SerializeToString()

    async def get_accounts(self, request: bytes, context: ServerContext) -> bytes:
        """Read each account in its group; then, where all groups answer, as of one moment."""
        whole, caller = parsed(posting_service_pb2.GetAccountsRequest, request), self._caller(context)
        chosen, ask = self._by_group(whole.ids), self.groups.asker(caller)
        if any(len(one) != ID_BYTES for one in whole.ids):  # for one group to refuse all
            chosen = {min(chosen): [*range(len(whole.ids))]}

        async def read(group: int) -> Sequence[account_pb2.AccountAnswer]:
            part = type(whole)(ids=[whole.ids[item] for item in chosen[group]], consistency=whole.consistency)
            told = await ask("GetAccounts", group, part, posting_service_pb2.GetAccountsResponse)
            return [_if_here(one) for one in told.accounts]

        found = await answers_of({group: read(group) for group in chosen})
        answers: list[account_pb2.AccountAnswer] = [account_pb2.AccountAnswer()] * len(whole.ids)
        is_of_one_moment = whole.consistency.WhichOneof("level") in (None, "linearizable")
        for group, one in found.items():
            if isinstance(one, Fault) and (len(found) == 1 or one.reason in MOVED):
                raise CallFailed(one)
            for number, item in enumerate(chosen[group]):
                if isinstance(one, Fault):
                    answers[item] = account_pb2.AccountAnswer(fault=faults.status_of(faults.at_item(one, item)))
                    is_of_one_moment = False
                else:
                    answers[item] = one[number]
        items = (
            of_other_moments(answers) if is_of_one_moment else [at for at, one in enumerate(answers) if is_bucket(one)]
        )
        fault = await self.join(whole, answers, items, context)
        if fault is not None and all(answers[item].HasField("read_at") for item in items):  # would pass for one moment
            for item in [item for item in items if answers[item].read_at.group == fault.group] or items:
                answers[item] = account_pb2.AccountAnswer(fault=faults.status_of(faults.at_item(fault, item)))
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
            found = await self.split.accounts(part, [answers[item] for item in items], ask, deadline_s)
        except CallFailed as failed:
            if failed.fault.reason in MOVED:
                raise
            for item in (item for item in items if is_bucket(answers[item])):
                answers[item] = account_pb2.AccountAnswer(fault=faults.status_of(faults.at_item(failed.fault, item)))
            return failed.fault
        for item, one in zip(items, found, strict=True):
            answers[item] = _if_here(one)
        return None

    async def get_transfers(self, request: bytes, context: ServerContext) -> bytes:
        """Ask every group: a transfer's id does not place it. What is under way is decided within milliseconds, so that
        its outcome is waited for, but where it is long in coming."""
        whole, ask = parsed(posting_service_pb2.GetTransfersRequest, request), self.asker(context)
        _require_few(whole.ids)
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
        self, whole: posting_service_pb2.GetTransfersRequest, ask: Ask, *, partial: bool = False
    ) -> posting_service_pb2.GetTransfersResponse:
        """Join what the groups say now. A stored answer beats a missing one; a group that is silent is not waited for
        where those that decide have told how everything ended; in a stale read, where anybody has. partial: tell also
        what that one may know better, as stale reads do."""
        is_stale = whole.consistency.WhichOneof("level") == "stale"
        partial = partial or is_stale
        kind, placement = posting_service_pb2.GetTransfersResponse, self._directory.placement
        found = await answers_of(
            {group: ask("GetTransfers", group, whole, kind) for group in placement.groups},
            lambda found: _joined_transfers(found, placement, partial=partial, is_stale=is_stale) is not None,
        )
        if not partial:
            found |= await answers_of({group: ask("GetTransfers", group, whole, kind) for group in overtaken(found)})
        joined = _joined_transfers(found, placement, partial=partial, is_all=True)
        if joined is None:
            raise CallFailed(next(one for one in found.values() if isinstance(one, Fault)))
        return joined

    async def list_entries(self, request: bytes, context: ServerContext) -> bytes:
        """Ask the account's group."""
        whole = parsed(posting_service_pb2.ListEntriesRequest, request)
        found = await self._unless_split("ListEntries", whole.account, request, context)
        return (await self.split.entries(whole, self.asker(context))).SerializeToString() if found is None else found

    async def get_balance_at(self, request: bytes, context: ServerContext) -> bytes:
        """Ask the account's group."""
        whole = parsed(posting_service_pb2.GetBalanceAtRequest, request)
        found = await self._unless_split("GetBalanceAt", whole.account, request, context)
        return (await self.split.balance_at(whole, self.asker(context))).SerializeToString() if found is None else found

    async def _ask_any(self, rpc: str, request: bytes, context: ServerContext) -> bytes:
        """Ask any group: all log the same settings."""
        groups = self._directory.placement.groups
        return await self.groups.ask_any(groups, POSTING + rpc, request, self._caller(context))

    def is_in_map(self, account: bytes) -> bool:
        """Whether an account was ever split, as far as this router knows."""
        return account in self._buckets.map

    async def is_split(self, account: bytes, ask: Ask) -> bool:
        """Whether an account was ever split: its home says so, for this router's map may be a moment old."""
        if self._directory.placement.single is not None or self.is_in_map(account):
            return self.is_in_map(account)
        stale = Consistency(stale=Consistency.Stale())
        request = posting_service_pb2.GetAccountsRequest(ids=[account], consistency=stale)
        group = self._directory.placement.home_of(account)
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
        return self.groups.asker(self._placed_caller(context), patience)

    def _placed_caller(self, context: ServerContext) -> Caller:
        """Return the caller, who keeps to the placement of now: that which its accounts are sorted by."""
        return self._caller(context).by_placement(self._directory.placement.epoch)

    def _caller(self, context: ServerContext) -> Caller:
        return Caller(deadline_of(context, self._limits.read_deadline_ms_default), caller_of(context))

    async def _unless_split(self, rpc: str, account: bytes, request: bytes, context: ServerContext) -> bytes | None:
        """Return what an account's home answers; None if it was split by then, which is why that is asked last."""
        if self.is_in_map(account):
            return None
        placement, ask = self._directory.placement, self.asker(context)
        group, caller = placement.home_of(account), self._placed_caller(context)
        try:
            found = await self.groups.ask(group, POSTING + rpc, request, caller)
        except CallFailed as failed:  # the token may be of all buckets
            if failed.fault.reason != Reason.PAGE_TOKEN_INVALID or not await self.is_split(account, ask):
                raise
            return None
        return None if await self.is_split(account, ask) else found

    def _by_group(self, ids: Sequence[bytes]) -> dict[int, list[int]]:
        """Return a call's items by group; raises `CallFailed`. Without any it is for the first one to refuse."""
        _require_few(ids)
        groups = self._directory.placement.groups_of_ids(ids)
        chosen = {group: (groups == group).nonzero()[0].tolist() for group in sorted(set(groups.tolist()))}
        return chosen or {self._directory.placement.groups[0]: []}

    async def _change(self, ids: Sequence[bytes], change: Change) -> list[account_pb2.AccountResult]:
        """Have each group change its accounts, and none wait for another; return the results by item.

        Where accounts have moved it fails as a whole, to be repeated, unless a group may have changed something: it
        might deny that the next time."""

        async def of(group: int, items: Sequence[int]) -> Sequence[account_pb2.AccountResult | Fault] | Fault:
            try:
                return await change(group, items)
            except CallFailed as failed:
                return failed.fault

        chosen = self._by_group(ids)
        found = await asyncio.gather(*(of(group, items) for group, items in chosen.items()))
        failed = [one for one in found if isinstance(one, Fault)]
        if len(failed) == len(found) and (len(found) == 1 or all(one.reason in MOVED for one in failed)):
            raise CallFailed(failed[0])
        results = [account_pb2.AccountResult()] * len(ids)
        for items, one in zip(chosen.values(), found, strict=True):
            for number, item in enumerate(items):
                results[item] = _at_item(one if isinstance(one, Fault) else one[number], item)
        return results

    async def _changed(
        self, rpc: str, group: int, request: Message, answer: Changed, caller: Caller
    ) -> Sequence[account_pb2.AccountResult]:
        """Have a group change accounts, and note its log index in the caller's answer; raises `CallFailed`. No item is
        denied that an attempt without an answer may have logged."""
        data, follows_lost = await self._directory.client(group).ask(
            POSTING + rpc, request.SerializeToString(), caller.deadline_s, caller.metadata
        )
        found = type(answer).FromString(data)
        answer.log_indexes.extend(found.log_indexes)
        for result in found.results if follows_lost else ():
            if result.HasField("fault"):
                faults.doubt(result.fault)
        return found.results


def _if_here(answer: account_pb2.AccountAnswer) -> account_pb2.AccountAnswer:
    """Return an answer; raises `CallFailed` if its account has moved since this router was told where it lives."""
    fault = faults.fault_of(answer.fault) if answer.WhichOneof("answer") == "fault" else None
    if fault is not None and fault.reason in MOVED:
        raise CallFailed(faults.stale_placement("the account has moved to another group; ask again"))
    return answer


def _at_item(told: account_pb2.AccountResult | Fault, item: int) -> account_pb2.AccountResult:
    """Return a result for the item of that index."""
    if not isinstance(told, Fault):
        if not told.HasField("fault") or (fault := faults.fault_of(told.fault)) is None:
            return told
        told = fault
    return account_pb2.AccountResult(fault=faults.status_of(faults.at_item(told, item)))


def _joined_transfers(
    found: Mapping[int, posting_service_pb2.GetTransfersResponse | Fault],
    placement: Placement,
    *,
    partial: bool,
    is_stale: bool = False,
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
        if not is_all and not any(is_stale or word_of(one).is_final for one in stored):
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


def _require_few(ids: Sequence[bytes]) -> None:
    """Raise `CallFailed` for more than a group takes: it would close the link that others share."""
    if len(ids) > REQUEST_ITEMS_MAX:
        message = f"{len(ids)} items in one call are more than {REQUEST_ITEMS_MAX}; send several calls"
        raise CallFailed(faults.invalid(Reason.BATCH_TOO_LARGE, message))
