"""Lists the controls of an account or of an update, by the table in `postingengine.common.account_settings`."""

from collections.abc import Callable
from typing import Any

from postingengine.common.account_settings import CONTROLS


def list_changed_controls(source: object, format_amount: Callable[[int], object] = int) -> dict[str, Any]:
    """Return the controls that an account, an update or a `ControlChanges` sets, by name. None marks an empty value."""
    return {
        setting.name: None if value == setting.empty else format_amount(int(value)) if setting.is_amount else value
        for setting in CONTROLS
        if (value := getattr(source, setting.name)) is not None
    }


def list_all_controls(source: object, format_amount: Callable[[int], object] = int) -> dict[str, Any]:
    """Return the result of `list_changed_controls`, with None for each control that `source` omits."""
    return {setting.name: None for setting in CONTROLS} | list_changed_controls(source, format_amount)
