"""The request bodies and query parameters of the API. Their docstrings appear in the OpenAPI document."""

from typing import Annotated, ClassVar, Final, Literal, get_args

from msgspec import UNSET, Meta, Struct, UnsetType, field

from apps.gateway.schema_types import (
    AccountNumber,
    Amount,
    AmountOrAll,
    BalanceLimit,
    BasisName,
    BlockReason,
    CalendarName,
    Code,
    Date,
    EventKindName,
    FlagName,
    Id,
    KindName,
    LedgerCode,
    Metadata,
    Owner,
    Reference,
    RemovableSetting,
    SideName,
    SignedAmount,
    StatusName,
    Text,
    Time,
    TimeOrDate,
    Unsigned32,
)

TRANSFERS_PER_REQUEST_MAX: Final = 1000
"""Most transfers in a batch or chain, because other callers wait while the gateway converts them."""
ACCOUNTS_PER_REQUEST_MAX: Final = 1000
CONDITIONS_MAX: Final = 100
PAGE_ITEMS_MAX: Final = 1000
STREAM_S_MAX: Final = 86_400
FLAG_MEANINGS: Final[dict[FlagName, str]] = {
    "balancing_debit": "moves as much as the debit account allows, up to the amount",
    "balancing_credit": "moves at most the amount, and fills the credit account up to its maximum balance, or "
    "else to zero plus any overdraft limit on credits",
    "remainder": "pays the part of the amount that the preceding balancing transfers of a chain left unpaid",
    "force": "skips all limits and blocks, lets a commit pass its hold's amount, expiry or freeze, and needs the "
    "`force` role",
    "limit_exempt": "skips the velocity limits of a `post`, and needs the `force` role",
    "late": "allows a value date in a closed day",
    "or_prevent": "makes a `release` outside a chain refuse a hold that has not arrived yet, and then gives the code "
    "RESERVATION_PREVENTED. It needs `debit`, `credit` and `ledger`",
    "up_to_available": "makes a `reverse` outside a chain move only as much as both accounts allow",
}

_REVERSAL_FLAGS: Final[tuple[FlagName, ...]] = ("force", "late")
_HOLD_FLAGS: Final[tuple[FlagName, ...]] = ("balancing_debit", "balancing_credit", *_REVERSAL_FLAGS)
POST_FLAGS: Final[tuple[FlagName, ...]] = (*_HOLD_FLAGS, "limit_exempt")


class Input(Struct, forbid_unknown_fields=True):
    """Base class of all inputs. Unknown fields are rejected, so that a misspelled field cannot change a payment."""


class LimitsInput(Input):
    """Velocity limits for one side of an account. An omitted limit stays as it is."""

    payment_max: Amount | UnsetType = UNSET
    """Largest amount of one transfer, or of all legs of one chain together."""
    day_max: Amount | UnsetType = UNSET
    """Largest total per day."""
    month_max: Amount | UnsetType = UNSET
    """Largest total per month."""


class AccountSettings(Input, kw_only=True):
    """The settings that both a new account and an update can have."""

    overdraft_limit: Amount | None = None
    """How far the account may go beyond its `limit`. If it is positive, a new account's default is `debits`."""
    name: Text | None = None
    """Display name. If a new account's id is `name:TEXT`, the default is TEXT."""
    description: Text | None = None
    """One line of free text."""
    metadata: Metadata | None = None
    """Your own searchable pairs of strings: 1024 bytes in all. A key has up to 40 bytes and no `=`. In an update, they
    replace all current pairs."""
    debit_limits: LimitsInput | None = None
    """Velocity limits on money leaving the account."""
    credit_limits: LimitsInput | None = None
    """Velocity limits on money entering the account."""
    limits_time_zone: Text | None = None
    """The zone in which the velocity limits count days, such as `Europe/Berlin`, or `business` for business days."""


class NewAccount(AccountSettings, kw_only=True):
    """An account to create."""

    id: Id | None = None
    """The account's permanent id. Required unless the `Idempotency-Key` header is sent."""
    ledger: LedgerCode
    """The currency or asset."""
    limit: BalanceLimit | None = None
    """`debits` keeps the account from spending more than it has. `credits` keeps its balance from exceeding zero."""
    code: Code = 0
    """A category from your chart of accounts."""
    code_number: AccountNumber | None = None
    """The code's account number in the chart, in place of `code`."""
    reference: Reference | None = None
    """Your searchable business key, such as a customer number."""
    debit_block: BlockReason | None = None
    """The reason to block debits. Commits of earlier holds and transfers with `force` pass a block."""
    credit_block: BlockReason | None = None
    """The reason to block credits."""
    balance_max: Amount | UnsetType = UNSET
    """The maximum balance, including incoming holds. Only a transfer with `force` can exceed it."""
    owner: Owner | None = None
    """The permanent owner, to which roles can be limited: ASCII letters, digits and the signs `._:/@-`."""


class NewAccounts(Input):
    """The accounts of a batch."""

    accounts: Annotated[list[NewAccount], Meta(min_length=1, max_length=ACCOUNTS_PER_REQUEST_MAX)]
    """The accounts to create. Each needs an `id`."""


class NewAccountUpdate(AccountSettings, kw_only=True):
    """A change to an account. Omitted settings stay as they are."""

    id: Id | None = None
    """The id of this update. Required unless the `Idempotency-Key` header is sent."""
    expected_version: Unsigned32
    """The `version` that you read. The update is refused if the account has changed since."""
    frozen: bool | None = None
    """Whether the account refuses transfers after the update."""
    closed: bool = False
    """Close the account permanently. Its balance must be zero, with nothing reserved."""
    ledger: LedgerCode | None = None
    """The account's ledger. If omitted, it is looked up, which needs the `read` role."""
    debit_block: BlockReason | UnsetType = UNSET
    """The reason to block debits. To lift the block, use `remove`."""
    credit_block: BlockReason | UnsetType = UNSET
    """The reason to block credits. To lift the block, use `remove`."""
    balance_max: Amount | UnsetType = UNSET
    """The new maximum balance."""
    remove: Annotated[list[RemovableSetting], Meta(max_length=len(get_args(RemovableSetting)))] | None = None
    """The blocks to lift and the limits to remove."""
    limit: BalanceLimit | None = None
    """A balance limit to add permanently. The update is refused if the account already exceeds it."""
    owner: Owner | None = None
    """The owner for an account that has none. It can never be changed or removed."""
    redact: bool = False
    """Remove the name, description, metadata and blocks from all reads and searches of accounts. It requires `closed`,
    and is the only update that a closed account accepts. Those texts are then erased."""


class TransferChange(Input, kw_only=True):
    """A change to a stored transfer that moves no money."""

    id: Id | None = None
    """The id of this change. Required unless the `Idempotency-Key` header is sent."""
    expected_version: Unsigned32 | UnsetType = UNSET
    """The `annotations_version` that you read. The change is refused if the transfer has changed since."""


class NewAnnotations(TransferChange, kw_only=True):
    """A change to a transfer's annotations. It needs `set` or `remove`."""

    set: Metadata = {}
    """The pairs to add or replace."""
    remove: Annotated[list[str], Meta(max_length=20)] = []
    """The keys to remove. They need not exist."""


class Condition(Input):
    """A bound on an account's balance, which is credits minus debits. Send either `at_least` or `at_most`."""

    account: Id
    """The account. It must be in the ledger of the request's first transfer, and must not be split."""
    at_least: SignedAmount | None = None
    """The lowest balance that meets the condition."""
    at_most: SignedAmount | None = None
    """The highest balance that meets the condition. With "-0.01", the account must have a debt."""
    available: bool = False
    """Whether to subtract the reserved debits from the balance, and to add the overdraft of a `limit` on debits."""


class TransferInput(Input, kw_only=True):
    """The fields that every kind of transfer has."""

    offered_flags: ClassVar[tuple[FlagName, ...]] = ("late",)
    """The flags that the engine accepts in this request. The OpenAPI document lists only these."""

    id: Id | None = None
    """The id of this request, which makes it safe to resend. Required unless the `Idempotency-Key` header is sent."""
    code: Code = 0
    """Your category or reason."""
    reference: Reference | None = None
    """Your searchable business key, such as an invoice number."""
    description: Text | None = None
    """One line of free text."""
    metadata: Metadata | None = None
    """Your own searchable pairs of strings: 1024 bytes in all. A key has up to 40 bytes and no `=`."""
    effective_at: Time | None = None
    """The value date. The default is the booking time."""
    flags: Annotated[list[FlagName], Meta(max_length=len(FLAG_MEANINGS))] = []
    """Options of the request."""
    balances: bool = False
    """Also return both accounts' balances right after the transfer, which needs the `read` role. In a batch or chain,
    this applies to all transfers if any sets it. It may differ in a retry."""


class TransferWithAccounts(TransferInput, kw_only=True):
    """The fields of a transfer that names its own accounts."""

    debit: Id
    """The account that pays."""
    credit: Id
    """The account that receives."""
    ledger: LedgerCode
    """The ledger of both accounts."""


class NewTransfer(TransferWithAccounts, kw_only=True):
    """A transfer that moves money immediately."""

    offered_flags = POST_FLAGS

    amount: Amount
    """The amount as a decimal string. A JSON number is rejected, because parsers round numbers."""
    conditions: Annotated[list[Condition], Meta(max_length=CONDITIONS_MAX)] = []
    """The balances that the request requires, or else it is refused with CONDITION_FAILED. A retry must repeat them."""


class NewHold(NewTransfer, kw_only=True):
    """A hold, which reserves money until it is committed, released or expires."""

    offered_flags = _HOLD_FLAGS

    expires_after_s: Unsigned32 = 0
    """Seconds until the remaining amount is released automatically. 0 means never."""


class DependentTransfer(TransferInput, kw_only=True):
    """The fields of a transfer that refers to an earlier transfer."""

    debit: Id | None = None
    """The original's debit account. With `credit` and `ledger`, it saves a lookup that needs the `read` role, and an
    unknown original gets a permanent refusal instead of status 404."""
    credit: Id | None = None
    """The original's credit account."""
    ledger: LedgerCode | None = None
    """The original's ledger."""


class ConditionalDependent(DependentTransfer, kw_only=True):
    """The fields of a commit, release or reversal. An adjustment has no conditions, because it cannot be in a chain."""

    conditions: Annotated[list[Condition], Meta(max_length=CONDITIONS_MAX)] = []
    """The balances that the request requires, or else it is refused with CONDITION_FAILED. A retry must repeat them."""


class NewCommit(ConditionalDependent, kw_only=True):
    """A request to move all or part of the money that a hold reserves."""

    offered_flags = ("force", "late")

    amount: AmountOrAll | UnsetType = UNSET
    """The amount to move. The default is `all`, which is everything that is still reserved."""
    keep_rest: bool = False
    """Keep the remaining amount reserved for further commits, instead of releasing it."""


class NewRelease(ConditionalDependent, kw_only=True):
    """A request to end a hold without moving its remaining amount."""

    offered_flags = ("or_prevent", "late")


class NewAdjustment(DependentTransfer, kw_only=True):
    """A request to raise or lower an open hold, which keeps its id."""

    offered_flags = ("force", "late")

    amount: Amount
    """The hold's new total, including any part that is already committed."""
    expected_total: Amount | UnsetType = UNSET
    """The hold's current total. If the hold has another, the request is refused with TOTAL_DIFFERS."""
    expires_after_s: Unsigned32 = 0
    """Seconds from this adjustment until the hold expires. 0 keeps the current expiry."""


class NewReversal(ConditionalDependent, kw_only=True):
    """A request to move all or part of a transfer back."""

    offered_flags = (*_REVERSAL_FLAGS, "up_to_available")

    amount: AmountOrAll | UnsetType = UNSET
    """The amount to move back. The default is `all`, which is everything that has not been reversed yet."""
    expected_total: Amount | UnsetType = UNSET
    """The amount that must have been reversed so far, or else the request is refused with TOTAL_DIFFERS."""


class Leg(TransferWithAccounts, kw_only=True):
    """A transfer of any kind in a batch or chain. A transfer with an `original` repeats the original's accounts."""

    offered_flags = tuple(FLAG_MEANINGS)

    kind: KindName = "post"
    """The operation. `reserve` creates a hold. A chain cannot contain `adjust`."""
    amount: AmountOrAll | UnsetType = UNSET
    """Required for `post`, `reserve` and `adjust`. For `commit` and `reverse`, the default is `all` that remains."""
    original: Id | None = None
    """For `commit`, `release`, `adjust` and `reverse`: the hold or transfer to which this transfer refers."""
    keep_rest: bool = False
    """For `commit`: keep the remaining amount reserved."""
    expected_total: Amount | UnsetType = UNSET
    """The hold's current total for `adjust`, or the amount reversed so far for `reverse`. If the ledger has another,
    the transfer is refused with TOTAL_DIFFERS."""
    expires_after_s: Unsigned32 = 0
    """Seconds until the hold expires. 0 means never for `reserve`, and no change for `adjust`."""


class NewTransfers(Input):
    """The transfers of a batch or chain."""

    transfers: Annotated[list[Leg], Meta(min_length=1, max_length=TRANSFERS_PER_REQUEST_MAX)]
    """The transfers. A chain keeps this order. On several groups, a batch needs `strict_order` to keep it."""
    strict_order: bool = False
    """Give every account's outcomes and statement the order of a batch, which takes longer on several groups. A chain
    always keeps its order."""
    conditions: Annotated[list[Condition], Meta(max_length=CONDITIONS_MAX)] = []
    """The balances that a chain requires, or else it is refused with CONDITION_FAILED. A retry must repeat them."""


class ReadQuery(Input, kw_only=True):
    """The consistency of a read."""

    consistency: Literal["linearizable", "stale"] = "linearizable"
    """A `stale` read waits for no open transaction and needs no leader, but can miss recent writes."""


class SingleAccountQuery(Input):
    """The consistency with which one account is read."""

    consistency: Literal["linearizable", "stale", "partial"] = "linearizable"
    """A `stale` read never waits, but can miss recent writes. `partial` also skips buckets that cannot be reached."""


class PageQuery(ReadQuery, kw_only=True):
    """The parameters that every list has."""

    limit: Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX)] = 100
    """Most items to return."""
    cursor: str = ""
    """The `next_cursor` of the previous page. Omit it for the first page. The other parameters must not change."""


class AccountQuery(PageQuery, kw_only=True):
    """Filters for accounts."""

    ledger: LedgerCode | None = None
    """Only accounts of this ledger."""
    name: Text = ""
    """Only accounts with this name, ignoring case and accents. `zo*` matches a prefix, and `*lee` any word."""
    reference: Reference | None = None
    """Only accounts with this reference."""
    metadata: list[str] = []
    """Only accounts whose metadata contains all of these pairs. Write each pair as `KEY=VALUE`."""
    code: list[Code] = []
    """Only accounts with one of these codes."""
    code_number: list[AccountNumber] = []
    """Further codes, by their account numbers in the chart."""
    owner: list[Owner] = []
    """Only accounts with one of these owners. If your `read` role is limited to owners, the default is those."""
    status: list[StatusName] = []
    """Only accounts with at least one of these statuses. An `active` account is not frozen, closed or blocked."""
    overdrawn: bool | None = None
    """With `true`, only accounts past zero on the side that their `limit` restricts. With `false`, only the others."""
    balance_min: SignedAmount | None = None
    """Lowest `balance`, inclusive. It needs `ledger`."""
    balance_max: SignedAmount | None = None
    """Highest `balance`, inclusive. It needs `ledger`."""


class AccountHistoryQuery(PageQuery, kw_only=True):
    """The order of an account's history."""

    newest_first: bool = False
    """Return the newest changes first."""


class PeriodQuery(PageQuery, kw_only=True):
    """The parameters of a list that covers a period."""

    from_time: TimeOrDate | None = field(default=None, name="from")
    """Start of the period, inclusive."""
    to_time: TimeOrDate | None = field(default=None, name="to")
    """End of the period, exclusive."""
    calendar: CalendarName | None = None
    """Whether a date starts at the previous cutoff (`business`, the default) or at midnight (`utc`)."""


class StatementQuery(PeriodQuery, kw_only=True):
    """The period and order of a statement."""

    basis: BasisName = "booked"
    """Whether the period and the order use the booking time or the value date."""
    newest_first: bool = False
    """Return the newest entries first."""
    omit_zero: bool = False
    """Leave out the legs that moved nothing. A page may then have fewer entries than `limit`."""


class TransferQuery(PeriodQuery, kw_only=True):
    """Filters for transfers."""

    account: Id | None = None
    """Only transfers of this account. A search needs this, `reference`, `metadata`, `annotation`, `code`, `flag`,
    `caller`, `owner`, `from` or `to`."""
    reference: Reference | None = None
    """Only transfers with this reference, and their commits, releases and reversals that have none of their own."""
    metadata: list[str] = []
    """Only transfers whose metadata contains all of these pairs. Write each pair as `KEY=VALUE`."""
    annotation: list[str] = []
    """Only transfers whose current annotations contain all of these pairs. Write each pair as `KEY=VALUE`."""
    ledger: LedgerCode | None = None
    """Only transfers of this ledger."""
    side: SideName | None = None
    """Only transfers that debit, or only transfers that credit, `account`."""
    kind: list[KindName] = []
    """Only transfers of one of these kinds."""
    code: list[Code] = []
    """Only transfers with one of these codes."""
    flag: list[FlagName] = []
    """Only transfers with at least one of these flags, such as `force` and `limit_exempt`."""
    caller: str | None = None
    """Only transfers that this caller sent, such as `client/shop`, or may have sent if their `caller` is null."""
    owner: list[Owner] = []
    """Only transfers with an account of one of these owners. If your `read` role is limited to owners and you name no
    account, the default is those."""
    amount_min: Amount | None = None
    """Smallest amount, inclusive. It needs `ledger` or `account`."""
    amount_max: Amount | None = None
    """Largest amount, inclusive. It needs `ledger` or `account`."""
    refusals: bool = False
    """Include refused transfers."""
    only_refusals: bool = False
    """Return only refused transfers, such as the declined payments of `account`."""
    newest_first: bool = False
    """Return the newest transfers first."""


class HoldQuery(PageQuery, kw_only=True):
    """Selects the open holds of one account."""

    account: Id
    """The account on either side of the holds."""


class TransferLookup(ReadQuery, kw_only=True):
    """Says where to look for a transfer first."""

    account: Id | None = None
    """An account of the transfer, with which the lookup usually needs only one group. It is no filter."""


class BalanceQuery(ReadQuery, kw_only=True):
    """Selects a point in an account's history."""

    at: TimeOrDate
    """The time of the balance, inclusive."""
    calendar: CalendarName | None = None
    """Whether a date starts at the previous cutoff (`business`, the default) or at midnight (`utc`)."""
    basis: BasisName = "booked"
    """Whether `at` refers to the booking time or the value date."""


class TotalsQuery(Input):
    """Selects the accounts and the time of totals."""

    name: Text = ""
    """Only accounts with this name, or with this prefix if it ends in an asterisk. Case and accents matter."""
    code: list[Code] = []
    """Only accounts with one of these codes."""
    code_number: list[AccountNumber] = []
    """Further codes, by their account numbers in the chart."""
    ledger: LedgerCode | None = None
    """Only accounts of this ledger."""
    owner: list[Owner] = []
    """Only accounts with one of these owners. If your `read` role is limited to owners, the default is those."""
    at: TimeOrDate | None = None
    """The time of the totals, inclusive. The default is now."""
    from_time: TimeOrDate | None = field(default=None, name="from")
    """Start of a period, inclusive. Earlier entries form the opening balance."""
    through: Date | None = None
    """The last day to include, in place of `at`."""
    period: Text = ""
    """A month (`2026-11`), quarter (`2026-Q4`) or year (`2026`), in place of `from` and `at`."""
    calendar: CalendarName | None = None
    """Whether a date starts at the previous cutoff (`business`, the default) or at midnight (`utc`)."""
    basis: BasisName = "booked"
    """Whether the times refer to the booking time or the value date."""
    by: Literal["ledger", "code"] = "ledger"
    """With `code`, the response also has one total per account code. Without filters, that is a trial balance."""
    with_statements: bool = False
    """Whether to also return each ledger's balance sheet and income statement, by the cluster's chart of accounts."""
    metadata_key: Text = ""
    """If set, the response also has one total per current value of this key in the accounts' metadata."""


class ChartCodeInput(Input):
    """One account code in the chart of accounts."""

    code: Code
    """The account code."""
    name: Text = ""
    """The code's name in reports."""
    type: Literal["asset", "liability", "equity", "income", "expense"] | None = None
    """The section of the financial statements. The default is the parent's type, or none."""
    normal: Literal["debit", "credit"] | None = None
    """The side on which the accounts normally have their balance. The type sets the default."""
    parent: Code | None = None
    """The code under which reports list this code."""
    number: AccountNumber | None = None
    """The account number that people type and see in place of the code."""
    closing: bool | None = None
    """For an equity code, whether the chains that touch it are closing entries, which income statements leave out."""


class ChartChange(Input):
    """A request to replace the chart of accounts."""

    chart: Annotated[list[ChartCodeInput], Meta(max_length=4096)]
    """The complete new chart."""
    changed_by: Reference | None = None
    """The name to record as the author, as `posting-engine settings` shows it."""


class LockChange(Input):
    """A request to lock or unlock a period."""

    date: Date
    """The last day to lock, or the first day to unlock."""
    changed_by: Reference | None = None
    """The name to record as the author, as `posting-engine settings` shows it."""


class DayClosing(Input):
    """A request to close a business day."""

    closed_by: Reference | None = None
    """The name to record as the author of the close, as `posting-engine settings` shows it."""


class DayReportQuery(Input):
    """Selects the version of a day's report."""

    known_at: Date | None = None
    """A later closed day. It restates the report with the backdated transfers booked up to the end of that day."""


class EventQuery(Input):
    """The start and the filters of an event stream."""

    after: str | None = None
    """Resume after the event with this `cursor`."""
    from_time: Time | None = field(default=None, name="from")
    """Start at this time. Without `after` and `from`, only new events are sent."""
    account: list[Id] = []
    """Only events of one of these accounts."""
    owner: list[Owner] = []
    """Only events with an account of one of these owners, including accounts that are opened later. If your `read` role
    is limited to owners and you name no account, the default is those."""
    ledger: list[LedgerCode] = []
    """Only events of one of these ledgers. Required if your `read` role is limited to some ledgers."""
    kind: list[EventKindName] = []
    """Only events of one of these kinds. The default is all kinds except `annotate` and `redact`."""
    code: list[Code] = []
    """Only events with one of these codes."""
    refusals: bool = False
    """Include refused requests."""
    entries: bool = False
    """Send each account's entries in order: every transfer and expiry once per side, with `entry`."""
    duration_s: Annotated[float, Meta(ge=0, le=STREAM_S_MAX)] | None = None
    """End the response after this many seconds, for callers that poll. By default the stream does not end."""
