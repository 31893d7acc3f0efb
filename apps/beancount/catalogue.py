"""Records in the cluster that a Beancount file was imported, and which accounts it used.

Both kinds of record are frozen accounts. An origin record has an id derived from the file's path. The start records of
a path are numbered, and each refers to an account that the file has used. There is one start record per set of
connected accounts, so that earlier transactions are found even if the file no longer uses any of those accounts.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from apps.beancount.connection import call_engine, create_accounts, read_account_answers
from apps.beancount.plan import hash_values
from engine.core.outcomes import is_conflict
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.common import wire
from postingengine.sending.balancer import Endpoints
from postingengine.v1.account_pb2 import Account, AccountFlag
from postingengine.v1.admin_service_pb2 import AuditRequest, AuditResponse, ListOpenRequest, ListOpenResponse
from postingengine.v1.outcome_pb2 import Outcome

RECORDS_PER_READ: Final = 64
SEVERAL_FILES_ORIGIN: Final = "several"
"""The placeholder that is recorded instead of a file path to mark a Beancount ledger as imported from several files."""


class ImportCatalogue:
    """Reads and writes the records that say that a Beancount file was imported and which accounts it used.

    They let a later import find the earlier transactions.
    """

    def __init__(self, endpoints: Endpoints, book: str, path: Path, ledger: int) -> None:
        """Prepare to access the import records of one Beancount file.

        `ledger` can be any ledger, because the records are accounts that hold no money.
        """
        self._endpoints = endpoints
        self._book, self._path, self._ledger = book, str(path.resolve()), ledger
        self._starts: list[bytes] = []

    async def load_start_accounts(self) -> Sequence[bytes]:
        """Return the accounts that earlier imports of this file recorded as starting points for finding its
        transactions.
        """
        while True:
            first_index = len(self._starts)
            ids = [self._start_id(record_index) for record_index in range(first_index, first_index + RECORDS_PER_READ)]
            answers = await read_account_answers(self._endpoints, ids)
            references = [result.state.account.reference for result in answers if result.HasField("state")]
            self._starts += references
            if len(references) < RECORDS_PER_READ:
                return self._starts

    async def add_start_accounts(self, accounts: Iterable[bytes]) -> None:
        """Record the accounts as starting points from which a later import finds this file's transactions.

        Each account is stored in a numbered record. If a concurrent import has taken a number, the next number is
        tried.
        """
        for account in accounts:
            while not await self._create_record(self._start_id(len(self._starts)), account):
                self._starts.append(b"")
            self._starts.append(account)

    async def load_origins(self) -> tuple[bool, bool]:
        """Return two flags: whether this Beancount ledger was imported from this path before, and whether it is made up
        of several files.
        """
        ids = [self._origin_id(self._path), self._origin_id(SEVERAL_FILES_ORIGIN)]
        answers = await read_account_answers(self._endpoints, ids)
        from_here, from_several = (answer.HasField("state") for answer in answers)
        return from_here, from_several

    async def add_origin(self, *, several: bool) -> None:
        """Record that this Beancount ledger is imported from this path or, if `several` is set, that it is made up of
        several files.
        """
        await self._create_record(self._origin_id(SEVERAL_FILES_ORIGIN if several else self._path), b"")

    def _start_id(self, number: int) -> bytes:
        return hash_values("start", self._book, self._path, number)

    def _origin_id(self, origin: str) -> bytes:
        return hash_values("origin", self._book, origin)

    async def _create_record(self, note: bytes, reference: bytes) -> bool:
        """Store an import record as a frozen account. Return False if its id is already used by a different record."""
        account = Account(
            id=note, ledger=self._ledger, flags=[AccountFlag.ACCOUNT_FLAG_FROZEN], reference=reference, kept_by="import"
        )
        (result,) = await create_accounts(self._endpoints, [account])
        if result.outcome == Outcome.OUTCOME_ACCOUNT_CREATED or is_conflict(result.outcome):
            return bool(result.outcome == Outcome.OUTCOME_ACCOUNT_CREATED)
        raise EngineStopped(
            ExitCode.REFUSED,
            f"the import cannot create an account: {Outcome.Name(result.outcome)}; `posting-engine errors` explains "
            "that outcome",
        )


def find_connected_accounts(transactions: Iterable[Collection[bytes]]) -> list[set[bytes]]:
    """Partition the accounts into sets that are connected by transactions."""
    parents: dict[bytes, bytes] = {}

    def top(account: bytes) -> bytes:
        while (parent := parents.setdefault(account, account)) != account:
            parents[account] = parents[parent]
            account = parent
        return account

    for accounts in transactions:
        roots = {top(account) for account in accounts}
        parents |= dict.fromkeys(roots, min(roots, default=b""))
    sets: dict[bytes, set[bytes]] = {}
    for account in parents:
        sets.setdefault(top(account), set()).add(account)
    return list(sets.values())


# The import waits for cross-group transactions, because a transfer's debit may be applied shortly after its response.

SETTLE_TIMEOUT_S: Final = 60.0
SETTLE_POLL_INTERVAL_S: Final = 0.05


async def wait_until_settled(endpoints: Endpoints) -> None:
    """Wait until all cross-group transactions that were open at the time of the call have finished.

    Transactions that start later are ignored. Raise `EngineStopped` after `SETTLE_TIMEOUT_S`.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + SETTLE_TIMEOUT_S
    audit = await call_engine(
        endpoints, wire.ADMIN_SERVICE + "Audit", AuditRequest(), AuditResponse, lambda listing: listing.groups
    )
    position_by_group = {
        group_audit.read_at.group: group_audit.next_position for group_audit in audit.groups if group_audit.open_chains
    }
    while position_by_group:
        for group, position in list(position_by_group.items()):
            request = ListOpenRequest(groups=[group], page_size=1)  # The oldest transaction.
            listing = await call_engine(endpoints, wire.ADMIN_SERVICE + "ListOpen", request, ListOpenResponse)
            if all(transaction.position >= position for transaction in listing.chains):
                del position_by_group[group]
        if position_by_group and loop.time() > deadline_s:
            groups = ", ".join(map(str, sorted(position_by_group)))
            message = (
                f"everything is posted, but after {SETTLE_TIMEOUT_S:g} s transfers are still in progress in "
                f"groups {groups}"
            )
            raise EngineStopped(ExitCode.FAILED, f"{message}: `posting-engine open` shows what they wait for")
        await asyncio.sleep(SETTLE_POLL_INTERVAL_S if position_by_group else 0)
