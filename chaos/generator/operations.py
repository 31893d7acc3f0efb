"""The operations of a generated history: writes, reads and changes to the cluster. Accounts and ids are names."""

from dataclasses import dataclass
from typing import TypeAlias

from postingengine import Flag, Kind


@dataclass(frozen=True)
class Opening:
    """Creates an account."""

    name: str
    home: int | None = None
    limit: str = ""
    """The side that the balance limit applies to: "debits", "credits", or empty for no limit."""
    overdraft: int = 0
    ledger: int = 1
    frozen: bool = False
    most: str = ""
    """The velocity limits on debits per payment, day and month, such as "5/20/-"."""
    most_in: str = ""
    """The velocity limits on credits."""
    meta: str = ""
    """The metadata, in the notation of `parse_metadata`."""
    description: str = ""
    label: str = ""
    """The account's display name."""
    debit_block: str = ""
    """The reason for a block on debits."""
    credit_block: str = ""
    balance_max: int | str = ""
    """The maximum balance."""


@dataclass(frozen=True)
class Leg:
    """One transfer of a chain."""

    kind: Kind
    debit: str
    credit: str
    amount: int
    id: str
    of: str = ""
    """The id of the original transfer."""
    flags: Flag = Flag.NONE
    code: int = 0
    ref: str = ""
    day: int = 0
    """The value date in days after the start, or 0 for none."""
    timeout: int = 0
    ledger: int = 1
    meta: str = ""
    """The metadata, in the notation of `parse_metadata`."""
    description: str = ""
    ref_text: str = ""
    """A reference as text, instead of `ref`."""
    expects: int = 0
    """The expected total, if the flags have EXPECTS_TOTAL."""


Chain: TypeAlias = tuple[Leg, ...]


@dataclass(frozen=True)
class Batch:
    """Posts one or more chains in a single call."""

    chains: tuple[Chain, ...]
    strict: bool = False
    """Whether the call sets `strict_order`."""


@dataclass(frozen=True)
class Update:
    """Updates an account."""

    name: str
    id: str
    version: int
    overdraft: int = 0
    frozen: bool = False
    closed: bool = False
    ledger: int = 1
    most: str = ""
    """The velocity limits on debits per payment, day and month, such as "5/20/-"."""
    most_in: str = ""
    """The velocity limits on credits."""
    meta: str = ""
    """The metadata, in the notation of `parse_metadata`."""
    description: str = ""
    label: str = ""
    """The account's display name."""
    debit_block: str = ""
    """The reason for a block on debits, or "none" to lift the block."""
    credit_block: str = ""
    balance_max: int | str = ""
    """The maximum balance, or "none" to remove it."""
    limit: str = ""
    """The side that gets a balance limit, as in `Opening`."""
    redact: bool = False


@dataclass(frozen=True)
class Annotate:
    """Changes a stored transfer's annotations, or redacts the transfer."""

    of: str
    id: str
    meta: str = ""
    """The pairs to set, in the notation of `parse_metadata`."""
    remove: str = ""
    """The key to remove."""
    version: int = -1
    """The expected version, or -1 for any."""
    redact: bool = False


@dataclass(frozen=True)
class Wait:
    """Advances virtual time."""

    seconds: float


@dataclass(frozen=True)
class Mark:
    """Names the current time so that a later read can refer to it."""

    name: str


@dataclass(frozen=True)
class Read:
    """Reads an account's current state."""

    name: str
    copies: int = 1
    """How often the request repeats the id."""


@dataclass(frozen=True)
class Statement:
    """Lists an account's entries."""

    name: str
    by: str = "booked"
    """The time basis of the statement: "booked" or "value"."""
    page: int = 0
    then: str = ""


@dataclass(frozen=True)
class Balance:
    """Reads an account's balance at a past time."""

    name: str
    at: str
    by: str = "booked"


@dataclass(frozen=True)
class Transfer:
    """Reads a stored transfer."""

    id: str
    copies: int = 1
    """How often the request repeats the id."""


@dataclass(frozen=True)
class Split:
    """Splits an account into one bucket per group, if the cluster has several groups."""

    name: str
    by: str = "own"
    """The router that splits: "own" for the callers' router, or "other" so that their router must discover the
    split.
    """


@dataclass(frozen=True)
class Grow:
    """Adds a group that takes half of an existing group's accounts, if the layout plans another group."""

    of: str = "0"


@dataclass(frozen=True)
class List:
    """Lists an account's transfers or, if the name is "-", the transfers with a given reference, code or time."""

    name: str
    ref: str = ""
    page: int = 0
    """The page size, or 0 for the default size."""
    then: str = ""
    """The change after the first page: "grow" to add a group, or the name of an account to split."""
    refusals: bool = False
    newest: bool = False
    code: int = 0
    since: str = ""
    """The id of the transfer at whose booking time the list starts."""
    meta: str = ""
    ref_text: str = ""
    holds: bool = False
    """Whether to list only the open reservations of the account."""
    copies: int = 1
    """How often the request repeats the code."""
    annotations: str = ""


@dataclass(frozen=True)
class Open:
    """Lists all open reservations."""

    page: int = 0
    then: str = ""


@dataclass(frozen=True)
class Accounts:
    """Lists all accounts, or those with the given metadata or display name."""

    page: int = 0
    then: str = ""
    meta: str = ""
    label: str = ""


@dataclass(frozen=True)
class Legs:
    """Reads all legs of a transfer's chain."""

    id: str


@dataclass(frozen=True)
class History:
    """Reads a transfer's history."""

    id: str


@dataclass(frozen=True)
class Lock:
    """Locks or unlocks days, so that the last locked day is this many days before the history. 0 removes the lock."""

    days_ago: int


@dataclass(frozen=True)
class Close:
    """Closes the business day, after waiting for its cutoff in the first minute of the history."""

    day: int = 1


@dataclass(frozen=True)
class Sums:
    """Sums the closed day's entries by value date, over all accounts with the same code as the named account."""

    of: str


@dataclass(frozen=True)
class Day:
    """Reads the report of the closed day."""

    day: int = 1


@dataclass(frozen=True)
class Slow:
    """Delays a group's responses. Has no effect in a cluster with one group."""

    of: int
    by: str = "0.3"


@dataclass(frozen=True)
class Away:
    """Makes a group unresponsive."""

    of: int


@dataclass(frozen=True)
class Back:
    """Restores a slow or unresponsive group to normal."""

    of: int


@dataclass(frozen=True)
class Receipt:
    """Reads the balances of a transfer's accounts right after that transfer."""

    id: str
    copies: int = 1
    """How often the request repeats the id."""


@dataclass(frozen=True)
class Totals:
    """Adds up the posted balances of a ledger's accounts, or of those with the given display name."""

    ledger: int = 1
    label: str = ""


@dataclass(frozen=True)
class NearIds:
    """Makes ids for new accounts that always share a group with an account."""

    name: str
    copies: int = 1
    """The number of ids."""


@dataclass(frozen=True)
class Consume:
    """Reads the new events of a named subscription, and stores its cursors."""

    subscription: str


@dataclass(frozen=True)
class Merge:
    """Moves the money of a split account to its home group."""

    name: str


@dataclass(frozen=True)
class Expire:
    """Lets reservations expire. Every generated timeout is a multiple of one period."""

    periods: int = 1


@dataclass(frozen=True)
class Depose:
    """Replaces a group's leader, which believes until the next reads that it still leads."""

    group: int


@dataclass(frozen=True)
class Crash:
    """Kills a group's leader during the next request, and restarts it."""

    group: int


@dataclass(frozen=True)
class MoveHistory:
    """Moves the journals to cold storage, and drops the replicas' copies."""

    chunk_bytes: int = 1


@dataclass(frozen=True)
class Backup:
    """Brings the archive up to date."""


@dataclass(frozen=True)
class Restore:
    """Replaces the cluster with a restore of its archive."""

    lost: int = -1
    """The group that loses all writes since the last backup, or -1 for none."""


@dataclass(frozen=True)
class Promote:
    """Replaces the cluster with a standby that was created from the last backup."""

    lost: int = -1
    """The group that loses all writes since the last backup, or -1 for none."""


Write: TypeAlias = Opening | Batch | Update
Reading: TypeAlias = (
    Read
    | Statement
    | Balance
    | Transfer
    | List
    | Open
    | Accounts
    | Legs
    | History
    | Receipt
    | Totals
    | Sums
    | Day
    | NearIds
)
ClusterChange: TypeAlias = (
    Split | Merge | Grow | Close | Slow | Away | Back | Depose | Crash | MoveHistory | Backup | Restore | Promote
)
Act: TypeAlias = Write | Annotate | Lock | Reading | ClusterChange | Consume | Wait | Expire | Mark


def build_request(*legs: Leg) -> Batch:
    """Return the request that posts one transfer or chain."""
    return Batch((legs,))


def legs_of(operation: object) -> list[Leg]:
    """Return all transfers of an operation."""
    return [leg for chain in operation.chains for leg in chain] if isinstance(operation, Batch) else []


def parse_metadata(text: str) -> dict[str, str]:
    """Parse metadata such as "order:17,shop:north"."""
    return dict(pair.split(":") for pair in text.split(",") if pair)
