"""The history of a run: a line of JSON for each call, written before it is sent, and one for its answer.

The first line says what the run is, and names its accounts. Every other one has `n`, the call's number, and `at`,
nanoseconds of one steady clock that begins with the run. Of a call:

    do       post, balances, own, stale, past, holds, statement or events
    by       the workload that asked
    through  the number of the server that was asked first
    legs     of a post: its transfers, which take effect together or not at all (`Leg`)
    names    of a read: the accounts, or the ids of holds
    time     of a read of the past: nanoseconds since 1970

An answer has `told`, or `fault`, and then `unknown`: whether what was asked may have taken effect all the same. Of long
answers `page` lines come first. A call without an answer was cut off with the run.

A line with `over` says that callers have stopped: from then on only what had no answer is asked for, and the books. It
has `cut` where the run was cut off before: then calls may have been sent that the file lacks.

Whoever breaks the cluster may add lines of their own, `{"note": "killed a"}`: they count from the line before them. One
of `--break` has a `kind`, by which reports count it; `REMARK` and `UNMENDED` are no faults.

A line that makes no sense is skipped. Calls are numbered without gaps, so that a history knows which it lacks.
"""

import fcntl
import json
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

FORMAT: Final = 1
STRAY_BYTES_MAX: Final = 60
"""Kept of a line that makes no sense."""
POST: Final = "post"
BALANCES: Final = "balances"
OWN: Final = "own"
"""Balances that include at least what this caller's server was answered."""
STALE: Final = "stale"
"""Balances as some replica had them."""
PAST: Final = "past"
HOLDS: Final = "holds"
STATEMENT: Final = "statement"
EVENTS: Final = "events"
REMARK: Final = ""
"""The kind of a note that says more of a fault."""
UNMENDED: Final = "unmended"
"""That of one which says what could not be broken, or not be mended."""


class Leg(NamedTuple):
    """One transfer. Amounts are minor units."""

    id: str
    """32 hexadecimal digits."""
    kind: str
    """POST, RESERVE, COMMIT or RELEASE."""
    debit: str
    """An account, by its name in the first line."""
    credit: str
    amount: int
    of: str = ""
    """The hold that a COMMIT or RELEASE follows."""
    expires_s: int = 0
    keep_rest: bool = False


class Told(NamedTuple):
    """The answer to a leg."""

    outcome: str
    timestamp: int
    """When the engine booked it, nanoseconds since 1970."""
    group: int
    position: int | None
    """In that group's journal."""
    replayed: bool


class Held(NamedTuple):
    """What an account has, as one read told it."""

    debits: int
    credits: int
    debits_reserved: int
    credits_reserved: int
    available: int
    overdraft: int | None = None
    """How far below zero it might go. None: not told, or it was split, and `available` is reckoned by its buckets."""
    stale_ms: int | None = None
    """Of a stale read, how old it was at most."""


class PastHeld(NamedTuple):
    """What an account had at a past time."""

    debits: int
    credits: int
    as_of: int
    """Until when the answer knows everything, nanoseconds since 1970."""


class HoldState(NamedTuple):
    """How far a hold is."""

    state: str
    """OPEN, COMMITTED, RELEASED or EXPIRED; NONE: it never took effect."""
    remaining: int


class Line(NamedTuple):
    """One line of a statement."""

    id: str
    side: str
    """DEBIT or CREDIT."""
    amount: int
    balance: int
    """Credits less debits behind this line."""
    timestamp: int
    group: int
    position: int
    """In the journal of the account's group, which says in what order the account changed."""


class Event(NamedTuple):
    """What somebody was told who follows the run's accounts."""

    id: str
    """Of the transfer; of an EXPIRE, the hold's."""
    kind: str
    outcome: str
    amount: int
    timestamp: int
    group: int
    position: int


class Account(NamedTuple):
    """One account of the run."""

    id: str
    is_limited: bool = False
    """It may not have less than nothing."""
    day_max: int = 0
    """The most that may leave it in a day; 0: no limit."""


@dataclass(slots=True)
class Call:
    """One call and what became of it."""

    number: int
    do: str
    by: str
    asked_ns: int
    through: int = 0
    legs: tuple[Leg, ...] = ()
    names: tuple[str, ...] = ()
    time: int = 0
    answered_ns: int | None = None
    told: Any = None
    """None without an answer; for a post `Told` by leg, for a read what its kind gives by name."""
    fault: str = ""
    unknown: bool = True
    pages: list[Any] = field(default_factory=list)


class Note(NamedTuple):
    """What somebody did to the cluster."""

    at_ns: int
    text: str
    kind: str | None = None
    """By which faults are counted, `REMARK` or `UNMENDED`. None: somebody wrote it by hand."""


class Stray(NamedTuple):
    """A line that is no part of a history as a run writes it."""

    line: int
    text: str
    """Its beginning."""
    is_of_run: bool
    """Whether it is a damaged one of the run's own."""


@dataclass(slots=True)
class History:
    """A whole run, as its file has it."""

    run: str
    accounts: dict[str, Account]
    calls: list[Call]
    began_at: str = ""
    ledger: int = 0
    notes: list[Note] = field(default_factory=list)
    over_ns: int | None = None
    """When callers stopped; None: the run was cut off before."""
    is_cut: bool = True
    """Whether calls may have been sent that it lacks."""
    lost: list[range] = field(default_factory=list)
    """The numbers of calls whose line is missing."""
    strays: list[Stray] = field(default_factory=list)

    @property
    def is_whole(self) -> bool:
        """Whether nothing that the run wrote is lost, but for its end."""
        return not self.lost and not any(one.is_of_run for one in self.strays)

    @property
    def ended_ns(self) -> int:
        """When its last call was asked or answered."""
        return max((call.answered_ns or call.asked_ns for call in self.calls), default=0)


class HistoryBroken(ValueError):
    """A file is no history; the text says where."""


class Writer:
    """Writes each line at once: whoever kills this process finds all that was sent. One at a time writes a file."""

    def __init__(self, path: Path) -> None:
        """Make the file, which must be new."""
        self._open(path, os.O_CREAT | os.O_EXCL)
        self._calls = 0

    @classmethod
    def going_on(cls, path: Path) -> "tuple[Writer, History]":
        """Go on with a history, and return it; raises `HistoryBroken`, also while its run goes on."""
        writer = cls.__new__(cls)
        writer._open(path, 0)
        try:
            history = read_history(path)
        except BaseException:
            os.close(writer._file)
            raise
        writer._calls = max(
            [call.number for call in history.calls] + [numbers[-1] for numbers in history.lost], default=0
        )
        writer._torn_at = path.read_bytes().rfind(b"\n") + 1
        return writer, history

    def _open(self, path: Path, begun: int) -> None:
        self._torn_at: int | None = None
        """Where a last line begins that was cut off: it would break the next one."""
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | begun, 0o644)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._file)
            raise HistoryBroken(f"{path} is still being written: wait until its run has ended") from None

    def __enter__(self) -> "Writer":
        """Write until the block ends."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the file."""
        os.close(self._file)

    def begin(self, run: str, accounts: dict[str, Account], *, began_at: str, ledger: int) -> None:
        """Write the first line."""
        named = {name: _named(one) for name, one in accounts.items()}
        self._write({"chaos": FORMAT, "run": run, "began_at": began_at, "ledger": ledger, "accounts": named})

    def ask(
        self,
        at_ns: int,
        do: str,
        by: str,
        through: int = 0,
        *,
        legs: Iterable[Leg] = (),
        names: Iterable[str] = (),
        time: int = 0,
    ) -> int:
        """Note a call before it is sent; return its number."""
        self._calls += 1
        line: dict[str, Any] = {"n": self._calls, "at": at_ns, "do": do, "by": by, "through": through}
        if do == POST:
            line["legs"] = [_short(leg) for leg in legs]
        else:
            line["names"] = list(names)
        if time:
            line["time"] = time
        self._write(line)
        return self._calls

    def answer(self, number: int, at_ns: int, told: object) -> None:
        """Note what a call was told."""
        self._write({"n": number, "at": at_ns, "told": told})

    def note(self, at_ns: int, text: str, kind: str | None = None) -> None:
        """Note what is done to the cluster."""
        self._write({"at": at_ns, "note": text} | ({} if kind is None else {"kind": kind}))

    def over(self, at_ns: int, *, is_cut: bool = False) -> None:
        """Note that callers have stopped; `is_cut`: as somebody ended the run."""
        self._write({"at": at_ns, "over": True} | ({"cut": True} if is_cut else {}))

    def page(self, number: int, page: object) -> None:
        """Note a part of a long answer."""
        self._write({"n": number, "page": page})

    def fail(self, number: int, at_ns: int, fault: str, *, unknown: bool) -> None:
        """Note that a call has no answer."""
        self._write({"n": number, "at": at_ns, "fault": fault, "unknown": unknown})

    def _write(self, line: dict[str, Any]) -> None:
        if self._torn_at is not None:
            os.ftruncate(self._file, self._torn_at)
            self._torn_at = None
        left = memoryview(json.dumps(line, separators=(",", ":")).encode() + b"\n")
        while left:
            left = left[os.write(self._file, left) :]


def _named(account: Account) -> dict[str, Any]:
    """Earlier judges know no limits over time, and can read all histories without them."""
    return {name: value for name, value in account._asdict().items() if value or name != "day_max"}


def read_history(path: Path) -> History:
    """Read a run; raises `HistoryBroken`, and OSError. A last line that was cut off is left out."""
    strays: list[Stray] = []
    lines = _lines(path, strays)
    first = next(lines, (0, b"", {}))[2]
    if first.get("chaos") != FORMAT:
        raise HistoryBroken(f"{path} is no history of this version: its first line does not say so")
    try:
        accounts = {name: Account(**one) for name, one in first["accounts"].items()}
        history = History(first["run"], accounts, [], first["began_at"], first["ledger"], strays=strays)
    except (AttributeError, KeyError, TypeError) as error:
        raise HistoryBroken(f"{path}, line 1: a field is missing or wrong: {error!r}") from error
    calls: dict[int, Call] = {}
    last_ns = asked = 0
    for number, text, line in lines:
        try:
            at_ns, call = int(line.get("at", last_ns)), int(line.get("n", 0))
            if "note" in line:
                history.notes.append(Note(at_ns, str(line["note"]), line.get("kind")))
            elif "over" in line:
                history.over_ns, history.is_cut = at_ns, line.get("cut", False)
            elif "do" in line:
                calls[call] = _call(call, line)
            elif call in calls:
                _answer(calls[call], line)
            elif not call:
                raise ValueError("it says of nothing")
        except (AttributeError, KeyError, TypeError, ValueError):
            strays.append(_stray(number, text))
        else:
            last_ns, asked = at_ns, max(asked, call)
    history.calls += calls.values()
    numbers = [0, *sorted(calls), asked + 1]
    history.lost = [range(one + 1, later) for one, later in pairwise(numbers) if later > one + 1]
    return history


def _short(leg: Leg) -> dict[str, Any]:
    """Leave out what a leg does not say."""
    return {name: value for name, value in leg._asdict().items() if value or name == "amount"}


def _lines(path: Path, strays: list[Stray]) -> Iterator[tuple[int, bytes, dict[str, Any]]]:
    """Yield each line's number, text and object; add what is none to `strays`."""
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                found = json.loads(line)
            except ValueError:
                found = None
            if isinstance(found, dict):
                yield number, line, found
            else:
                strays.append(_stray(number, line))


def _stray(number: int, line: bytes) -> Stray:
    text = line[:STRAY_BYTES_MAX].decode(errors="replace").strip()
    return Stray(number, text, _MARK in line)


def _call(number: int, line: dict[str, Any]) -> Call:
    return Call(
        number,
        line["do"],
        line["by"],
        line["at"],
        line["through"],
        tuple(Leg(**leg) for leg in line.get("legs", ())),
        tuple(line.get("names", ())),
        line.get("time", 0),
    )


_MARK: Final = b'{"n":'
"""How the line of a call begins; what a tester wrote without an end stands before it."""
_KINDS: Final = {
    POST: Told,
    BALANCES: Held,
    OWN: Held,
    STALE: Held,
    PAST: PastHeld,
    HOLDS: HoldState,
    STATEMENT: Line,
    EVENTS: Event,
}
_PAGED: Final = (STATEMENT, EVENTS)


def _answer(call: Call, line: dict[str, Any]) -> None:
    kind = _KINDS[call.do]
    if "page" in line:
        call.pages += [kind(*one) for one in line["page"]]
        return
    answered_ns = line["at"]
    if "fault" in line:
        call.fault, call.unknown = line["fault"], line["unknown"]
    elif call.do not in _PAGED and len(line["told"]) != len(call.legs or call.names):
        raise ValueError("it does not answer what was asked")
    elif call.do not in _PAGED:
        call.told, call.unknown = [kind(*one) for one in line["told"]], False
    elif line["told"] == len(call.pages):  # else a part is lost, and it counts as not answered
        call.told, call.unknown = call.pages, False
    call.answered_ns = answered_ns
