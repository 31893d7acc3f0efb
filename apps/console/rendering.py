"""Renders the console's templates. Markup in user text is escaped, and invisible characters are made visible."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup

from apps.common.account_display import flag_names, limits_over_time, reserved_in
from apps.common.cluster_reader import DECISIONS
from apps.common.connection import name_of
from apps.common.output import member_sentences
from apps.common.reconciliation import is_move
from apps.common.references import reference_of
from apps.common.transfer_display import (
    is_refused_somewhere,
    kind_of,
    outcome_of,
    reservation_of,
    reversed_not_told,
    units_of,
)
from apps.common.transfer_history import refuses, waits_text
from apps.common.values import NS_PER_S, NS_PER_US, amount_text, id_text, time_text
from engine.core.records import AMOUNT_ALL
from engine.formatting import as_text
from postingengine.amounts import signed, uint128, unsigned
from postingengine.v1 import outcome_pb2, outcomes
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import TransferEvent, TransferStep
from postingengine.v1.transfer_pb2 import StoredTransfer
from postingengine.v1.types_pb2 import Int128, Ledger, Uint128

FOLDER: Final = Path(__file__).parent / "pages"
UNDECIDED: Final = "not decided yet", "The transfer is in flight between groups, and may still be posted or refused."
REFUSED: Final = "refused", "The group that knows the reason is not responding."
ENDED: Final = {
    "POST": ("posted", "The money has moved."),
    "RESERVE": ("held", "The money is set aside, and has not moved."),
    "COMMIT": ("committed", "This part of the reserved amount has moved."),
    "RELEASE": ("released", "The reserved amount is available again."),
    "REVERSE": ("reversed", "The money went back."),
}
"""The label and explanation for each kind of transfer that took effect."""
HOLD_ENDED: Final = {
    "COMMITTED": ("committed", "The committed part of the reserved amount has moved."),
    "RELEASED": ("released", "The reserved amount is available again; no money moved."),
    "EXPIRED": ("expired", "The reservation was not committed in time, so its amount is available again."),
}
NOUNS: Final = {"POST": "transfer", "RESERVE": "reservation", "REVERSE": "reversal"}
LATE_NS: Final = 5 * NS_PER_S
"""Age after which an open cross-group transaction is highlighted as stuck."""
DID: Final = {
    TransferStep.TRANSFER_STEP_JUDGED: "judged the {}",
    TransferStep.TRANSFER_STEP_RESERVED: "reserved its part of the {}",
    TransferStep.TRANSFER_STEP_DECIDED: "decided the {}",
    TransferStep.TRANSFER_STEP_COMMITTED: "booked the {}",
    TransferStep.TRANSFER_STEP_HELD: "holds the {}",
    TransferStep.TRANSFER_STEP_GIVEN_BACK: "gave back what it had reserved for the {}",
    TransferStep.TRANSFER_STEP_REFUSAL_NOTED: "noted that the {} was refused",
    TransferStep.TRANSFER_STEP_EXPIRED: "ended the {} at its deadline",
}
SPANS: Final = ((86_400, "d"), (3600, "h"), (60, "min"))
SIZES: Final = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
FEW: Final = 10
"""Rates and durations below this value are shown with one decimal place."""


class Renderer:
    """Loads the Jinja templates, and renders them with the shared filters and variables."""

    def __init__(self, **shared: Any) -> None:
        self.ledgers: Mapping[int, Ledger] = {}
        """The ledgers by number, used to format amounts."""
        self._environment = Environment(
            loader=FileSystemLoader(FOLDER),
            autoescape=True,
            auto_reload=False,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            finalize=_as_text,
        )
        self._environment.filters |= FILTERS | {"amount": self._amount, "code": self._code}
        self._environment.globals |= shared | {
            "decisions": DECISIONS,
            "is_move": is_move,
            "late_ns": LATE_NS,
        }

        for name in self._environment.list_templates():  # Load now, because an upgrade may replace the files.
            self._environment.get_template(name)

    def page(self, name: str, **context: Any) -> str:
        """Render a page or a fragment, such as `live/strip`."""
        return self._environment.get_template(f"{name}.html").render(context)

    def _amount(self, value: int | Uint128 | Int128, ledger: int) -> str:
        details = self.ledgers.get(ledger)
        if units(value) == AMOUNT_ALL:
            return "all that is left"
        integer_part, point, fraction = amount_text(units(value), details.scale if details else 0).partition(".")
        sign, digits = integer_part[: integer_part.startswith("-")], integer_part.lstrip("-")
        return f"{sign}{int(digits):,}{point}{fraction} {self._code(ledger)}"

    def _code(self, ledger: int) -> str:
        return self.ledgers[ledger].code if ledger in self.ledgers else f"ledger {ledger}"


def units(value: int | Uint128 | Int128) -> int:
    """Convert an integer or a protobuf 128-bit amount to an integer number of minor units."""
    if isinstance(value, int):
        return value
    return signed(value) if isinstance(value, Int128) else unsigned(value)


def seconds(value: float) -> str:
    """Format a duration in its largest whole unit, such as "3 min"."""
    for size, name in SPANS:
        if value >= size:
            return f"{int(value // size)} {name}"
    return f"{int(value)} s"


def size(value: float) -> str:
    """Format a byte count, such as "1.5 MiB"."""
    for unit, name in SIZES:
        if value >= unit:
            return f"{value / unit:.1f} {name}"
    return f"{int(value)} B"


def _as_text(value: Any) -> Any:
    return as_text(value) if isinstance(value, str) and not isinstance(value, Markup) else value


def _meanings() -> dict[int, str]:
    docstrings = member_sentences(outcomes.Outcome)
    return {int(outcome): docstrings.get(outcome.name, "") for outcome in outcomes.Outcome}


MEANINGS: Final = _meanings()


def _ending(one: StoredTransfer) -> tuple[str, str]:
    """Return a short label and a plain-language explanation of a transfer's outcome."""
    if not one.outcome:
        return REFUSED if is_refused_somewhere(one) else UNDECIDED
    if int(one.outcome) != outcomes.Outcome.POSTED:
        return _words(outcome_of(one)), MEANINGS.get(int(one.outcome), "")
    return HOLD_ENDED.get(reservation_of(one)) or ENDED[kind_of(one)]


def _words(name: str) -> str:
    return name.replace("_", " ").lower()


def _outcome(one: TransferEvent) -> str:
    kind = name_of(EventKind, one.kind)
    if int(one.outcome) == outcomes.Outcome.POSTED and kind in ENDED:
        return ENDED[kind][0]
    return _words(name_of(outcome_pb2.Outcome, one.outcome))


def _did(one: TransferEvent) -> str:
    kind = name_of(EventKind, one.kind)
    template = "refused its part of the {}" if refuses(one) else DID[one.step]
    return template.format(NOUNS.get(kind) or _words(kind))


def _time(time_ns: int) -> str:
    return time_text(time_ns - time_ns % (1000 * NS_PER_US)).replace("T", " ").replace("000Z", "")


def _few(value: float, unit: str) -> str:
    return f"{value:.1f}{unit}" if 0 < value < FEW else f"{value:,.0f}{unit}"


FILTERS: Final = {
    "bytes": size,
    "count": lambda count, noun: f"{count:,} {noun}{'' if count == 1 else 's'}",
    "did": _did,
    "ending": _ending,
    "flags": lambda flags: [name.replace("-", " ") for name in flag_names(flags)],
    "heard": lambda age: "Never heard by this console" if age is None else f"Last heard {seconds(age)} ago",
    "id": lambda value: id_text(bytes(value)),
    "limits": lambda account: [(name, uint128(most)) for name, most in limits_over_time(account).items()],
    "moved": units_of,
    "ms": lambda value: _few(value, " ms"),
    "outcome": _outcome,
    "peer": lambda name: name.removeprefix("ipv4:"),
    "percent": lambda value: _few(value, " %"),
    "rate": lambda value: _few(value, "/s"),
    "reference": reference_of,
    "reservation": lambda one: _words(reservation_of(one)),
    "reserved_in": reserved_in,
    "reversed_not_told": reversed_not_told,
    "seconds": seconds,
    "sentence": lambda text: text[:1].upper() + text[1:],
    "time": _time,
    "units": units,
    "waits": partial(waits_text, time=_time),
    "whole": lambda value: f"{int(value):,}",
    "words": _words,
}
