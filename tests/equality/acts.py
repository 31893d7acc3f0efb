"""What a history consists of, as data and as lines of text.

    account a home=0 limit=debits overdraft=50 frozen
    account a most=5/20/- most_in=-/-/90          # limits of a payment, day and month; `update` has them, and `none`
    post a b 10 id=t1                             # reserve, commit, release, reverse; `all` for all that is left
    post a b 10 id=t1 + commit b c 3 id=t2 of=h   # the legs of one chain
    post a b 10 id=t1 ; post a b 10 id=t2         # chains of one batch
    & post a b 10 id=t3                           # begins with the line before it, by another caller
    update a version=1 id=u1 overdraft=5 frozen   # or closed
    wait 1.5                                      # seconds
    mark noon                                     # a moment, to be named later
    read a                                        # the account as it is
    statement a by=value
    balance a at=noon by=value                    # of the past: at a mark, or when a transfer was booked
    transfer t1                                   # as it is stored
    split a by=other                              # into buckets, by the callers' router or another one
    grow 0                                        # a new group takes a half of this one's accounts, if one is to come
    list a page=1 then=grow refusals newest       # transfers, by pages; `then`, behind the first one, a group is added
    list - ref=r then=a                           # by their reference; `then` an account is split
    open 1 then=a                                 # what is open, by pages of one, as `list` has them
    accounts 1
    history t1                                    # what became of a transfer
    close 1                                       # the business day, which ends with the first minute
    sums a                                        # of the entries of a closed day, of accounts with this one's code
    day 1                                         # its report
    slow 1 by=0.8                                 # a group answers late from now on,
    away 1                                        # or never,
    back 1                                        # and is well again

Behind `=>` is the right answer. What stands behind the leg in `of=`, `code=`, `ref=`, `day=`, `timeout=`, `ledger=` and
`flags=FORCE,KEEP_REST` is the field of that name.
"""

from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any, NamedTuple, TypeAlias

from engine.core.records import AMOUNT_ALL, AccountFlag, Flag, Kind

KINDS = {one.name.lower(): one for one in (Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE)}
LIMITS = {
    "": AccountFlag.NONE,
    "debits": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS,
    "credits": AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS,
}
ARROW = "=>"


@dataclass(frozen=True)
class Opening:
    """An account is made."""

    name: str
    home: int | None = None
    limit: str = ""
    """"debits" or "credits"."""
    overdraft: int = 0
    ledger: int = 1
    frozen: bool = False
    most: str = ""
    most_in: str = ""


@dataclass(frozen=True)
class Leg:
    """One transfer."""

    kind: Kind
    debit: str
    credit: str
    amount: int
    id: str
    of: str = ""
    flags: Flag = Flag.NONE
    code: int = 0
    ref: str = ""
    day: int = 0
    timeout: int = 0
    ledger: int = 1


Chain: TypeAlias = tuple[Leg, ...]


@dataclass(frozen=True)
class Batch:
    """Chains that are posted in one call."""

    chains: tuple[Chain, ...]


@dataclass(frozen=True)
class Update:
    """An account is changed."""

    name: str
    id: str
    version: int
    overdraft: int = 0
    frozen: bool = False
    closed: bool = False
    ledger: int = 1
    most: str = ""
    most_in: str = ""


@dataclass(frozen=True)
class Wait:
    """Time passes."""

    seconds: float


@dataclass(frozen=True)
class Mark:
    """A moment gets a name."""

    name: str


@dataclass(frozen=True)
class Read:
    """An account as it is."""

    name: str


@dataclass(frozen=True)
class Statement:
    """An account's entries."""

    name: str
    by: str = "booked"
    """Or "value"."""
    page: int = 0
    then: str = ""


@dataclass(frozen=True)
class Balance:
    """What an account had."""

    name: str
    at: str
    by: str = "booked"


@dataclass(frozen=True)
class Transfer:
    """A transfer as it is stored."""

    id: str


@dataclass(frozen=True)
class Split:
    """An account gets a bucket in every group, if there are several."""

    name: str
    by: str = "own"
    """The callers' own router, or "other": then theirs has to find out."""


@dataclass(frozen=True)
class Grow:
    """A new group takes a half of a group's accounts, if the layout has one to come."""

    of: str = "0"


@dataclass(frozen=True)
class List:
    """Transfers of an account; of "-", those with a reference."""

    name: str
    ref: str = ""
    page: int = 0
    """Entries on one; 0: as many as fit."""
    then: str = ""
    """What happens behind the first page: "grow", or the name of an account that is split."""
    refusals: bool = False
    newest: bool = False


@dataclass(frozen=True)
class Open:
    """All reservations that are open."""

    page: int = 0
    then: str = ""


@dataclass(frozen=True)
class Accounts:
    """All accounts."""

    page: int = 0
    then: str = ""


@dataclass(frozen=True)
class History:
    """A transfer's life."""

    id: str


@dataclass(frozen=True)
class Close:
    """The business day ends, with the first minute of the history at the earliest."""

    day: int = 1


@dataclass(frozen=True)
class Sums:
    """What was booked until the day's end, by value date, on all accounts that share their code with this one."""

    of: str


@dataclass(frozen=True)
class Day:
    """The closed day's report."""

    day: int = 1


@dataclass(frozen=True)
class Slow:
    """A group's answers come late; nobody notices where there is no other one."""

    of: int
    by: str = "0.3"


@dataclass(frozen=True)
class Away:
    """A group is silent."""

    of: int


@dataclass(frozen=True)
class Back:
    """It is well again."""

    of: int


Reading: TypeAlias = Read | Statement | Balance | Transfer | List | Open | Accounts | History | Sums | Day
Act: TypeAlias = Opening | Batch | Update | Wait | Mark | Reading | Split | Grow | Close | Slow | Away | Back
WORDS: dict[str, type[Any]] = {
    "account": Opening,
    "update": Update,
    "wait": Wait,
    "mark": Mark,
    "read": Read,
    "statement": Statement,
    "balance": Balance,
    "transfer": Transfer,
    "split": Split,
    "grow": Grow,
    "list": List,
    "open": Open,
    "accounts": Accounts,
    "history": History,
    "close": Close,
    "sums": Sums,
    "day": Day,
    "slow": Slow,
    "away": Away,
    "back": Back,
}


class Line(NamedTuple):
    """An act, whether it begins with the one before, and what is right."""

    act: Act
    beside: bool = False
    right: str | None = None

    def __str__(self) -> str:
        return f"{'& ' if self.beside else ''}{text_of(self.act)}" + (f"  {ARROW} {self.right}" if self.right else "")


def read_lines(text: str) -> list[Line]:
    """Read a history; raises ValueError, which names the line."""
    lines = []
    for number, one in enumerate(text.splitlines(), 1):
        line = one.partition("#")[0].strip()
        if line:
            try:
                lines.append(_line(line))
            except (ValueError, TypeError, KeyError, IndexError) as error:
                raise ValueError(f"line {number}: {line}: {error!r}") from error
    return lines


def text_of(act: Act) -> str:
    """An act as one line."""
    if isinstance(act, Batch):
        return " ; ".join(" + ".join(map(_leg_text, chain)) for chain in act.chains)
    word = next(word for word, kind in WORDS.items() if isinstance(act, kind))
    first, *others = fields(act)
    return " ".join([word, str(getattr(act, first.name)), *_options(act, [one.name for one in others])])


def _line(line: str) -> Line:
    asked, arrow, right = (part.strip() for part in line.partition(ARROW))
    beside = asked.startswith("& ")
    asked = asked.removeprefix("& ")
    word, *rest = asked.split()
    if word in KINDS:
        act: Act = Batch(tuple(tuple(map(_leg, chain.split(" + "))) for chain in asked.split(" ; ")))
    else:
        first, *others = rest
        kind = WORDS[word]
        name = fields(kind)[0]
        read = float if kind is Wait else int if name.type in (int, "int") else str
        act = kind(**{name.name: read(first), **_named(others)})
    return Line(act, beside, right if arrow else None)


def _leg(text: str) -> Leg:
    word, debit, credit, *rest = text.split()
    amount = 0
    if rest and "=" not in rest[0]:
        amount = AMOUNT_ALL if rest[0] == "all" else int(rest[0])
        rest = rest[1:]
    return Leg(KINDS[word], debit, credit, amount, **_named(rest))


def _named(words: list[str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for word in words:
        name, equals, value = word.partition("=")
        if name == "flags":
            found[name] = Flag.NONE
            for flag in value.split(","):
                found[name] |= Flag[flag]
        else:
            found[name] = (int(value) if value.removeprefix("-").isdecimal() else value) if equals else True
    texts = ("id", "of", "ref", "at", "by", "then")
    return {name: str(value) if name in texts else value for name, value in found.items()}


def _leg_text(leg: Leg) -> str:
    amount = ["all" if leg.amount == AMOUNT_ALL else str(leg.amount)] if leg.amount or leg.kind != Kind.RELEASE else []
    named = _options(leg, ["id", "of", "flags", "code", "ref", "day", "timeout", "ledger"])
    return " ".join([leg.kind.name.lower(), leg.debit, leg.credit, *amount, *named])


def _options(act: Any, names: list[str]) -> Iterator[str]:
    defaults = {one.name: one.default for one in fields(act)}
    for name in names:
        value = getattr(act, name)
        if value is True:
            yield name
        elif value != defaults[name]:
            yield f"{name}={','.join(one.name or '' for one in value) if name == 'flags' else value}"
