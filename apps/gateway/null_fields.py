"""The JSON nulls that remove an account's control or move a whole amount, and the explicit form of a removal.

Many serializers write null for a field that was never set, and `JSON.stringify` writes it for `NaN`. A gateway with
`--reject-nulls` therefore accepts only the explicit forms.
"""

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from apps.gateway import inputs
from apps.gateway.problems import invalid_field
from apps.gateway.schema_types import ALL
from postingengine import CONTROLS, Limits

_AMOUNT_ADVICE: Final = f'send an amount, or "{ALL}" for the whole remaining amount'
_SETTING_ADVICE: Final = "leave the field out, and name it in `remove` if you want to remove the setting"


def convert_removals_to_nulls(update: inputs.NewAccountUpdate) -> None:
    """Set the fields that `remove` names to null. Raises `ProblemError` if the update also gives one a value."""
    for path in update.remove or ():
        side, _, name = path.rpartition(".")
        if side and getattr(update, side) is None:
            setattr(update, side, inputs.LimitsInput())
        fields = getattr(update, side) if side else update
        if isinstance(getattr(fields, name), str):
            raise invalid_field(path, "must not have a value, because `remove` names it: send only one of them")
        setattr(fields, name, None)


def reject_nulls(body: Struct) -> None:
    """Raise `ProblemError` for the first null of a request that would have an effect."""
    for field, value, advice in _list_guarded_fields(body):
        if value is None:
            raise invalid_field(field, f"must not be null, because the gateway runs with --reject-nulls: {advice}")


def _list_guarded_fields(body: Struct) -> Iterator[tuple[str, object, str]]:
    match body:
        case inputs.NewCommit() | inputs.NewReversal() | inputs.NewPaymentCommit():
            yield "amount", body.amount, _AMOUNT_ADVICE
        case inputs.NewTransfers():
            for index, leg in enumerate(body.transfers):
                if leg.kind in ("commit", "reverse"):
                    yield f"transfers[{index}].amount", leg.amount, _AMOUNT_ADVICE
        case inputs.NewAccountUpdate():
            for setting in CONTROLS:
                yield setting.name, getattr(body, setting.name), _SETTING_ADVICE
            for side, limits in (("debit_limits", body.debit_limits), ("credit_limits", body.credit_limits)):
                for name in Limits._fields if limits else ():
                    yield f"{side}.{name}", getattr(limits, name), _SETTING_ADVICE
