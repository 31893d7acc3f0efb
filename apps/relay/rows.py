"""Converts events to table rows, and defines the column names and order that PostgreSQL and Parquet share."""

from datetime import datetime, timedelta
from typing import Any, Final

from operations.common.values import EARLY_DATE_ORDINAL_MAX, EPOCH, NS_PER_US
from postingengine import AMOUNT_ALL, AccountFlag, AccountState, Event, EventKind, Flag, IdBytes, Limits
from postingengine.common.ids import NO_ID
from postingengine.results import TOOK_EFFECT_MAX

TRANSFER_COLUMNS: Final = (
    *("id", "kind", "debit_account", "credit_account", "amount", "requested", "ledger", "code", "flags", "reference"),
    *("followed", "timestamp", "effective_at", "timeout_s", "asked_by", "leg", "group", "position"),
    *("reference_text", "description", "metadata"),
)
AMOUNT_INDEX: Final = TRANSFER_COLUMNS.index("amount")
REFUSAL_COLUMNS: Final = ("outcome", *TRANSFER_COLUMNS[:AMOUNT_INDEX], *TRANSFER_COLUMNS[AMOUNT_INDEX + 1 :])
"""Columns of a refused transfer. They omit `amount`, because no money moved."""
MONEY_MOVING_KINDS: Final = frozenset({EventKind.POST, EventKind.COMMIT, EventKind.REVERSE})
TRANSFER_KINDS: Final = MONEY_MOVING_KINDS | {EventKind.RESERVE, EventKind.RELEASE, EventKind.ADJUST}


def build_transfer_row(event: Event) -> tuple[Any, ...]:
    """Convert a transfer event to a table row, with its values in the order of `TRANSFER_COLUMNS`.

    `requested` is None if the whole remaining amount was requested.
    """
    requested_amount = None if event.requested == AMOUNT_ALL else event.requested
    return (
        *(event.id, event.kind.name, event.debit, event.credit, event.amount, requested_amount, event.ledger),
        *(event.code, list_flag_names(Flag(event.flags)), id_or_none(event.reference), id_or_none(event.followed)),
        *(
            to_datetime(event.timestamp),
            to_datetime(event.effective_at),
            event.expires_after_s,
            event.asked_by,
            event.leg,
        ),
        *(event.group, event.position, *get_event_texts(event), event.metadata or None),
    )


def is_refusal(event: Event) -> bool:
    """Return whether the event reports a refused request.

    The engine sends such events only to readers that request them.
    """
    return event.outcome > TOOK_EFFECT_MAX


def build_refusal_row(event: Event) -> tuple[Any, ...]:
    """Convert the event of a refused transfer to a table row, with its values in the order of `REFUSAL_COLUMNS`."""
    row = build_transfer_row(event)
    return event.outcome.name, *row[:AMOUNT_INDEX], *row[AMOUNT_INDEX + 1 :]


def get_event_texts(event: Event) -> tuple[str | None, str | None]:
    """Return the event's reference text and description, with None for an empty value."""
    return event.reference.text or None, event.description or None


def list_flag_names(flags: AccountFlag | Flag) -> list[str]:
    """Return the names of the flags that are set."""
    return [str(flag.name) for flag in flags] if flags else []


def id_or_none(id: IdBytes) -> IdBytes | None:
    """Return the id, or None if it is all zeros."""
    return None if id == NO_ID else id


def to_datetime(time_ns: int) -> datetime:
    """Convert an engine timestamp to a UTC datetime with microsecond precision."""
    if time_ns <= EARLY_DATE_ORDINAL_MAX:
        return datetime.fromordinal(time_ns).replace(tzinfo=EPOCH.tzinfo)
    return EPOCH + timedelta(microseconds=time_ns // NS_PER_US)


LIMIT_COLUMNS: Final = tuple(f"{side}_{span}" for side in ("debit", "credit") for span in Limits._fields)


def get_name_and_limits(account: AccountState | None) -> tuple[object, ...]:
    """Return an account's name, its velocity limits in the order of `LIMIT_COLUMNS`, and its owner or None.

    The relay looks these up in the engine rather than reading them from events.
    """
    if account is None:
        return "", *Limits(), *Limits(), None
    return (
        account.name,
        *(account.debit_limits or Limits()),
        *(account.credit_limits or Limits()),
        account.owner or None,
    )
