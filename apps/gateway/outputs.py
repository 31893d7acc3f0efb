"""The response bodies of the API. Their docstrings appear in the OpenAPI document.

A field is present unless it says otherwise, and null means that it has no value. Outcomes, flags and event kinds are
plain strings, because a generated client must not fail on a value that a later version adds.
"""

from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from apps.gateway.schema_types import (
    Amount,
    AmountSum,
    BalanceLimit,
    Code,
    Date,
    KindName,
    LedgerCode,
    SideName,
    SignedAmount,
    Time,
    Unsigned32,
    Uuid,
)


class Problem(Struct):
    """An error in the format of RFC 9457."""

    type: str
    """Link to the explanation of this status."""
    title: str
    """Short name of the status."""
    status: int
    """The HTTP status."""
    detail: str
    """What failed, and what to do next."""
    code: str
    """The reason for programs: a code of the gateway, or an outcome or fault such as `INSUFFICIENT_FUNDS`."""
    field: str | None
    """The field, parameter or header that caused the error, such as `transfers[2].amount`. A conflict names a field
    that differs from the first request, or `id` if the gateway cannot tell which."""
    id: Uuid | None
    """The id that was refused, or whose outcome is unknown."""
    replayed: bool
    """Whether this refusal is the stored outcome of an earlier request."""
    retryable: bool
    """Whether the same request, with the same id, may succeed later."""
    outcome_unknown: bool
    """Whether this request may have taken effect. If so, resend it with the same id until you get its outcome."""


class Receipt(Struct):
    """Confirms that a transfer took effect."""

    id: Uuid
    """The transfer's id."""
    kind: KindName
    """The operation."""
    outcome: str
    """`POSTED`, also for a hold, a commit, a release and a reversal."""
    replayed: bool
    """Whether this is the stored outcome of an earlier request. If so, no money moved again."""
    debit: Uuid
    """The debit account. A reversal shows the original's debit account, to which the money returns."""
    credit: Uuid
    """The credit account. A reversal shows the original's credit account, from which the money is taken."""
    amount: Amount | None
    """The amount moved, reserved or released, or a hold's new total. Null if the engine could not report it in time."""
    ledger: LedgerCode
    """The ledger."""
    original: Uuid | None
    """The hold or transfer that was committed, released, adjusted or reversed."""
    booked_at: Time
    """The booking time."""
    debit_balance: SignedAmount | None
    """If `balances` was requested, the debit account's posted balance right after this transfer. It never changes."""
    credit_balance: SignedAmount | None
    """If `balances` was requested, the credit account's posted balance right after this transfer."""
    balances_error: str | None
    """The reason that requested balances are missing, such as a missing role. The transfer took effect anyway."""


class ChainReceipt(Struct):
    """Confirms that all transfers of a chain took effect."""

    transfers: list[Receipt]
    """The transfers, in the order of the request."""
    replayed: bool
    """Whether this is the stored outcome of an earlier request."""


class BatchItem(Struct):
    """The result of one transfer in a batch."""

    id: Uuid
    """The transfer's id."""
    status: int
    """The HTTP status that this transfer would have had as a single request."""
    transfer: Receipt | None
    """The receipt, if the transfer took effect."""
    problem: Problem | None
    """The reason, if the transfer did not take effect."""


class BatchReceipt(Struct):
    """The results of a batch. Check each result, because the transfers succeed or fail independently."""

    results: list[BatchItem]
    """One result per transfer, in the order of the request."""


class AccountReceipt(Struct):
    """Confirms that an account was created or updated."""

    id: Uuid
    """The id of the request. For a new account, this is the account's id."""
    account: Uuid
    """The account's id."""
    outcome: str
    """`ACCOUNT_CREATED` or `ACCOUNT_UPDATED`."""
    replayed: bool
    """Whether this is the stored outcome of an earlier request."""
    booked_at: Time
    """When the change took effect."""


class AccountBatchItem(Struct):
    """The result of one account in a batch."""

    id: Uuid
    """The account's id."""
    status: int
    """The HTTP status that this account would have had as a single request."""
    account: AccountReceipt | None
    """The receipt, if the account was created by this or an earlier request."""
    problem: Problem | None
    """The reason, if the account was not created."""


class AccountBatchReceipt(Struct):
    """The results of a batch of accounts. Check each result, because the accounts succeed or fail independently."""

    results: list[AccountBatchItem]
    """One result per account, in the order of the request."""


class Limits(Struct):
    """The velocity limits of one side of an account, and how much they still allow."""

    payment_max: Amount | None
    """Largest amount of one transfer or one leg of a chain."""
    day_max: Amount | None
    """Largest total per day."""
    month_max: Amount | None
    """Largest total per month."""
    left_today: Amount | None
    """The amount that is still allowed today."""
    left_this_month: Amount | None
    """The amount that is still allowed this month."""


class Staleness(Struct):
    """The ways in which the balances of a stale read can differ from the current balances."""

    age_ms: int | None
    """The maximum age of the balances, or null if it is unknown."""
    debits_undecided: Amount
    """The amount that open cross-group transactions may debit. `available` excludes it."""
    credits_undecided: Amount
    """The amount that open cross-group transactions may credit."""
    missing_groups: list[int]
    """The groups whose buckets of a split account are left out of all amounts."""


class Account(Struct):
    """An account with its current balances."""

    id: Uuid
    """The account's id."""
    name: str | None
    """The display name."""
    ledger: LedgerCode
    """The currency or asset."""
    balance: SignedAmount
    """Posted credits minus posted debits."""
    available: SignedAmount
    """The amount that can still be spent, after holds and including the overdraft limit."""
    debits_posted: Amount
    """Total of all posted debits."""
    credits_posted: Amount
    """Total of all posted credits."""
    debits_reserved: Amount
    """The amount that open holds may still debit."""
    credits_reserved: Amount
    """The amount that open holds may still credit."""
    limit: BalanceLimit | None
    """The side that must not exceed the other side."""
    overdraft_limit: Amount
    """How far the account may go beyond its `limit`."""
    debit_limits: Limits | None
    """Velocity limits on money leaving the account."""
    credit_limits: Limits | None
    """Velocity limits on money entering the account."""
    limits_time_zone: str | None
    """The zone in which the velocity limits count days."""
    frozen: bool
    """Whether the account refuses transfers until it is unfrozen."""
    closed: bool
    """Whether the account is closed permanently."""
    debit_block: str | None
    """The reason why debits are blocked, or null if they are not."""
    credit_block: str | None
    """The reason why credits are blocked, or null if they are not."""
    balance_max: Amount | None
    """The maximum balance, including incoming holds."""
    redacted: bool
    """Whether the name, description and metadata of this closed account were removed."""
    owner: str | None
    """The permanent owner, to which roles can be limited."""
    code: Code
    """The category from your chart of accounts."""
    reference: str | None
    """Your business key."""
    description: str | None
    """Your free text."""
    metadata: dict[str, str]
    """Your pairs of strings."""
    version: Unsigned32
    """The value to send as `expected_version` in the next update."""
    created_at: Time
    """When the account was created."""
    staleness: Staleness | UnsetType = UNSET
    """Present only if the `consistency` was `stale` or `partial`."""
    is_unordered: bool | UnsetType = UNSET
    """Present, and true, only if the groups' times were too far apart for the response to show one point in time."""


class AccountRevision(Struct):
    """One entry of an account's history: its creation, or an update that took effect."""

    id: Uuid
    """The id of the request. For the creation, this is the account's id."""
    kind: str
    """`create_account` or `update_account`."""
    version: Unsigned32
    """The account's version after the request."""
    changes: dict[str, str | bool | dict[str, str | None] | None]
    """The new value of each field of the account that the request set, such as `debit_block`. Null means removed."""
    caller: str | None
    """The caller's authenticated name, or a network address if the cluster is not secure."""
    booked_at: Time
    """When the change took effect."""


class ResolvedDate(Struct):
    """The time that a date in a request stood for."""

    date: Date
    """The date."""
    calendar: str
    """The calendar that was used: `utc` or `business`."""
    starts_at: Time
    """The date's first nanosecond. In the business calendar, it follows the previous business day's cutoff."""


class PastBalance(Struct):
    """The posted totals of an account at a point in time."""

    balance: SignedAmount
    """Posted credits minus posted debits."""
    debits_posted: Amount
    """Total of all posted debits."""
    credits_posted: Amount
    """Total of all posted credits."""
    dates: list[ResolvedDate] | None
    """The start of each date in the request, or null if it has none."""
    is_unordered: bool | UnsetType = UNSET
    """Present, and true, only if the groups' times were too far apart for the response to show one point in time."""


class LedgerTotal(Struct):
    """The sums over the selected accounts of one ledger."""

    ledger: LedgerCode
    """The ledger."""
    accounts: int
    """The number of accounts."""
    debit_balance: AmountSum
    """Sum of the balances of the accounts with more debits than credits, without a sign."""
    credit_balance: AmountSum
    """Sum of the balances of the accounts with more credits than debits."""
    balance: AmountSum
    """`credit_balance` minus `debit_balance`."""
    opening: AmountSum
    """Credits minus debits before `from`."""
    debits: AmountSum
    """Sum of the debits posted in the period."""
    credits: AmountSum
    """Sum of the credits posted in the period."""


class CodeTotal(LedgerTotal):
    """The sums over the selected accounts of one ledger that have the same account code."""

    code: int
    """The account code."""
    name: str | None
    """The code's name in the cluster's chart of accounts, or null."""
    number: str
    """The code's account number in the chart, or else the code as text."""


class MetadataTotal(LedgerTotal):
    """The sums over the selected accounts of one ledger that have the same account code and metadata value."""

    code: int
    """The account code."""
    value: str
    """The value of the metadata key. It is empty for the accounts without the key."""


class FinancialLine(Struct):
    """One account code in a statement. Assets and expenses are debits minus credits, and other types the opposite."""

    type: str
    """The section: a type, or `unclassified`. An overdraft on a liability is an `asset`, and the other way round."""
    code: int
    """The account code."""
    name: str
    """The code's name in the chart."""
    depth: int
    """The number of the code's ancestors. A code follows its parent."""
    amount: AmountSum
    """The amount of the accounts with exactly this code."""
    subtotal: AmountSum
    """`amount` plus the amounts of all codes below this code."""
    number: str
    """The code's account number in the chart, or else the code as text."""


class FinancialStatements(Struct):
    """The balance sheet and the income statement of one ledger."""

    ledger: LedgerCode
    """The ledger."""
    balance_sheet: list[FinancialLine]
    """The closing balances of the assets, liabilities, equity and unclassified codes, without lines of zero."""
    income_statement: list[FinancialLine]
    """The income and expenses in the period, without lines of zero."""
    assets: AmountSum
    """The sum of the assets. Without filters, it equals the next four fields plus `result`."""
    liabilities: AmountSum
    """The sum of the liabilities."""
    equity: AmountSum
    """The sum of the equity accounts, without the two results."""
    unclassified: AmountSum
    """The sum of the codes without a type."""
    earlier_result: AmountSum
    """Income minus expenses before the period."""
    income: AmountSum
    """The income in the period."""
    expenses: AmountSum
    """The expenses in the period."""
    result: AmountSum
    """Income minus expenses in the period."""
    suspected_closing_numbers: list[str]
    """The equity codes that seem to have closing entries, but have no `closing` in the chart, by account number."""


class ChartCode(Struct):
    """One account code in the chart of accounts."""

    code: int
    """The account code."""
    name: str
    """The code's name in reports."""
    type: str | None
    """`asset`, `liability`, `equity`, `income`, `expense` or null."""
    normal: str
    """The side on which the accounts normally have their balance: `debit` or `credit`."""
    parent: int | None
    """The code under which reports list this code, or null."""
    number: str
    """The account number, which is the code as text unless the chart has another."""
    closing: bool | None
    """Whether the chains that touch this equity code are closing entries, or null if the chart does not say."""


class BookSettings(Struct):
    """The chart of accounts and the locked period."""

    chart: list[ChartCode]
    """The chart, by ascending code."""
    chart_version: int
    """The number of times that the chart has changed."""
    locked_through: Date | None
    """The last locked day, or null."""
    missing_groups: list[int]
    """Groups that did not respond, or that do not have these settings yet."""


class Totals(Struct):
    """The posted amounts of the selected accounts at one point in time."""

    at: Time
    """The time up to which entries are included."""
    ledgers: list[LedgerTotal]
    """One total for each ledger that has selected accounts."""
    codes: list[CodeTotal] | None
    """With `by=code`, one total for each ledger and account code, in ascending order of both. Otherwise null."""
    dates: list[ResolvedDate] | None
    """The start of each date that bounds the totals, or null if only times do."""
    is_unordered: bool
    """Whether the groups' times are too far apart to share a cutoff, so that a transfer may count on only one side."""
    statements: list[FinancialStatements] | None
    """With `with_statements`, the statements of each ledger. Otherwise null."""
    metadata_values: list[MetadataTotal] | None
    """With `metadata_key`, one total for each value, ledger and account code. Otherwise null."""


class Day(Struct):
    """A business day."""

    date: Date
    """The day's date."""
    ends_at: Time | None
    """The end of the day, exclusive. Null for the next day if the server does not know the calendar's time zone."""


class Days(Struct):
    """The business days of the cluster."""

    closed: list[Day]
    """The closed days, oldest first."""
    next: Day
    """The next day to close, which may not have ended yet."""
    time_zone: str
    """The time zone of the business calendar."""
    missing_groups: list[int]
    """Groups that did not respond, or that have not closed all of these days yet."""


class DayLine(Struct):
    """The sums of one account code in one ledger on a business day. Balances are credits minus debits."""

    ledger: LedgerCode
    """The ledger, with the code that it had when the day was closed."""
    code: Code
    """The account code."""
    opening: AmountSum
    """The balance at the start of the day."""
    debits: AmountSum
    """The total debited during the day."""
    credits: AmountSum
    """The total credited during the day."""
    closing: AmountSum
    """The balance at the end of the day."""
    restated: AmountSum
    """The closing balance including the transfers in `restating`."""


class LateTransfer(Struct):
    """A backdated transfer, whose value date lies in an earlier business day than its booking time."""

    id: Uuid
    """The transfer's id."""
    kind: KindName
    """The operation."""
    debit: Uuid
    """The debit account. A reversal shows the original's debit account, to which the money returns."""
    credit: Uuid
    """The credit account. A reversal shows the original's credit account, from which the money is taken."""
    amount: Amount
    """The amount moved."""
    ledger: LedgerCode
    """The ledger."""
    booked_at: Time
    """The booking time."""
    effective_at: Time
    """The value date."""


class GroupCutoff(Struct):
    """Identifies the state of one group at the end of a business day."""

    group: int
    """The group."""
    log_index: int
    """Index of the log record that closed the day in this group."""
    state_hash: str
    """The head of the group's audit hash chain after that record, in hexadecimal."""


class DayReport(Struct):
    """The report of a closed business day."""

    date: Date
    """The reported day."""
    known_at: Date
    """The last day whose backdated transfers are included."""
    starts_at: Time | None
    """The start of the day, inclusive. Null for the first closed day, which covers all earlier time."""
    ends_at: Time
    """The end of the day, exclusive."""
    trial_balance: list[DayLine]
    """The sums per ledger and account code, in ascending order of both."""
    balanced: bool
    """Whether debits equal credits in every ledger. If not, run `posting-engine reconcile`."""
    is_unordered: bool
    """Whether the groups' times are or were over a minute apart, so that the day may have one side of a transfer."""
    succeeded: dict[str, int]
    """The number of transfers that took effect per kind, and of `expired` holds."""
    refused: dict[str, int]
    """The number of refused transfers per outcome."""
    duplicates: int | None
    """The number of retries that got a stored outcome and moved no money. Null if the engine did not count them."""
    duplicates_partial: bool
    """Whether `duplicates` is only a lower bound, because a leader changed during the day."""
    open_holds: dict[str, int]
    """The number of holds that were open at the end of the day, per age range in days, such as `2-7`."""
    late_count: int
    """The number of transfers that were booked in this day with an earlier value date."""
    late: list[LateTransfer]
    """Those transfers in booking order, with at most 10,000 per group."""
    restating_count: int
    """The number of transfers booked later, up to the end of `known_at`, with a value date in this day or before."""
    restating: list[LateTransfer]
    """Those transfers in booking order, with at most 10,000 per group."""
    groups: list[GroupCutoff]
    """The state of each group at the end of the day."""


class Entry(Struct):
    """One line of an account's statement."""

    transfer: Uuid
    """The transfer that caused the entry."""
    kind: KindName
    """The transfer's operation."""
    side: SideName
    """Whether the entry debits or credits the account."""
    amount: Amount
    """The amount moved."""
    running_balance: SignedAmount
    """The account's balance after this entry."""
    counter_account: Uuid
    """The transfer's other account."""
    ledger: LedgerCode
    """The ledger."""
    code: Code
    """The transfer's code."""
    reference: str | None
    """The transfer's business key."""
    description: str | None
    """The transfer's free text."""
    metadata: dict[str, str]
    """The transfer's pairs of strings."""
    original: Uuid | None
    """The hold or transfer that was committed or reversed."""
    request_id: Uuid | None
    """The payment, commit or refund that the transfer is a leg of."""
    payment_id: Uuid | None
    """The payment that the transfer belongs to, commits or refunds."""
    booked_at: Time
    """The booking time."""
    effective_at: Time
    """The value date."""


class HoldState(Struct):
    """The current state of a hold."""

    state: Literal["open", "committed", "released", "expired"]
    """Whether the hold is still open, or how it ended."""
    total: Amount
    """The hold's amount after its latest adjustment, including any part that is committed."""
    remaining: Amount
    """The amount that is still reserved."""
    committed: Amount | None
    """The amount committed so far, or null if a group did not respond."""
    released: Amount
    """The amount that was released or has expired."""
    expires_at: Time | None
    """When the hold expires."""


class Transfer(Struct):
    """A stored transfer of any kind, with its outcome and its current state."""

    id: Uuid
    """The transfer's id."""
    kind: KindName
    """The operation."""
    status: Literal["succeeded", "refused", "pending"]
    """Whether the transfer took effect. It is `pending` while several groups are still deciding."""
    outcome: str | None
    """`POSTED` or the reason for the refusal. Null while the transfer is pending."""
    debit: Uuid
    """The debit account. A reversal shows the original's debit account, to which the money returns."""
    credit: Uuid
    """The credit account. A reversal shows the original's credit account, from which the money is taken."""
    amount: Amount
    """The amount moved, reserved or released. Zero for a refused transfer."""
    requested_amount: Amount | None
    """The amount in the request, or null if the request was for all that remained."""
    reversed_amount: Amount | None
    """The amount reversed so far, or null if a group did not respond."""
    ledger: LedgerCode
    """The ledger. If the transfer was refused because its ledger does not exist, this is the number that it named."""
    code: Code
    """Your category or reason."""
    reference: str | None
    """Your business key."""
    description: str | None
    """Your free text."""
    metadata: dict[str, str]
    """Your pairs of strings."""
    annotations: dict[str, str]
    """The current pairs that you have set after the transfer was stored."""
    annotations_version: int
    """The number of annotation changes, including a redaction."""
    redacted: bool
    """Whether a redaction hides the description, metadata and annotations."""
    flags: list[str]
    """The options of the request."""
    original: Uuid | None
    """The hold or transfer that this transfer commits, releases, adjusts or reverses."""
    request_id: Uuid | None
    """Only in a list: the payment, commit, release, adjustment or refund that the transfer is a leg of."""
    payment_id: Uuid | None
    """Only in a list: the payment that the transfer belongs to or changes."""
    hold: HoldState | None
    """The state of the hold, if this transfer created one."""
    caller: str | None
    """Only in a search by `flag` or `caller`: the caller that sent the transfer, or null if it is unknown."""
    booked_at: Time
    """The booking time."""
    effective_at: Time
    """The value date."""


class HistoryStep(Struct):
    """One step that a group performed for a transfer, or for one of its commits, releases or reversals."""

    transfer: Uuid
    """The transfer, commit, release or reversal."""
    kind: str
    """Its operation."""
    step: str
    """The processing step, as in the output of `posting-engine transfer ID`."""
    outcome: str | None
    """The outcome, if this step produced one."""
    amount: Amount | None
    """The amount moved, reserved or released. For a refusal, the requested amount."""
    caller: str | None
    """The caller's authenticated name, or a network address if the cluster is not secure."""
    group: int
    """The group that performed the step."""
    booked_at: Time
    """The time of the step."""
    flags: list[str]
    """The options of `transfer`, such as `force` and `limit_exempt`."""


class AnnotationReceipt(Struct):
    """Confirms that an annotation change or a redaction took effect."""

    id: Uuid
    """The id of the change."""
    transfer: Uuid
    """The transfer's id."""
    version: int
    """The transfer's `annotations_version` right after the change."""
    replayed: bool
    """Whether this is the stored outcome of an earlier request."""
    booked_at: Time
    """The time of the change."""


class AnnotationChange(Struct):
    """An annotation change or a redaction that took effect."""

    id: Uuid
    """The id of the change."""
    version: int
    """The transfer's `annotations_version` right after the change."""
    set: dict[str, str]
    """The pairs that the change set. Empty if the transfer is redacted by now."""
    remove: list[str]
    """The keys that the change removed. Empty if the transfer is redacted by now."""
    redact: bool
    """Whether the change redacted the transfer."""
    caller: str | None
    """The caller's authenticated name, or a network address if the cluster is not secure."""
    booked_at: Time
    """The time of the change."""


class History(Struct):
    """The audit trail of a transfer."""

    transfer: Transfer
    """The transfer's current state."""
    steps: list[HistoryStep]
    """The steps in time order."""
    missing_groups: list[int]
    """Groups that did not respond, so that their steps are missing."""
    annotation_changes: list[AnnotationChange]
    """The latest 1000 annotation changes, including a redaction, in time order."""


class Chain(Struct):
    """All legs of a chain."""

    transfers: list[Transfer]
    """The legs in the order in which they were sent, or one transfer if it is unlinked."""
    moved: dict[str, Amount]
    """The amount that the chain moved, by ledger code. Money that an account passes on counts once. Holds, releases and
    refused legs move nothing."""


class EventEntry(Struct):
    """The effect of a transfer or an expiry on one of its two accounts."""

    account: Uuid
    """The account that the entry belongs to."""
    counterparty: Uuid
    """The transfer's other account."""
    side: SideName
    """The account's side."""
    change: SignedAmount
    """The change of the posted balance, which is zero if no money moved."""
    group: int
    """The group of the account, or of its bucket."""
    sequence: int
    """A number that increases, with gaps, along the entries that `group` sends for the account."""


class Event(Struct):
    """One change in the ledger, such as a transfer or a new account."""

    id: Uuid
    """The id of the request. For `expire`, the id of the hold. For `settings`, all zeros."""
    kind: str
    """A transfer's operation, or `expire`, `create_account`, `update_account`, `settings`, `annotate` or `redact`.
    After `redact`, delete your copies of the description, metadata and annotations of the transfer `original`."""
    outcome: str
    """Whether the request took effect, or why it was refused."""
    account: Uuid | None
    """The account that was created or updated."""
    debit: Uuid | None
    """The debit account of a transfer. A reversal shows the original's, to which the money returns."""
    credit: Uuid | None
    """The credit account of a transfer. A reversal shows the original's, from which the money is taken."""
    amount: Amount | None
    """The amount moved, reserved or released. For a refusal, the requested amount."""
    ledger: LedgerCode | None
    """The ledger."""
    code: Code
    """The code of the request."""
    reference: str | None
    """The business key of the request."""
    description: str | None
    """The free text of the request."""
    metadata: dict[str, str] | None
    """The metadata of the request. Null for an `update_account` that keeps the account's metadata."""
    flags: list[str]
    """The options of a transfer, such as `force` and `limit_exempt`."""
    redacted: bool
    """Whether a redaction hides texts of this event."""
    new_description: str | None
    """The description that an `update_account` sets, or null if it keeps the description."""
    limit: BalanceLimit | None
    """The balance limit that a `create_account` sets, or that an `update_account` adds."""
    overdraft_limit: Amount | None
    """The overdraft limit that a `create_account` or `update_account` sets."""
    frozen: bool | None
    """Whether a `create_account` or `update_account` leaves the account frozen."""
    closed: bool | None
    """Whether a `create_account` or `update_account` leaves the account closed."""
    debit_limits: dict[str, Amount | None] | None
    """The velocity limits on debits that the request changes, such as `day_max`. A null value removes that limit."""
    credit_limits: dict[str, Amount | None] | None
    """The velocity limits on credits that the request changes, in the format of `debit_limits`."""
    controls: dict[str, str | bool | None] | None
    """The `debit_block`, `credit_block` and `balance_max` that the request changes, with null for a removal. After
    `"redacted": true`, delete your copies of the account's name, description and metadata."""
    owner: str | None
    """The owner that a `create_account` or `update_account` gives the account."""
    adjusted_by: SignedAmount | None
    """For an `adjust`, whose `amount` is the hold's new total, the difference from the old total."""
    original: Uuid | None
    """The hold or transfer that was committed, released, adjusted, reversed, annotated or redacted."""
    request_id: Uuid | None
    """The payment, commit, release, adjustment or refund that a transfer is a leg of. Null for an expiry."""
    payment_id: Uuid | None
    """The payment that a transfer or an expiry belongs to or changes."""
    annotation: AnnotationChange | None
    """The change that an `annotate` made."""
    caller: str | None
    """The caller's authenticated name, or a network address if the cluster is not secure."""
    booked_at: Time
    """The booking time."""
    effective_at: Time
    """The value date."""
    entry: EventEntry | None
    """The side that this message describes, if the request set `entries`."""
    event_id: str
    """An opaque id by which to detect a redelivery. The event keeps this id after a restore or promotion, and no other
    event gets it."""
    cursor: str
    """Store this value with the result of your work, and send it as `after` to resume."""


class Ledger(Struct):
    """A currency or asset."""

    code: LedgerCode
    """The code by which requests name the ledger."""
    scale: int
    """The number of decimal places."""


class Page(Struct):
    """The fields that every list has."""

    has_more: bool
    """Whether another page may follow. A page can be short or empty without being the last."""
    next_cursor: str | None
    """The `cursor` for the next page."""


class AccountList(Page):
    """A page of accounts."""

    data: list[Account]
    """The accounts."""
    is_unordered: bool | UnsetType = UNSET
    """Present, and true, only if the groups' times were too far apart for the response to show one point in time."""


class AccountHistory(Page):
    """A page of an account's history."""

    data: list[AccountRevision]
    """The changes, oldest first unless the request has `newest_first`."""
    is_unordered: bool | UnsetType = UNSET
    """Present, and true, only if the groups' times were too far apart for the response to show one point in time."""


class TransferList(Page):
    """A page of transfers."""

    data: list[Transfer]
    """The transfers."""
    dates: list[ResolvedDate] | None
    """The start of each date in the request, or null if it has none."""
    is_unordered: bool | UnsetType = UNSET
    """Present, and true, only if the groups' times were too far apart for the response to show one point in time."""


class EntryList(Page):
    """A page of a statement."""

    data: list[Entry]
    """The entries, oldest first unless the request has `newest_first`."""
    dates: list[ResolvedDate] | None
    """The start of each date in the request, or null if it has none."""
    is_unordered: bool | UnsetType = UNSET
    """Present, and true, only if the groups' times were too far apart for the response to show one point in time."""


class LedgerList(Page):
    """All ledgers."""

    data: list[Ledger]
    """The ledgers."""
