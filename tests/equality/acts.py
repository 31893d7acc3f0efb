"""The script syntax for the operations of `chaos.generator.operations`.

    account a home=0 limit=debits overdraft=50 frozen
    account a most=5/20/- most_in=-/-/90          # limits per payment, day and month; `update` also accepts `none`
    post a b 10 id=t1                             # reserve, commit, release, reverse, adjust; `all` for the remainder
    post a b 10 id=t1 + commit b c 3 id=t2 of=h   # the legs of one chain
    post a b 10 id=t1 ; post a b 10 id=t2         # chains of one batch
    & post a b 10 id=t3                           # another caller runs this concurrently with the previous line
    update a version=1 id=u1 overdraft=5 frozen   # or closed
    update a version=1 id=u1 debit_block=fraud    # or credit_block= or balance_max=9; `none` removes each of them
    update a version=1 id=u1 limit=debits         # adds a balance limit; `closed redact` removes the account's texts
    wait 1.5                                      # seconds
    mark noon                                     # names the current time for later reads
    read a                                        # the account's current state
    statement a by=value
    balance a at=noon by=value                    # a past balance, at a mark or at a transfer's booking time
    transfer t1                                   # the stored transfer
    split a by=other                              # into buckets, by the callers' router or another one
    grow 0                                        # a new group takes half of group 0's accounts, if one is planned
    list a page=1 then=grow refusals newest       # paged transfers; a group is added after the first page
    list - ref=r then=a                           # transfers by reference; account a is split after the first page
    open 1 then=a                                 # open reservations, one per page; `then` works as in `list`
    accounts 1
    history t1                                    # the transfer's history
    close 1                                       # the business day, which ends with the first minute
    sums a                                        # the closed day's entry sums for accounts with the code of a
    day 1                                         # the closed day's report
    slow 1 by=0.8                                 # delays the group's responses
    away 1                                        # makes the group unresponsive
    back 1                                        # restores the group to normal
    expire 2                                      # skips two expiry periods of 1,000 seconds

Only `tests.checker.lifecycle` plays `receipt t1`, `totals 1`, `depose 0`, `crash 0`, `move-history 1`, `backup`,
`restore -1`, `promote -1`, `consume mirror`, `near-ids a`, `lock 3` and
`annotate t1 id=n1 meta=k:v remove=j version=0`, which also accepts `redact`.

The expected response follows `=>`. The options `of=`, `code=`, `ref=`, `day=`, `timeout=`, `ledger=`,
`meta=k:v`, `description=`, `ref_text=`, `expects=` and `flags=FORCE,KEEP_REST` set the `Leg` field of that name.
"""

from collections.abc import Iterator
from dataclasses import fields
from typing import Any, NamedTuple

from chaos.generator.operations import (
    Accounts,
    Act,
    Annotate,
    Away,
    Back,
    Backup,
    Balance,
    Batch,
    Chain,
    Close,
    Consume,
    Crash,
    Day,
    Depose,
    Expire,
    Grow,
    History,
    Leg,
    Legs,
    List,
    Lock,
    Mark,
    Merge,
    MoveHistory,
    NearIds,
    Open,
    Opening,
    Promote,
    Read,
    Receipt,
    Restore,
    Slow,
    Split,
    Statement,
    Sums,
    Totals,
    Transfer,
    Update,
    Wait,
)
from engine.core.formats.records import AMOUNT_ALL, CALLER_TRANSFER_KINDS, AccountFlag, Kind
from postingengine import Flag

KINDS = {kind.name.lower(): kind for kind in sorted(CALLER_TRANSFER_KINDS)}
LIMITS = {
    "": AccountFlag.NONE,
    "debits": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS,
    "credits": AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS,
}
ARROW = "=>"


WORDS: dict[str, type[Any]] = {
    "account": Opening,
    "update": Update,
    "annotate": Annotate,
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
    "chain": Legs,
    "history": History,
    "close": Close,
    "lock": Lock,
    "sums": Sums,
    "day": Day,
    "slow": Slow,
    "away": Away,
    "back": Back,
    "receipt": Receipt,
    "totals": Totals,
    "merge": Merge,
    "expire": Expire,
    "depose": Depose,
    "crash": Crash,
    "move-history": MoveHistory,
    "backup": Backup,
    "restore": Restore,
    "promote": Promote,
    "consume": Consume,
    "near-ids": NearIds,
}


class Line(NamedTuple):
    """A line of a history: an action, whether it runs concurrently with the previous line, and the expected
    response.
    """

    act: Act
    beside: bool = False
    right: str | None = None

    def __str__(self) -> str:
        return f"{'& ' if self.beside else ''}{text_of(self.act)}" + (f"  {ARROW} {self.right}" if self.right else "")


def read_lines(text: str) -> list[Line]:
    """Parse a history. Raises ValueError with the line number if a line is invalid."""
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
    """Format an action as one line of a script. In a batch with strict order, ";;" separates the chains."""
    if isinstance(act, Batch):
        return (" ;; " if act.strict else " ; ").join(" + ".join(map(_leg_text, chain)) for chain in act.chains)
    word = next(word for word, kind in WORDS.items() if isinstance(act, kind))
    if not fields(act):
        return word
    first, *others = fields(act)
    return " ".join([word, str(getattr(act, first.name)), *_options(act, [one.name for one in others])])


def _line(line: str) -> Line:
    asked, arrow, right = (part.strip() for part in line.partition(ARROW))
    beside = asked.startswith("& ")
    asked = asked.removeprefix("& ")
    word, *rest = asked.split()
    if word in KINDS:
        act: Act = Batch(tuple(map(_chain, asked.replace(" ;; ", " ; ").split(" ; "))), strict=" ;; " in asked)
    elif not rest:
        act = WORDS[word]()
    else:
        first, *others = rest
        kind = WORDS[word]
        name = fields(kind)[0]
        read = float if kind is Wait else int if name.type in (int, "int") else str
        act = kind(**{name.name: read(first), **_named(others)})
    return Line(act, beside, right if arrow else None)


def _chain(text: str) -> Chain:
    return tuple(map(_leg, text.split(" + ")))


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
    named = _options(leg, [field.name for field in fields(leg)[4:]])
    return " ".join([leg.kind.name.lower(), leg.debit, leg.credit, *amount, *named])


def _options(act: Any, names: list[str]) -> Iterator[str]:
    defaults = {one.name: one.default for one in fields(act)}
    for name in names:
        value = getattr(act, name)
        if value is True:
            yield name
        elif value != defaults[name]:
            yield f"{name}={','.join(one.name or '' for one in value) if name == 'flags' else value}"
