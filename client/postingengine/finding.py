"""What callers search by: transfers of an account or with a reference, open holds, accounts."""

from collections.abc import Iterable
from typing import Final, Literal, TypedDict

from postingengine.amounts import AMOUNT_MAX, LedgerName, uint128
from postingengine.faults import invalid
from postingengine.ids import NO_ID, Id, as_id
from postingengine.messages import CODE_MAX, LEDGER_MAX, require_known, whole
from postingengine.reading import Freshness
from postingengine.statements import Listed, Side, StoredTransfer
from postingengine.texts import REFERENCE_BYTES_MAX, Reference, checked, reference_of
from postingengine.transfers import Kind, Time, time_ns
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest

PAGE_ITEMS: Final = 1000


class Search(TypedDict, total=False):
    """Which transfers to find: those that pass all that is given. At least an account or a reference is."""

    account: Id
    """On either side."""
    reference: Reference
    ledger: LedgerName
    side: Side
    """Of the account."""
    kinds: Iterable[Kind]
    codes: Iterable[int]
    from_time: Time
    """Booked then or later,"""
    to_time: Time
    """and before then."""
    amount_min: int
    """Minor units that moved,"""
    amount_max: int
    """from and to."""
    refusals: bool
    """Whether to find refusals too."""
    newest_first: bool
    open_holds: bool
    """Only reservations of the account that are open."""
    page_transfers: int
    consistency: Freshness


class AccountSearch(TypedDict, total=False):
    """Which accounts to find: those that pass all that is given."""

    ledger: LedgerName
    codes: Iterable[int]
    reference: Reference
    name: str
    """One that ends in an asterisk finds all that begin so."""
    with_kept: bool
    """Whether to find also what programs made for themselves."""
    page_accounts: int
    consistency: Freshness


class TransferPage(Listed[StoredTransfer]):
    """Some of the transfers found."""


def accounts_request(search: AccountSearch, ledger: int) -> ListAccountsRequest:
    """Return a search as a message; raises `InvalidItem` naming what does not fit."""
    require_known(search, AccountSearch, "a search for accounts")
    return ListAccountsRequest(
        ledger=whole(ledger, "ledger", LEDGER_MAX),
        codes=[whole(one, "codes", CODE_MAX) for one in search.get("codes", ())],
        reference=_reference(search.get("reference")),
        reference_text=_text(search.get("reference")),
        name=search.get("name", ""),
        with_kept=search.get("with_kept", False),
        page_size=search.get("page_accounts", PAGE_ITEMS),
    )


def transfers_request(search: Search, ledger: int) -> ListTransfersRequest:
    """Return a search as a message; raises `InvalidItem` naming what does not fit."""
    require_known(search, Search, "a search for transfers")
    least, most = search.get("amount_min", 0), search.get("amount_max")
    request = ListTransfersRequest(
        account=_name(search.get("account"), "account"),
        reference=_reference(search.get("reference")),
        reference_text=_text(search.get("reference")),
        ledger=whole(ledger, "ledger", LEDGER_MAX),
        kinds=[f"TRANSFER_KIND_{Kind(one).name}" for one in search.get("kinds", ())],
        codes=[whole(one, "codes", CODE_MAX) for one in search.get("codes", ())],
        from_time=time_ns(search.get("from_time", 0), "from_time"),
        to_time=time_ns(search.get("to_time", 0), "to_time"),
        amount_min=uint128(whole(least, "amount_min", AMOUNT_MAX)),
        amount_max=None if most is None else uint128(whole(most, "amount_max", AMOUNT_MAX)),
        with_refusals=search.get("refusals", False),
        open_holds=search.get("open_holds", False),
        newest_first=search.get("newest_first", False),
        page_size=search.get("page_transfers", PAGE_ITEMS),
    )
    if "side" in search:
        request.side = Side(search["side"])  # type: ignore[assignment]
    return request


def _reference(reference: Reference | None) -> bytes:
    if not isinstance(reference, str):
        return _name(reference, "reference")
    return reference_of(checked(reference, "reference", REFERENCE_BYTES_MAX)) if reference else b""


def _text(reference: Reference | None) -> str:
    """Return the text of a reference that is one: servers find it in its other Unicode forms, too."""
    return reference if isinstance(reference, str) else getattr(reference, "text", "")


def _name(id: Id | None, field: Literal["account", "reference"]) -> bytes:
    if id is None:
        return b""
    name = as_id(id, field)
    if name == NO_ID:
        raise invalid(f"{field} is all zeros, which stands for none: leave it out", field)
    return name
