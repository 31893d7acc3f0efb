"""Events as rows of tables: the names and the order of the columns, and what stands in them."""

from datetime import datetime, timedelta
from typing import Any, Final

from apps.common.values import EARLY_DAYS, EPOCH, NS_PER_US
from postingengine import AMOUNT_ALL, AccountFlag, AccountState, Event, EventKind, Flag, IdBytes, Limits
from postingengine.ids import NO_ID
from postingengine.results import TOOK_EFFECT_MAX

TRANSFER_COLUMNS: Final = (
    *("id", "kind", "debit_account", "credit_account", "amount", "requested", "ledger", "code", "flags", "reference"),
    *("followed", "timestamp", "effective_at", "timeout_s", "asked_by", "leg", "group", "position"),
    *("reference_text", "description"),
)
AMOUNT: Final = TRANSFER_COLUMNS.index("amount")
REFUSAL_COLUMNS: Final = ("outcome", *TRANSFER_COLUMNS[:AMOUNT], *TRANSFER_COLUMNS[AMOUNT + 1 :])
"""Of what took no effect, and moved nothing."""
MOVES: Final = frozenset({EventKind.POST, EventKind.COMMIT, EventKind.REVERSE})
TRANSFER_KINDS: Final = MOVES | {EventKind.RESERVE, EventKind.RELEASE}


def transfer_row(event: Event) -> tuple[Any, ...]:
    """Return the values of `TRANSFER_COLUMNS`. `requested` is None where all that was left was asked for."""
    requested = None if event.requested == AMOUNT_ALL else event.requested
    return (
        *(event.id, event.kind.name, event.debit, event.credit, event.amount, requested, event.ledger),
        *(event.code, names_of(Flag(event.flags)), or_none(event.reference), or_none(event.followed)),
        *(moment(event.timestamp), moment(event.effective_at), event.expires_after_s, event.asked_by, event.leg),
        *(event.group, event.position, *texts_of(event)),
    )


def is_refusal(event: Event) -> bool:
    """Say whether it took no effect: such events come only where they were asked for."""
    return event.outcome > TOOK_EFFECT_MAX


def refusal_row(event: Event) -> tuple[Any, ...]:
    """Return the values of `REFUSAL_COLUMNS`."""
    row = transfer_row(event)
    return event.outcome.name, *row[:AMOUNT], *row[AMOUNT + 1 :]


def texts_of(event: Event) -> tuple[str | None, str | None]:
    """Return the text of its reference, and its description."""
    return event.reference.text or None, event.description or None


def names_of(flags: AccountFlag | Flag) -> list[str]:
    """Return the names of flags."""
    return [str(one.name) for one in flags] if flags else []


def or_none(id: IdBytes) -> IdBytes | None:
    """Return an id, or None for that of nothing."""
    return None if id == NO_ID else id


def moment(time_ns: int) -> datetime:
    """Return a time, to the microsecond."""
    if time_ns <= EARLY_DAYS:
        return datetime.fromordinal(time_ns).replace(tzinfo=EPOCH.tzinfo)
    return EPOCH + timedelta(microseconds=time_ns // NS_PER_US)


LIMIT_COLUMNS: Final = tuple(f"{side}_{span}" for side in ("debit", "credit") for span in Limits._fields)


def asked_of(account: AccountState | None) -> tuple[object, ...]:
    """Return what no event says of an account: its name, and the values of `LIMIT_COLUMNS`."""
    if account is None:
        return "", *Limits(), *Limits()
    return account.name, *(account.debit_limits or Limits()), *(account.credit_limits or Limits())
