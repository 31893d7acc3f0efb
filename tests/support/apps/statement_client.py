"""An in-memory fake client with just enough behavior to test bank statement matching."""

from collections.abc import Iterable, Iterator, Sequence
from types import SimpleNamespace

from postingengine import Account, Entry, Id, Kind, Result, Side, Transfer, as_id, id_of_name
from postingengine.common.amounts import uint128
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID
from postingengine.common.texts import reference_told
from postingengine.v1 import statement_pb2
from postingengine.v1.outcomes import Outcome
from postingengine.v1.posting_service_pb2 import ListEntriesRequest, ListEntriesResponse


def message_of(entry: Entry) -> statement_pb2.Entry:
    return statement_pb2.Entry(
        transfer_id=entry.transfer_id,
        kind=f"TRANSFER_KIND_{entry.kind.name}",
        side=f"ENTRY_SIDE_{entry.side.name}",
        amount=uint128(entry.amount),
        ledger=entry.ledger,
        code=entry.code,
        reference=entry.reference,
        reference_text=entry.reference.text,
        description=entry.description,
        followed=entry.followed,
        timestamp=entry.timestamp,
        effective_at=entry.effective_at,
    )


DAY_NS = 86_400_000_000_000
UNKNOWN = id_of_name("unknown").bytes


class ListedClient:
    """A fake client that stores transfers by id, ignores identical retries and refuses conflicting reuse of an id.

    Each account is in a group of its own, unless its id came from `ids_near`.
    """

    def __init__(self) -> None:
        self.made: dict[bytes, Account] = {}
        self.posted: dict[bytes, Transfer] = {}
        self.refused: dict[bytes, Transfer] = {}
        self._near: dict[bytes, bytes] = {}
        self.reserved: list[SimpleNamespace] = []
        self.asked: list[int] = []
        """The start time of each request for entries."""

    def accounts(self, ids: Iterable[Id]) -> list[Account | None]:
        return [self.made.get(as_id(one)) for one in ids]

    def create_accounts(self, accounts: Iterable[Account]) -> SimpleNamespace:
        self.made |= {as_id(one.id): one for one in accounts}
        return SimpleNamespace(results=list)

    def post_transfer(self, transfer: Transfer) -> Result:
        id = as_id(transfer.id)
        kept = self.refused if id in self.refused or transfer.credit == UNKNOWN else self.posted
        known = kept.setdefault(id, transfer) == transfer
        outcome = self._outcome(transfer) if known else Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT
        return Result(IdBytes(id), outcome, 1, 0, 0, 0)

    def _outcome(self, transfer: Transfer) -> Outcome:
        return Outcome.CREDIT_ACCOUNT_UNKNOWN if as_id(transfer.id) in self.refused else Outcome.POSTED

    def post_batch(self, batch: Sequence[Transfer]) -> SimpleNamespace:
        """Post a batch in order within a group.

        Cross-group transfers have no guaranteed order, so they are reversed.
        """

        def results() -> list[Result]:
            across = [one for one in batch if self._group(one.debit) != self._group(one.credit)]
            booked = {as_id(one.id): self.post_transfer(one) for one in reversed(across)}
            return [booked.get(as_id(one.id)) or self.post_transfer(one) for one in batch]

        return SimpleNamespace(results=results)

    def _group(self, account: Id) -> bytes:
        return self._near.get(as_id(account), as_id(account))

    def ids_near(self, account: Id) -> list[IdBytes]:
        id = id_of_name(f"{len(self._near)} near {as_id(account).hex()}").bytes
        self._near[id] = self._group(account)
        return [IdBytes(id)]

    def find_accounts(self, *, ledger: int, reference: bytes) -> Iterator[SimpleNamespace]:
        for number, (id, one) in enumerate(self.made.items()):
            if (one.ledger, one.reference) == (ledger, reference):
                yield SimpleNamespace(id=IdBytes(id), created_at=number)

    def transfers(self, ids: Iterable[Id]) -> list[SimpleNamespace | None]:
        found = (self.posted.get(as_id(one)) or self.refused.get(as_id(one)) for one in ids)
        return [None if one is None else SimpleNamespace(transfer=one, outcome=self._outcome(one)) for one in found]

    def statement(self, account: Id, *, from_time: int = 0, to_time: int = 0, page_entries: int = 1) -> Iterator[Entry]:
        ours = as_id(account)
        for number, one in enumerate(self.posted.values(), 1):
            sides = {as_id(one.debit): Side.DEBIT, as_id(one.credit): Side.CREDIT}
            if ours not in sides or number < from_time or 0 < to_time <= number:
                continue
            text = one.reference if isinstance(one.reference, str) else ""
            key = reference_told(b"t" * 16 if text else as_id(one.reference), text)  # type: ignore[arg-type]
            side = sides[ours] if one.kind is Kind.POST else Side(3 - sides[ours])
            what = (IdBytes(as_id(one.id)), one.kind, side, int(one.amount), 0, IdBytes(NO_ID), one.ledger)
            day = int(one.effective_at)  # type: ignore[arg-type]
            entry = Entry(*what, one.code, key, IdBytes(as_id(one.followed)), number, day, 0, number, 2)
            entry.description = one.description
            yield entry

    def list_entries(self, request: ListEntriesRequest) -> ListEntriesResponse:
        """Return one message per entry, as a router does for a split account."""
        self.asked.append(request.from_time)
        found = [message_of(one) for one in self.statement(request.account, from_time=request.from_time)]
        return ListEntriesResponse(entries=found)

    def holds(self, _account: Id) -> list[SimpleNamespace]:
        return self.reserved

    def balances(self, accounts: Iterable[Id]) -> list[SimpleNamespace | None]:
        found = []
        for account in accounts:
            sums = {Side.DEBIT: 0, Side.CREDIT: 0}
            for one in self.statement(account):
                sums[one.side] += one.amount
            found.append(SimpleNamespace(debits_posted=sums[Side.DEBIT], credits_posted=sums[Side.CREDIT]))
        return found
