"""What a cluster remembers of an import beside its transfers: that a file was imported, and where its accounts are.

Both are accounts that nobody can post to. An origin's has an id made of the file's path. The starting points of a path
are numbered, and their reference is an account that the file has had: one for each set of accounts that have to do with
each other, so that earlier transactions are found even where the file has lost all of those accounts.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import grpc
from google.rpc.status_pb2 import Status

from apps.beancount.plan import digest_of
from apps.common.connection import ASK_AGAIN, fault_sentence
from engine.core.outcomes import is_conflict
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.account_pb2 import Account, AccountFlag
from postingengine.v1.admin_service_pb2 import AuditRequest, ListOpenRequest
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, GetAccountsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub

# Calls that an import reads by: asked again while a group has no leader, or too much to do.

CALL_S_MAX: Final = 30.0
"""Of one attempt."""
GIVE_UP_S: Final = 120.0
PAUSE_S: Final = 0.2
_NOT_FOUND: Final = grpc.StatusCode.NOT_FOUND.value[0]
_LATER: Final = frozenset(code.value[0] for code in (*ASK_AGAIN, grpc.StatusCode.DEADLINE_EXCEEDED))


async def ask(method: Callable[..., Any], request: Any, items: Callable[[Any], Sequence[Any]] = lambda _: ()) -> Any:
    """Call a method whose request gives the same however often it is asked; raises `EngineStopped`.

    items: the answers within the response, which may fail one by one; what is not found is an answer, too.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + GIVE_UP_S
    while True:
        try:
            response = await method(request, timeout=CALL_S_MAX, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            fault = Status(code=error.code().value[0], message=error.details() or "")
        else:
            faults = [one.fault for one in items(response) if one.HasField("fault")]
            fault = next((one for one in faults if one.code != _NOT_FOUND), None)
            if fault is None:
                return response
        if fault.code not in _LATER:
            raise EngineStopped(ExitCode.REFUSED, f"the import cannot go on: {fault_sentence(fault)}")
        if loop.time() > until_s:
            words = f"no answer within {GIVE_UP_S:g} s: start the import again, it resumes where it was"
            raise EngineStopped(ExitCode.UNREACHABLE, f"{words} ({fault_sentence(fault)})")
        await asyncio.sleep(PAUSE_S)


READ_AT_ONCE: Final = 64
SEVERAL: Final = "several"
"""No path: the book was put together from files of which each has a part."""


class Catalogue:
    """The notes about one file of a book."""

    def __init__(self, channel: grpc.aio.Channel, book: str, path: Path, ledger: int) -> None:
        """ledger: any; the notes hold no money."""
        self._stub = PostingServiceStub(channel)
        self._book, self._path, self._ledger = book, str(path.resolve()), ledger
        self._starts: list[bytes] = []

    async def starts(self) -> Sequence[bytes]:
        """Read the accounts to start from."""
        while True:
            first = len(self._starts)
            ids = [self._start_id(number) for number in range(first, first + READ_AT_ONCE)]
            answer = await ask(self._stub.GetAccounts, GetAccountsRequest(ids=ids), lambda found: found.accounts)
            found = [one.state.account.reference for one in answer.accounts if one.HasField("state")]
            self._starts += found
            if len(found) < READ_AT_ONCE:
                return self._starts

    async def add_starts(self, accounts: Iterable[bytes]) -> None:
        """Note more of them; another import may note its own at the same time."""
        for account in accounts:
            while not await self._note(self._start_id(len(self._starts)), account):
                self._starts.append(b"")
            self._starts.append(account)

    async def origins(self) -> tuple[bool, bool]:
        """Whether the book was imported from this path before, and whether it has several files."""
        ids = [self._origin_id(self._path), self._origin_id(SEVERAL)]
        answer = await ask(self._stub.GetAccounts, GetAccountsRequest(ids=ids), lambda found: found.accounts)
        from_here, from_several = (one.HasField("state") for one in answer.accounts)
        return from_here, from_several

    async def add_origin(self, *, several: bool) -> None:
        """Note that the book is imported from this path, or that this path has a part of it only."""
        await self._note(self._origin_id(SEVERAL if several else self._path), b"")

    def _start_id(self, number: int) -> bytes:
        return digest_of("start", self._book, self._path, number)

    def _origin_id(self, origin: str) -> bytes:
        return digest_of("origin", self._book, origin)

    async def _note(self, note: bytes, reference: bytes) -> bool:
        """Write a note; False if there is another one already."""
        account = Account(
            id=note, ledger=self._ledger, flags=[AccountFlag.ACCOUNT_FLAG_FROZEN], reference=reference, kept_by="import"
        )
        request = CreateAccountsRequest(accounts=[account])
        (result,) = (await ask(self._stub.CreateAccounts, request, lambda found: found.results)).results
        if result.outcome == Outcome.OUTCOME_ACCOUNT_CREATED or is_conflict(result.outcome):
            return bool(result.outcome == Outcome.OUTCOME_ACCOUNT_CREATED)
        raise EngineStopped(ExitCode.REFUSED, f"the import cannot create an account: {Outcome.Name(result.outcome)}")


def connected(transactions: Iterable[Collection[bytes]]) -> list[set[bytes]]:
    """Join the accounts of transactions to sets that have nothing to do with each other."""
    above: dict[bytes, bytes] = {}

    def top(account: bytes) -> bytes:
        while (higher := above.setdefault(account, account)) != account:
            above[account] = above[higher]
            account = higher
        return account

    for accounts in transactions:
        tops = {top(account) for account in accounts}
        above |= dict.fromkeys(tops, min(tops, default=b""))
    sets: dict[bytes, set[bytes]] = {}
    for account in above:
        sets.setdefault(top(account), set()).add(account)
    return list(sets.values())


# Waiting until nothing is on its way between groups: a posted transfer's debit may follow its answer by a moment.

SETTLED_S_MAX: Final = 60.0
SETTLING_PAUSE_S: Final = 0.05


async def until_settled(channel: grpc.aio.Channel) -> None:
    """Return once no group has a chain open that was when this was asked, whatever others post meanwhile; raises
    `EngineStopped` if some still are after `SETTLED_S_MAX`."""
    stub, loop = AdminServiceStub(channel), asyncio.get_running_loop()
    until_s = loop.time() + SETTLED_S_MAX
    audit = await ask(stub.Audit, AuditRequest(), lambda found: found.groups)
    behind = {one.read_at.group: one.next_position for one in audit.groups if one.open_chains}
    while behind:
        for group, position in list(behind.items()):
            found = await ask(stub.ListOpen, ListOpenRequest(groups=[group], page_size=1))  # the oldest
            if all(one.position >= position for one in found.chains):
                del behind[group]
        if behind and loop.time() > until_s:
            groups = ", ".join(map(str, sorted(behind)))
            words = f"all is posted, but after {SETTLED_S_MAX:g} s transfers are still on their way in groups {groups}"
            raise EngineStopped(ExitCode.FAILED, f"{words}: `posting-engine open` shows what they wait for")
        await asyncio.sleep(SETTLING_PAUSE_S if behind else 0)
