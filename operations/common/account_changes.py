"""Describes the entries of an account's history, for the gateway, the console and the command line."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, Literal, TypeAlias

from postingengine import NO_LIMIT, Account, AccountFlag, AccountRevision, AccountUpdate, Amount, Limits, whole_units
from postingengine.common.account_settings import CONTROL_AMOUNTS, CONTROLS

SettingValue: TypeAlias = str | bool | dict[str, str | None] | None
"""The new value of a setting. Amounts are decimal strings in major units, and None means that it was removed."""

_STATUS_TEXTS: Final = {
    ("frozen", True): "frozen",
    ("frozen", False): "unfrozen",
    ("closed", True): "closed",
    ("redacted", True): "name, description and metadata removed",
}
_LABELS: Final = {
    "limit": "balance limit",
    **{setting.name: setting.title for setting in CONTROLS},
    "limits_time_zone": "limits count days in",
}
_AMOUNT_SETTINGS: Final = ("overdraft_limit", *(setting.name for setting in CONTROL_AMOUNTS))
_BLOCKED_SIDES: Final = {"debit_block": "debits", "credit_block": "credits"}


def name_balance_limit(flags: int) -> Literal["debits", "credits"] | None:
    """Return the side that the balance rule among these account flags limits, or None if there is no rule."""
    if flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
        return "debits"
    return "credits" if flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS else None


def list_changes(revision: AccountRevision, scale: int) -> dict[str, SettingValue]:
    """Return the settings that a request gave an account, under the names that the HTTP API gives an account's fields.

    A creation lists the settings that differ from the defaults. `scale` is the ledger's number of decimal places.
    """
    request = revision.request
    settings: dict[str, SettingValue] = {
        "name": request.name or None,
        "owner": request.owner or None,
        "description": request.description or None,
        "metadata": dict(request.metadata or {}),
        "overdraft_limit": _format_limit(request.overdraft_limit, scale),
        **{setting.name: _format_limit(getattr(request, setting.name), scale) for setting in CONTROL_AMOUNTS},
        "debit_limits": _format_velocity_limits(request.debit_limits, scale),
        "credit_limits": _format_velocity_limits(request.credit_limits, scale),
        "limits_time_zone": request.limits_time_zone or None,
        **{setting.name: getattr(request, setting.name) or None for setting in CONTROLS if not setting.is_amount},
    }
    if isinstance(request, Account):
        settings |= {"limit": name_balance_limit(request.flags), "frozen": AccountFlag.FROZEN in request.flags}
        if not request.overdraft_limit:
            del settings["overdraft_limit"]
        return {name: value for name, value in settings.items() if value}
    settings |= {"limit": name_balance_limit(request.add_balance_limit), "frozen": request.frozen}
    settings |= {"closed": request.closed, "redacted": request.redact}
    changed = {{"add_balance_limit": "limit", "redact": "redacted"}.get(name, name) for name in revision.changed_fields}
    return {name: value for name, value in settings.items() if name in changed}


def describe_changes(revision: AccountRevision, scale: int, format_amount: Callable[[str], str] = str) -> list[str]:
    """Return one short text per change, such as "debits blocked: Court order 17".

    `format_amount` receives each amount as a decimal string in major units.
    """
    changes = list_changes(revision, scale).items()
    texts = [text for name, value in changes for text in _describe_change(name, value, format_amount)]
    return (texts or ["no setting changed"]) if isinstance(revision.request, AccountUpdate) else ["created", *texts]


def _describe_change(name: str, value: SettingValue, format_amount: Callable[[str], str]) -> Iterator[str]:
    label = _LABELS.get(name) or name.replace("_", " ")
    if isinstance(value, bool):
        yield _STATUS_TEXTS[name, value]
    elif name in _BLOCKED_SIDES:
        yield f"{_BLOCKED_SIDES[name]} blocked: {value}" if value else f"block on {_BLOCKED_SIDES[name]} lifted"
    elif not value:
        yield f"{label} removed"
    elif value == {"redacted": "(redacted)"}:  # The engine reports this pair in place of redacted metadata.
        yield f"{label}: (redacted)"
    elif name == "metadata" and isinstance(value, Mapping):
        yield f"metadata: {', '.join(f'{key}={text}' for key, text in sorted(value.items()))}"
    elif isinstance(value, Mapping):
        for period, amount in value.items():
            limit = f"{name.removesuffix('_limits')} limit per {period.removesuffix('_max')}"
            yield f"{limit} removed" if amount is None else f"{limit}: {format_amount(amount)}"
    else:
        yield f"{label}: {format_amount(value) if name in _AMOUNT_SETTINGS else value}"


def _format_limit(minor_units: Amount | None, scale: int) -> str | None:
    return None if minor_units is None or minor_units == NO_LIMIT else f"{whole_units(int(minor_units), scale):f}"


def _format_velocity_limits(limits: Limits | None, scale: int) -> dict[str, str | None]:
    named_limits = zip(Limits._fields, limits or Limits(), strict=True)
    return {name: _format_limit(limit, scale) for name, limit in named_limits if limit is not None}
