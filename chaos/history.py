"""Reads and writes a run's history: a JSON Lines file with one line per request and one per response.

The first line identifies the run and its accounts. A request is written before it is sent. Requests and responses have
`n`, the call's number, and `at`, nanoseconds on a monotonic clock that starts with the run. A request also has:

- `do`: the operation, which is post, payment, update, lock, balances, own, stale, past, holds, lookups, statement,
  events or order balances.
- `by`: the scenario that made the call.
- `through`: the number of the server that was tried first.
- `legs`: for a post, the transfers that take effect together or not at all (`RecordedLeg`).
- `names`: for a read, the account names or transfer ids.
- `payment`: for a payment, the request of an order, whose id is also in `names` (`RecordedPayment`).
- `update`: for an update, the change to the account in `names` (`RecordedUpdate`).
- `timeout_s`: for a post, how long its caller waits.
- `time`: for a historical read, nanoseconds since 1970. For a lock, the end of the last locked day.

A response has either `told` (the result), or `fault` and `unknown` (whether the request may still have taken effect). A
long result is preceded by `page` lines. A request without a response was interrupted by the end of the run.
A fault has `unsupported` if the cluster can never run that payment, so that no earlier attempt took effect either.

A line with `over` marks the end of the load. Only retries and the final reads follow it. It also has `cut` if the run
was interrupted, in which case the file may be missing requests that were sent.

A tester may append notes such as `{"note": "killed a"}`, which take the time of the preceding line. Notes from the
fault injector have a `kind`, by which reports group them. `REMARK` and `UNREPAIRED` notes are not faults. Their text
is that of their fault, followed by a colon and the details.

Unparseable lines are skipped. Calls are numbered consecutively, so that missing calls can be detected.
"""

import fcntl
import json
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

HISTORY_FORMAT_VERSION: Final = 1
SKIPPED_LINE_BYTES_MAX: Final = 60
"""How many bytes of an unparseable line are kept for the report."""
POST: Final = "post"
PAYMENT: Final = "payment"
ORDER_BALANCES: Final = "order balances"
ORDER_FEE_PERCENT: Final = 10
UPDATE: Final = "update"
LOCK: Final = "lock"
ACCOUNT_UPDATED: Final = "ACCOUNT_UPDATED"
BALANCES: Final = "balances"
OWN: Final = "own"
"""Name of the recorded operation that reads balances with read-your-writes consistency, so that they include the writes
made through the same client.
"""
STALE: Final = "stale"
"""Name of the recorded operation that reads possibly stale balances from any replica."""
PAST: Final = "past"
HOLDS: Final = "holds"
LOOKUPS: Final = "lookups"
STATEMENT: Final = "statement"
EVENTS: Final = "events"
REMARK: Final = ""
"""The `kind` of a history note that only adds details about an injected fault."""
UNDONE: Final = "undone"
RECOVERED: Final = "recovered"
"""The remarks that mark the end of a fault, and the end of the cluster's recovery from it."""
CLOCK_FAULT: Final = "set the clock of"
"""The `kind` of a history note after which the groups' clocks may disagree."""
UNREPAIRED: Final = "unmended"
"""The `kind` of a history note that reports a fault that could not be injected or repaired."""


class RecordedLeg(NamedTuple):
    """One transfer as recorded in the history. Amounts are in minor units."""

    id: str
    """The transfer id, as 32 hexadecimal digits."""
    kind: str
    """The transfer kind: POST, RESERVE, COMMIT, RELEASE, REVERSE or ADJUST."""
    debit: str
    """The debit account's name, as listed in the history's first line."""
    credit: str
    amount: int
    of: str = ""
    """The id of the original transfer, if there is one."""
    expires_s: int = 0
    keep_rest: bool = False
    flags: str = ""
    """The names of the other flags, separated by commas."""
    code: int = 0
    reference: str = ""
    description: str = ""
    metadata: str = ""
    """The pairs in the order of their keys, such as "order:17,shop:north"."""
    effective_at: int = 0

    @property
    def is_condition(self) -> bool:
        """Whether the leg tests the balance of its debit account, and moves nothing."""
        return self.kind == "POST" and self.keep_rest


class OrderAccount(StrEnum):
    """The two sources and the two destinations of every order. They are not among the accounts of the header."""

    GIFT_CARD = "order-gift-card"
    CREDIT_LINE = "order-credit-line"
    FEES = "order-fees"
    SHOP = "order-shop"


class RecordedPayment(NamedTuple):
    """One request of an order, which goes through PostPayments."""

    id: str
    action: str
    """One of load, which funds the gift card, reserve, commit, refund and release."""
    amount: int
    of: str = ""
    """The id of the order's hold."""


class ObservedPaymentResult(NamedTuple):
    """The cluster's response to a `RecordedPayment`."""

    outcome: str
    legs: list[tuple[str, str, int]]
    """The source, the destination and the minor units of each leg."""


class Control(StrEnum):
    """The property of an account that an update sets. Histories and violation messages use the values."""

    FREEZE = "freeze"
    DEBIT_BLOCK = "debit block"
    CREDIT_BLOCK = "credit block"
    BALANCE_MAX = "maximum balance"
    BALANCE_LIMIT = "balance limit"
    TEXTS = "texts"
    """A name, a description and metadata, for a later redaction to remove."""
    REDACTION = "redaction"
    """Closes the account and removes its texts."""


class RecordedUpdate(NamedTuple):
    """A request to set or lift one control of an account."""

    id: str
    version: int
    """The version that the account must have before the update."""
    control: str
    """The value of a `Control`."""
    lifts: bool = False
    balance_max: int = 0


class LegResult(NamedTuple):
    """The cluster's response to one transfer of a posted payment."""

    outcome: str
    timestamp: int
    """When the engine booked the transfer, in nanoseconds since 1970."""
    group: int
    position: int | None
    """The transfer's position in the journal of `group`."""
    replayed: bool
    moved: int | None = None
    """The amount that moved, or None if the history does not record it."""


class ObservedBalance(NamedTuple):
    """An account's balance as returned by one read."""

    debits: int
    credits: int
    debits_reserved: int
    credits_reserved: int
    available: int
    overdraft: int | None = None
    """How far below zero the account may go.

    This is None if it was not recorded, or if the account was split and `available` was computed from its buckets.
    """
    stale_ms: int | None = None
    """For a stale read, the reported upper bound on its age."""
    has_texts: bool = False
    """Whether the account had a name, a description or metadata."""
    group: int | None = None
    """The account's home group, or None if the history does not record it."""
    version: int = 0


class HistoricalBalance(NamedTuple):
    """An account's balance at a past time, as returned by a historical read."""

    debits: int
    credits: int
    as_of: int
    """The time up to which this historical balance includes all transfers, in nanoseconds since 1970."""


class ObservedReservation(NamedTuple):
    """A reservation's state and remaining amount, as returned by one read."""

    state: str
    """OPEN, COMMITTED, RELEASED or EXPIRED, or NONE if the reservation never took effect."""
    remaining: int


class ObservedTransfer(NamedTuple):
    """A transfer as returned by one lookup."""

    outcome: str
    """The stored outcome, UNSPECIFIED if the transfer is undecided, or NONE if its id is unknown."""
    reversed: int | None


class RecordedStatementLine(NamedTuple):
    """One line of an account statement."""

    id: str
    side: str
    """The account's side of the transfer: DEBIT or CREDIT."""
    amount: int
    balance: int
    """The running balance (credits minus debits) after this line."""
    timestamp: int
    group: int
    position: int
    """The transfer's position in the journal of the account's group, which gives the order of the account's changes."""


class RecordedEvent(NamedTuple):
    """An event received by a subscriber to the run's accounts."""

    id: str
    """The transfer's id, or the reservation's id for an EXPIRE event."""
    kind: str
    outcome: str
    amount: int
    timestamp: int
    group: int
    position: int
    code: int = 0
    reference: str = ""
    description: str = ""
    metadata: str = ""
    is_redacted: bool = False
    """Whether a redaction had replaced the event's texts when the subscriber received the event."""


class RunAccount(NamedTuple):
    """An account that the run created, with its limits."""

    id: str
    is_limited: bool = False
    """Whether the account's balance must never be negative."""
    day_max: int = 0
    """The account's daily debit limit in minor units, or 0 for no limit."""
    payment_max: int = 0
    """The account's debit limit per payment in minor units, or 0 for no limit."""


@dataclass(slots=True)
class RecordedCall:
    """One request to the cluster, with its response or failure."""

    number: int
    operation: str
    scenario: str
    sent_ns: int
    server_number: int = 0
    legs: tuple[RecordedLeg, ...] = ()
    names: tuple[str, ...] = ()
    time: int = 0
    responded_ns: int | None = None
    result: Any = None
    """The call's result, or None if there was none.

    Depending on the operation, the result has one item per posted transfer, per requested account or reservation, per
    statement line, or per event.
    """
    fault: str = ""
    unknown: bool = True
    pages: list[Any] = field(default_factory=list)
    unsupported: bool = False
    update: RecordedUpdate | None = None
    timeout_s: float | None = None
    payment: RecordedPayment | None = None


class HistoryNote(NamedTuple):
    """A note in the history about a fault, written by the injector or by the tester."""

    at_ns: int
    text: str
    kind: str | None = None
    """The fault type, `REMARK` or `UNREPAIRED`. It is None for a note that the tester appended by hand."""


class SkippedLine(NamedTuple):
    """A line of the history file that could not be parsed and was skipped."""

    line: int
    text: str
    """The first `SKIPPED_LINE_BYTES_MAX` bytes of the line."""
    is_of_run: bool
    """Whether the line looks like a corrupted request or response, rather than text that a tester added."""


@dataclass(slots=True)
class History:
    """The parsed contents of a run's history file."""

    run: str
    accounts: dict[str, RunAccount]
    calls: list[RecordedCall]
    began_at: str = ""
    ledger: int = 0
    notes: list[HistoryNote] = field(default_factory=list)
    load_ended_ns: int | None = None
    """When the run stopped generating load, in nanoseconds since its start, or None if the run was interrupted before
    that.
    """
    was_interrupted: bool = True
    """Whether the run was interrupted, so that the history may be missing requests that were sent."""
    missing_calls: list[range] = field(default_factory=list)
    """The ranges of call numbers whose request lines are missing."""
    skipped_lines: list[SkippedLine] = field(default_factory=list)
    planned_faults: list[str] = field(default_factory=list)
    """The kinds of fault that the run's injector could choose from."""

    @property
    def is_complete(self) -> bool:
        """Whether no line that the run wrote is missing or corrupt, apart from a truncated end."""
        return not self.missing_calls and not any(line.is_of_run for line in self.skipped_lines)

    @property
    def ended_ns(self) -> int:
        """The time of the last request or response, in nanoseconds since the start of the run."""
        return max((call.responded_ns or call.sent_ns for call in self.calls), default=0)


class InvalidHistory(ValueError):
    """The file cannot be used as a history. The message gives the reason."""


class HistoryWriter:
    """Appends lines to a history without buffering, so that the file is complete even if the process is killed.

    A file lock allows only one writer at a time.
    """

    def __init__(self, path: Path) -> None:
        """Create the history file, which must not exist yet."""
        self._open(path, os.O_CREAT | os.O_EXCL)
        self._calls = 0

    @classmethod
    def reopen(cls, path: Path) -> tuple[HistoryWriter, History]:
        """Reopen a history for appending, and return the writer and the parsed history.

        Raises `InvalidHistory` if the file is invalid or another process is still writing to it.
        """
        writer = cls.__new__(cls)
        writer._open(path, 0)
        try:
            history = read_history(path)
        except BaseException:
            os.close(writer._file)
            raise
        writer._calls = max(
            [call.number for call in history.calls] + [numbers[-1] for numbers in history.missing_calls], default=0
        )
        writer._torn_at = path.read_bytes().rfind(b"\n") + 1
        return writer, history

    def _open(self, path: Path, create_flags: int) -> None:
        self._torn_at: int | None = None
        """The offset of an incomplete last line, which must be truncated before the next line is appended."""
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | create_flags, 0o644)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._file)
            raise InvalidHistory(f"{path} is still being written: wait until its run has ended") from None

    def __enter__(self) -> HistoryWriter:
        """Return this writer for use in a `with` block."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the file and release its lock."""
        os.close(self._file)

    def write_header(
        self, run: str, accounts: dict[str, RunAccount], *, began_at: str, ledger: int, faults: Iterable[str] = ()
    ) -> None:
        """Write the header line, which identifies the run and its accounts."""
        encoded_accounts = {name: _encode_account(account) for name, account in accounts.items()}
        self._write(
            {
                "chaos": HISTORY_FORMAT_VERSION,
                "run": run,
                "began_at": began_at,
                "ledger": ledger,
                "accounts": encoded_accounts,
                "faults": list(faults),
            }
        )

    def write_request(
        self,
        at_ns: int,
        do: str,
        by: str,
        through: int = 0,
        *,
        legs: Iterable[RecordedLeg] = (),
        names: Iterable[str] = (),
        time: int = 0,
        update: RecordedUpdate | None = None,
        timeout_s: float | None = None,
        payment: RecordedPayment | None = None,
    ) -> int:
        """Record a request before it is sent, and return its call number."""
        self._calls += 1
        line: dict[str, Any] = {"n": self._calls, "at": at_ns, "do": do, "by": by, "through": through}
        if do == POST:
            line["legs"] = [_encode_leg(leg) for leg in legs]
        else:
            line["names"] = list(names)
        if time:
            line["time"] = time
        if timeout_s:
            line["timeout_s"] = timeout_s
        if update:
            line["update"] = update._asdict()
        if payment:
            line["payment"] = payment._asdict()
        self._write(line)
        return self._calls

    def write_response(self, number: int, at_ns: int, result: object) -> None:
        """Record the successful response to a call."""
        self._write({"n": number, "at": at_ns, "told": result})

    def write_note(self, at_ns: int, text: str, kind: str | None = None) -> None:
        """Record a note about a fault."""
        self._write({"at": at_ns, "note": text} | ({} if kind is None else {"kind": kind}))

    def write_load_end(self, at_ns: int, *, is_cut: bool = False) -> None:
        """Record that the run has stopped generating load. `is_cut` marks a run that was interrupted."""
        self._write({"at": at_ns, "over": True} | ({"cut": True} if is_cut else {}))

    def write_page(self, number: int, page: object) -> None:
        """Record one page of a long response."""
        self._write({"n": number, "page": page})

    def write_failure(self, number: int, at_ns: int, fault: str, *, unknown: bool, unsupported: bool = False) -> None:
        """Record that a call failed. `unknown` means that the request may still have taken effect."""
        line = {"n": number, "at": at_ns, "fault": fault, "unknown": unknown}
        self._write(line | {"unsupported": True} if unsupported else line)

    def _write(self, line: dict[str, Any]) -> None:
        if self._torn_at is not None:
            os.ftruncate(self._file, self._torn_at)
            self._torn_at = None
        unwritten_bytes = memoryview(json.dumps(line, separators=(",", ":")).encode() + b"\n")
        while unwritten_bytes:
            unwritten_bytes = unwritten_bytes[os.write(self._file, unwritten_bytes) :]


def _encode_account(account: RunAccount) -> dict[str, Any]:
    """Encode an account, omitting velocity limits of zero so that older releases can still read the history."""
    return {name: value for name, value in account._asdict().items() if value or not name.endswith("_max")}


def read_history(path: Path) -> History:
    """Parse a history file, ignoring an incomplete last line. Raises `InvalidHistory` or OSError."""
    skipped_lines: list[SkippedLine] = []
    lines = _iter_lines(path, skipped_lines)
    header = next(lines, (0, b"", {}))[2]
    if header.get("chaos") != HISTORY_FORMAT_VERSION:
        raise InvalidHistory(
            f"{path} is not a chaos history that this release can read: its header is invalid; pass a file that a "
            "chaos run of this release wrote"
        )
    try:
        accounts = {name: RunAccount(**fields) for name, fields in header["accounts"].items()}
        history = History(
            header["run"], accounts, [], header["began_at"], header["ledger"], skipped_lines=skipped_lines
        )
        history.planned_faults += map(str, header.get("faults", ()))
    except (AttributeError, KeyError, TypeError) as error:
        raise InvalidHistory(
            f"{path}, line 1: a field is missing or wrong: {error!r}; the chaos history is damaged or from another "
            "release, so record a new history"
        ) from error
    calls: dict[int, RecordedCall] = {}
    last_ns = highest_call = 0
    for line_number, text, line in lines:
        try:
            at_ns, call = int(line.get("at", last_ns)), int(line.get("n", 0))
            if "note" in line:
                history.notes.append(HistoryNote(at_ns, str(line["note"]), line.get("kind")))
            elif "over" in line:
                history.load_ended_ns, history.was_interrupted = at_ns, line.get("cut", False)
            elif "do" in line:
                calls[call] = _parse_request(call, line)
            elif call in calls:
                _apply_response(calls[call], line)
            elif not call:
                raise ValueError("a line of the chaos history does not say which call it belongs to")
        except AttributeError, KeyError, TypeError, ValueError:
            skipped_lines.append(_build_skipped_line(line_number, text))
        else:
            last_ns, highest_call = at_ns, max(highest_call, call)
    history.calls += calls.values()
    numbers = [0, *sorted(calls), highest_call + 1]
    history.missing_calls = [
        range(previous_call + 1, next_call)
        for previous_call, next_call in pairwise(numbers)
        if next_call > previous_call + 1
    ]
    return history


def _encode_leg(leg: RecordedLeg) -> dict[str, Any]:
    """Encode a transfer for the history file, omitting empty fields other than the amount."""
    return {name: value for name, value in leg._asdict().items() if value or name == "amount"}


def _iter_lines(path: Path, strays: list[SkippedLine]) -> Iterator[tuple[int, bytes, dict[str, Any]]]:
    """Yield (line number, bytes, JSON object) for each line, and add lines that are not objects to `strays`."""
    with path.open("rb") as file:
        for line_number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                parsed_line = json.loads(line)
            except ValueError:
                parsed_line = None
            if isinstance(parsed_line, dict):
                yield line_number, line, parsed_line
            else:
                strays.append(_build_skipped_line(line_number, line))


def _build_skipped_line(number: int, line: bytes) -> SkippedLine:
    text = line[:SKIPPED_LINE_BYTES_MAX].decode(errors="replace").strip()
    return SkippedLine(number, text, _CALL_LINE_PREFIX in line)


def _parse_request(number: int, line: dict[str, Any]) -> RecordedCall:
    return RecordedCall(
        number,
        line["do"],
        line["by"],
        line["at"],
        line["through"],
        tuple(RecordedLeg(**leg) for leg in line.get("legs", ())),
        tuple(line.get("names", ())),
        line.get("time", 0),
        update=RecordedUpdate(**line["update"]) if "update" in line else None,
        timeout_s=line.get("timeout_s"),
        payment=RecordedPayment(**line["payment"]) if "payment" in line else None,
    )


_CALL_LINE_PREFIX: Final = b'{"n":'
"""The prefix of every request and response line. A tester's note without a newline may precede it."""
_RESULT_TYPES: Final = {
    POST: LegResult,
    PAYMENT: ObservedPaymentResult,
    ORDER_BALANCES: ObservedBalance,
    UPDATE: LegResult,
    LOCK: LegResult,
    BALANCES: ObservedBalance,
    OWN: ObservedBalance,
    STALE: ObservedBalance,
    PAST: HistoricalBalance,
    HOLDS: ObservedReservation,
    LOOKUPS: ObservedTransfer,
    STATEMENT: RecordedStatementLine,
    EVENTS: RecordedEvent,
}
_PAGED_OPERATIONS: Final = (STATEMENT, EVENTS)


def _apply_response(call: RecordedCall, line: dict[str, Any]) -> None:
    kind = _RESULT_TYPES[call.operation]
    if "page" in line:
        call.pages += [kind(*fields) for fields in line["page"]]
        return
    answered_ns = line["at"]
    if "fault" in line:
        call.fault, call.unknown, call.unsupported = line["fault"], line["unknown"], "unsupported" in line
    elif call.operation not in _PAGED_OPERATIONS and len(line["told"]) != len(call.legs or call.names):
        raise ValueError("the number of results in the response does not match its request")
    elif call.operation not in _PAGED_OPERATIONS:
        call.result, call.unknown = [kind(*fields) for fields in line["told"]], False
    elif line["told"] == len(call.pages):  # if a page is missing, the call counts as unanswered
        call.result, call.unknown = call.pages, False
    call.responded_ns = answered_ns
