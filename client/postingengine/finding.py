"""Search criteria for transfers and accounts, and their conversion to requests."""

from collections.abc import Iterable, Mapping
from typing import Final, Literal, TypedDict, cast

import grpc

from postingengine.accounts import AccountStatus
from postingengine.common.amounts import AMOUNT_MAX, LedgerName, int128, uint128
from postingengine.common.faults import ErrorStatus, invalid, wrong_type
from postingengine.common.ids import NO_ID, Id, as_id
from postingengine.common.metadata import NO_METADATA, check_metadata
from postingengine.common.rows import Flag, Kind
from postingengine.common.texts import OWNER_BYTES_MAX, REFERENCE_BYTES_MAX, Reference, checked, reference_of
from postingengine.common.transfers import Time, time_ns
from postingengine.messages import CODE_MAX, LEDGER_MAX, require_known, whole
from postingengine.reading import Freshness
from postingengine.statements import Listed, Page, Side, StoredTransfer
from postingengine.v1 import finding_pb2, types_pb2
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.transfer_pb2 import TransferFlag, TransferKind

PAGE_ITEMS: Final = 1000
BALANCE_MAX: Final = (1 << 127) - 1
STATE_FILTERS_IGNORED: Final = ErrorStatus(
    grpc.StatusCode.UNIMPLEMENTED,
    "a node cannot filter a split account by status or balance: connect to a router",
    "OPTION_IGNORED",
    "no",
)


class Search(TypedDict, total=False):
    """Keyword arguments of `find_transfers`. All given filters apply.

    One of `account`, `reference`, `metadata`, `annotations`, `codes`, `flags`, `caller`, `owners`, `from_time` and
    `to_time` is required.
    """

    account: Id
    """Only transfers with this account on either side."""
    reference: Reference
    """Only transfers with this reference, and their commits, releases and reversals that have none of their own."""
    metadata: Mapping[str, str]
    """Only transfers whose own metadata contains all of these pairs."""
    ledger: LedgerName
    """Only results in this ledger."""
    side: Side
    """Only transfers that debit, or only transfers that credit, `account`."""
    kinds: Iterable[Kind]
    """Only transfers of these kinds."""
    codes: Iterable[int]
    """Only results with one of these codes."""
    from_time: Time
    """Only transfers booked at or after this time."""
    to_time: Time
    """Only transfers booked before this time."""
    amount_min: int
    """Smallest amount moved, in minor units, inclusive."""
    amount_max: int
    """Largest amount moved, in minor units, inclusive."""
    refusals: bool
    """Whether to include refused transfers."""
    newest_first: bool
    """Whether to reverse the booking order."""
    open_holds: bool
    """Whether to return only the open reservations of `account`."""
    page_transfers: int
    """Most transfers per page."""
    consistency: Freshness
    """How up to date the results must be."""
    only_refusals: bool
    """Whether to return only refused transfers, such as the declined payments of `account`."""
    flags: Flag | Iterable[Flag]
    """Only transfers that have at least one of these flags, such as `Flag.FORCE | Flag.LIMIT_EXEMPT`."""
    caller: str
    """Only transfers that this caller sent, such as "client/shop", or may have sent if `asked_by` is empty."""
    annotations: Mapping[str, str]
    """Only transfers whose current annotations contain all of these pairs."""
    owners: Iterable[str]
    """Only transfers with an account of one of these owners. A tenant that names no account gets its own by default."""
    payments: bool
    """Whether to give each transfer its `request_id` and `payment_id`, which costs the server lookups."""


class AccountSearch(TypedDict, total=False):
    """Keyword arguments of `find_accounts`. All given filters apply."""

    ledger: LedgerName
    """Only results in this ledger."""
    codes: Iterable[int]
    """Only results with one of these codes."""
    reference: Reference
    """Only accounts with this reference."""
    name: str
    """The account name, ignoring case and accents. "zo*" matches a prefix, and "*lee" any word of a name."""
    metadata: Mapping[str, str]
    """Only accounts whose current metadata contains all of these pairs."""
    with_kept: bool
    """Whether to include the accounts that programs own for their own bookkeeping (see `Account.kept_by`)."""
    page_accounts: int
    """Most accounts per page."""
    consistency: Freshness
    """How up to date the results must be."""
    statuses: Iterable[AccountStatus]
    """Only accounts that have at least one of these statuses."""
    overdrawn: bool
    """Whether to return only accounts whose balance is past zero on the side that their balance rule limits."""
    balance_min: int
    """Lowest posted balance (credits minus debits), in minor units, inclusive. It may be negative."""
    balance_max: int
    """Highest posted balance, in minor units, inclusive. It may be negative."""
    owners: Iterable[str]
    """Only accounts with one of these owners. A caller whose role covers only some owners gets those by default."""


class TransferPage(Listed[StoredTransfer], Page[StoredTransfer]):
    """One page of transfer search results.

    `read_at` says how far each group's log had been applied when it was read.
    """


def accounts_request(search: AccountSearch, ledger: int) -> ListAccountsRequest:
    """Build the `ListAccountsRequest` for a search. Raise `InvalidItem` for an invalid argument."""
    require_known(search, AccountSearch, "a search for accounts")
    return ListAccountsRequest(
        ledger=whole(ledger, "ledger", LEDGER_MAX),
        codes=_check_codes(search.get("codes", ())),
        reference=_reference_filter(search.get("reference")),
        reference_text=_reference_text(search.get("reference")),
        name=search.get("name", ""),
        metadata=check_metadata(search.get("metadata", NO_METADATA)),
        with_kept=search.get("with_kept", False),
        page_size=search.get("page_accounts", PAGE_ITEMS),
        statuses=_check_statuses(search.get("statuses", ())),
        overdrawn=search.get("overdrawn"),
        balance_min=_encode_balance(search.get("balance_min"), "balance_min"),
        balance_max=_encode_balance(search.get("balance_max"), "balance_max"),
        owners=check_owners(search.get("owners", ())),
    )


def filters_by_state(request: ListAccountsRequest) -> bool:
    """Return whether a search has a filter by status or balance."""
    return bool(request.statuses) or request.overdrawn or any(map(request.HasField, ("balance_min", "balance_max")))


def transfers_request(search: Search, ledger: int) -> ListTransfersRequest:
    """Build the `ListTransfersRequest` for a search. Raise `InvalidItem` for an invalid argument."""
    require_known(search, Search, "a search for transfers")
    request = ListTransfersRequest(
        account=_id_filter(search.get("account"), "account"),
        ledger=whole(ledger, "ledger", LEDGER_MAX),
        with_refusals=search.get("refusals"),
        only_refusals=search.get("only_refusals"),
        open_holds=search.get("open_holds"),
        with_payments=search.get("payments"),
        newest_first=search.get("newest_first"),
        page_size=search.get("page_transfers", PAGE_ITEMS),
    )
    if "reference" in search:
        request.reference = _reference_filter(search["reference"])
        request.reference_text = _reference_text(search["reference"])
    if "metadata" in search:
        request.metadata.update(check_metadata(search["metadata"]))
    if "annotations" in search:
        request.annotations.update(check_metadata(search["annotations"], "annotations"))
    if "kinds" in search:
        request.kinds.extend([cast(TransferKind, Kind(kind)) for kind in search["kinds"]])
    if "codes" in search:
        request.codes.extend(_check_codes(search["codes"]))
    if "from_time" in search:
        request.from_time = time_ns(search["from_time"], "from_time")
    if "to_time" in search:
        request.to_time = time_ns(search["to_time"], "to_time")
    if "amount_min" in search:
        request.amount_min.CopyFrom(uint128(whole(search["amount_min"], "amount_min", AMOUNT_MAX)))
    if (amount_max := search.get("amount_max")) is not None:
        request.amount_max.CopyFrom(uint128(whole(amount_max, "amount_max", AMOUNT_MAX)))
    if search.get("reference") == "" and not request.account:  # Otherwise it would list other orders' transfers.
        raise invalid("reference is empty: pass a reference, or add an account to the search", "reference")
    if "side" in search:
        request.side = Side(search["side"])  # type: ignore[assignment]
    request.owners.extend(check_owners(search.get("owners", ())))
    request.flags.extend(_check_flags(search.get("flags", ())))
    if "caller" in search:
        request.caller = _check_caller(search["caller"])
    return request


def _check_flags(flags: Flag | Iterable[Flag]) -> list[TransferFlag]:
    members = list(flags) if isinstance(flags, Iterable) else [None]
    if not all(isinstance(member, Flag) for member in members):
        raise wrong_type(f"flags must be transfer flags, such as Flag.FORCE; got {flags!r}", "flags")
    return cast(list[TransferFlag], sorted({int(flag) for member in members for flag in member}))


def _check_caller(caller: str) -> str:
    if not isinstance(caller, str):
        raise wrong_type(f'caller must be a name, such as "client/shop"; got {caller!r}', "caller")
    if not caller or not caller.isprintable():  # An empty name would list the transfers of all callers.
        raise invalid(f'caller must be a name, such as "client/shop"; got {caller!r}', "caller")
    return caller


def _check_codes(codes: Iterable[int]) -> list[int]:
    """Return the codes of a filter as a list. Raise `InvalidItem` unless they are a collection of valid codes."""
    if not isinstance(codes, Iterable):
        raise invalid(f"codes must be a list, such as [7]; got {codes!r}", "codes")
    return [whole(code, "codes", CODE_MAX) for code in codes]


def check_owners(owners: Iterable[str]) -> list[str]:
    """Return the names in a filter by owner. Raise `InvalidItem` for an invalid filter."""
    names = list(owners) if isinstance(owners, Iterable) and not isinstance(owners, str) else [""]
    if not all(isinstance(name, str) and name for name in names):
        raise wrong_type(f'owners must be a list of names, such as ["cards"]; got {owners!r}', "owners")
    return [checked(name, "owners", OWNER_BYTES_MAX) for name in names]


def _check_statuses(statuses: Iterable[AccountStatus]) -> list[finding_pb2.AccountStatus]:
    members = list(statuses) if isinstance(statuses, Iterable) else [None]
    # An `AccountFlag` is also an integer, but its numbers mean other statuses.
    if not all(isinstance(status, AccountStatus) for status in members):
        raise wrong_type(f"statuses must be a list, such as [AccountStatus.FROZEN]; got {statuses!r}", "statuses")
    return cast(list[finding_pb2.AccountStatus], members)


def _encode_balance(minor_units: int | None, field: str) -> types_pb2.Int128 | None:
    if minor_units is None:
        return None
    if type(minor_units) is not int:
        raise wrong_type(f"{field} must be an int of minor units; got {minor_units!r}", field)
    if abs(minor_units) > BALANCE_MAX:
        raise invalid(f"{field} must be between -2^127 and 2^127 minor units; got {minor_units}", field)
    return int128(minor_units)


def _reference_filter(reference: Reference | None) -> bytes:
    if not isinstance(reference, str):
        return _id_filter(reference, "reference")
    return reference_of(checked(reference, "reference", REFERENCE_BYTES_MAX)) if reference else b""


def _reference_text(reference: Reference | None) -> str:
    """Return the original string of a reference that was given as text, or "" for an id.

    The string lets the server also match its other Unicode normal forms.
    """
    return reference if isinstance(reference, str) else getattr(reference, "text", "")


def _id_filter(id: Id | None, field: Literal["account", "reference"]) -> bytes:
    if id is None:
        return b""
    id_bytes = as_id(id, field)
    if id_bytes == NO_ID:
        raise invalid(f"{field} is all zeros, which is not a valid id: omit it to search without this filter", field)
    return id_bytes
