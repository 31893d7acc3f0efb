"""Renders the console's templates. Markup in user text is escaped, and invisible characters are made visible."""

from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any, Final
from uuid import UUID

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup

from apps.console import outcomes
from apps.console.backups import find_backup_status
from apps.console.forms import build_link
from apps.console.outcomes import humanize
from apps.console.payment_lists import SIDE_ACCOUNTS_MAX
from engine.core.formats.records import AMOUNT_ALL
from engine.formatting import escape_for_terminal
from engine.rpc.tls.certificates import spiffe_uri
from operations.common.account_changes import describe_changes
from operations.common.account_display import flag_names, reserved_amounts, velocity_limits
from operations.common.chart import on_side
from operations.common.cluster_reader import DECISIONS
from operations.common.cluster_warnings import has_all_replica_events, list_replica_events
from operations.common.connection import enum_value_name
from operations.common.reconciliation import is_bucket_move
from operations.common.references import format_reference
from operations.common.transfer_display import (
    describe_condition,
    display_amount,
    expiry_time_ns,
    kind_name,
    reservation_state_name,
)
from operations.common.transfer_history import describe_wait, is_prepare_refusal
from operations.common.values import NS_PER_S, NS_PER_US, format_amount, format_timestamp, id_text
from postingengine import AccountRevision
from postingengine.common.amounts import signed, uint128, unsigned
from postingengine.v1.account_pb2 import AccountFlag, AccountState
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import TransferEvent, TransferStep
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer, TransferFlag, TransferKind
from postingengine.v1.types_pb2 import Int128, Ledger, Uint128

TEMPLATE_FOLDER: Final = Path(__file__).parent / "pages"
KIND_NOUNS: Final = {"POST": "transfer", "RESERVE": "reservation", "REVERSE": "refund", "ADJUST": "adjustment"}
OVERRIDE_TEXTS: Final = {
    TransferFlag.TRANSFER_FLAG_FORCE: ("FORCE", "This flag skips all limits and blocks, even a court order."),
    TransferFlag.TRANSFER_FLAG_LIMIT_EXEMPT: (
        "LIMIT_EXEMPT",
        "This flag skips the payment, day and month limits.",
    ),
}
"""The name and explanation of each flag that overrides a check."""
STUCK_AGE_NS: Final = 5 * NS_PER_S
"""Age after which an open cross-group transaction is highlighted as stuck."""
STEP_DESCRIPTIONS: Final = {
    TransferStep.TRANSFER_STEP_JUDGED: "validated the {}",
    TransferStep.TRANSFER_STEP_RESERVED: "reserved its part of the {}",
    TransferStep.TRANSFER_STEP_DECIDED: "decided the {}",
    TransferStep.TRANSFER_STEP_COMMITTED: "booked the {}",
    TransferStep.TRANSFER_STEP_HELD: "holds the {}",
    TransferStep.TRANSFER_STEP_GIVEN_BACK: "gave back what it had reserved for the {}",
    TransferStep.TRANSFER_STEP_REFUSAL_NOTED: "noted that the {} was refused",
    TransferStep.TRANSFER_STEP_EXPIRED: "ended the {} at its deadline",
}
BALANCE_LIMITS: Final = frozenset(
    {AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS}
)
BOUND_FLAGS: Final = frozenset(
    {
        TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT,
        TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT,
        TransferFlag.TRANSFER_FLAG_REMAINDER,
    }
)
"""The flags with which a transfer can move less than its amount."""
DURATION_UNITS: Final = ((86_400, "d"), (3600, "h"), (60, "min"))
SIZE_UNITS: Final = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
DECIMAL_PLACE_THRESHOLD: Final = 10
"""Rates and durations below this value are shown with one decimal place."""


class Renderer:
    """Loads the Jinja templates, and renders them with the shared filters and variables."""

    def __init__(self, **shared: Any) -> None:
        self.ledgers = dict[int, Ledger]()
        """The ledgers by number, used to format amounts."""
        self.cluster_id = ""
        self._environment = Environment(
            loader=FileSystemLoader(TEMPLATE_FOLDER),
            autoescape=True,
            auto_reload=False,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            finalize=_as_text,
        )
        self._environment.filters |= FILTERS | {
            "amount": self._format_amount,
            "condition": self._describe_condition,
            "code": self._ledger_code,
            "changes": self._describe_changes,
            "peer": self._shorten_caller,
        }
        self._environment.globals |= shared | {
            "decisions": DECISIONS,
            "is_move": is_bucket_move,
            "link": build_link,
            "late_ns": STUCK_AGE_NS,
            "side_accounts_max": SIDE_ACCOUNTS_MAX,
        }

        for name in self._environment.list_templates():  # Load now, because an upgrade may replace the files.
            self._environment.get_template(name)

    def render(self, name: str, **context: Any) -> str:
        """Render a page or a fragment, such as `live/strip`."""
        return self._environment.get_template(f"{name}.html").render(context)

    def _format_amount(self, value: int | Uint128 | Int128, ledger: int) -> str:
        details = self.ledgers.get(ledger)
        if to_minor_units(value) == AMOUNT_ALL:
            return "all that is left"
        return f"{format_number(to_minor_units(value), details.scale if details else 0)} {self._ledger_code(ledger)}"

    def _describe_changes(self, revision: AccountRevision) -> list[str]:
        details = self.ledgers.get(int(revision.request.ledger))
        code = self._ledger_code(int(revision.request.ledger))
        return describe_changes(revision, details.scale if details else 0, lambda text: f"{Decimal(text):,f} {code}")

    def _describe_condition(self, stored: StoredTransfer) -> str:
        return describe_condition(stored, lambda bound: self._format_amount(bound, stored.transfer.ledger))

    def _shorten_caller(self, name: str) -> str:
        return name.removeprefix("ipv4:").removeprefix(spiffe_uri(self.cluster_id, ""))

    def _ledger_code(self, ledger: int) -> str:
        return self.ledgers[ledger].code if ledger in self.ledgers else f"ledger {ledger}"


def to_minor_units(value: int | Uint128 | Int128) -> int:
    """Convert an integer or a protobuf 128-bit amount to an integer number of minor units."""
    if isinstance(value, int):
        return value
    return signed(value) if isinstance(value, Int128) else unsigned(value)


def format_number(minor_units: int, scale: int) -> str:
    """Format an amount in major units with thousands separators, such as "-1,250.00"."""
    integer_part, point, fraction = format_amount(abs(minor_units), scale).partition(".")
    return f"{'-' if minor_units < 0 else ''}{int(integer_part):,}{point}{fraction}"


def format_duration(value: float) -> str:
    """Format a duration in its largest whole unit, such as "3 min"."""
    for size, name in DURATION_UNITS:
        if value >= size:
            return f"{int(value // size)} {name}"
    return f"{int(value)} s"


def format_size(value: float) -> str:
    """Format a byte count, such as "1.5 MiB"."""
    for unit, name in SIZE_UNITS:
        if value >= unit:
            return f"{value / unit:.1f} {name}"
    return f"{int(value)} B"


def _as_text(value: Any) -> Any:
    return escape_for_terminal(value) if isinstance(value, str) and not isinstance(value, Markup) else value


def _get_payer_and_payee(stored: StoredTransfer) -> tuple[bytes, bytes]:
    """Return a transfer's accounts in the direction of its money. A reversal stores them in the original's order."""
    debit, credit = stored.transfer.debit_account, stored.transfer.credit_account
    return (credit, debit) if kind_name(stored) == "REVERSE" else (debit, credit)


def _is_upper_bound(stored: StoredTransfer) -> bool:
    """Return whether a transfer's displayed amount is only the most that it could have moved."""
    is_open_ended = display_amount(stored) == AMOUNT_ALL
    return stored.outcome != OUTCOME_POSTED and not is_open_ended and not BOUND_FLAGS.isdisjoint(stored.transfer.flags)


def _list_overrides(transfer: Transfer) -> list[tuple[str, str]]:
    return [texts for flag, texts in OVERRIDE_TEXTS.items() if flag in transfer.flags]


def _format_expiry(reservation: StoredTransfer) -> str:
    return _format_time(expiry_ns) if (expiry_ns := expiry_time_ns(reservation)) else "never"


def _name_account_roles(event: TransferEvent) -> tuple[str, str]:
    """Return the roles of the debit account and of the credit account in a step of a transfer's history."""
    return ("payee", "payer") if event.kind == EventKind.EVENT_KIND_REVERSE else ("payer", "payee")


def _list_statuses(state: AccountState) -> list[str]:
    """Return the labels of everything that sets an account apart from an active account within its limits."""
    account, balance = state.account, signed(state.balances.balance)
    limits_debits = AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS in account.flags
    applies_by_label = {
        "closed": AccountFlag.ACCOUNT_FLAG_CLOSED in account.flags,
        "redacted": state.redacted,
        "frozen": AccountFlag.ACCOUNT_FLAG_FROZEN in account.flags,
        "debits blocked": account.debit_block,
        "credits blocked": account.credit_block,
        "overdrawn": not BALANCE_LIMITS.isdisjoint(account.flags) and (balance < 0 if limits_debits else balance > 0),
    }
    return [label for label, applies in applies_by_label.items() if applies]


def _name_kind(kind: TransferKind) -> str:
    name = enum_value_name(TransferKind, kind)
    return KIND_NOUNS.get(name) or humanize(name)


def _describe_step(event: TransferEvent, amount: str) -> str:
    kind = enum_value_name(EventKind, event.kind)
    template = "refused its part of the {}" if is_prepare_refusal(event) else STEP_DESCRIPTIONS[event.step]
    return template.format((KIND_NOUNS.get(kind) or humanize(kind)) + (amount and f" of {amount}"))


def _format_time(time_ns: int) -> str:
    """Format a time in UTC with milliseconds, or as a date if it is midnight."""
    text = format_timestamp(time_ns - time_ns % (1000 * NS_PER_US)).replace("T", " ")
    return text.removesuffix("000Z") if "." in text else text.replace("Z", ".000")


def _format_measurement(value: float, unit: str) -> str:
    return f"{value:.1f}{unit}" if 0 < value < DECIMAL_PLACE_THRESHOLD else f"{value:,.0f}{unit}"


FILTERS: Final = {
    "backup_status": find_backup_status,
    "bytes": format_size,
    "count": lambda count, noun: f"{count:,} {noun}{'' if count == 1 else 's'}",
    "did": _describe_step,
    "ending": outcomes.describe_transfer,
    "expiry": _format_expiry,
    "flags": lambda flags: [name.replace("-", " ") for name in flag_names(flags)],
    "has_all_events": has_all_replica_events,
    "has_balance_limit": lambda account: not BALANCE_LIMITS.isdisjoint(account.flags),
    "headline": outcomes.describe_payment,
    "heard": lambda age: "Never heard by this console" if age is None else f"Last heard {format_duration(age)} ago",
    "id": lambda value: id_text(bytes(value)),
    "id_bytes": lambda text: UUID(text).bytes,
    "is_refund": lambda record: record.kind == TransferKind.TRANSFER_KIND_REVERSE,
    "is_upper_bound": _is_upper_bound,
    "kind": _name_kind,
    "limits": lambda account: [(name, uint128(most)) for name, most in velocity_limits(account).items()],
    "major": outcomes.format_major_units,
    "moved": display_amount,
    "ms": lambda value: _format_measurement(value, " ms"),
    "number": format_number,
    "on_side": lambda balance, side: on_side(to_minor_units(balance), side),
    "outcome": outcomes.label_event,
    "overrides": _list_overrides,
    "payer_and_payee": _get_payer_and_payee,
    "percent": lambda value: _format_measurement(value, " %"),
    "rate": lambda value: _format_measurement(value, "/s"),
    "reference": format_reference,
    "replica_events": list_replica_events,
    "requirement": outcomes.describe_condition,
    "reservation": lambda one: humanize(reservation_state_name(one)),
    "reserved_in": reserved_amounts,
    "roles": _name_account_roles,
    "seconds": format_duration,
    "sentence": lambda text: text[:1].upper() + text[1:],
    "statuses": _list_statuses,
    "time": _format_time,
    "units": to_minor_units,
    "waits": partial(describe_wait, format_time=_format_time),
    "whole": lambda value: f"{int(value):,}",
    "words": humanize,
}
