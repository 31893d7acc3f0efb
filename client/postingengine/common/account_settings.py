"""The table of the account settings that hold one text or one amount.

The servers, the gateway, the relays and the command line derive their handling of these settings from this table. A
command that omits a setting leaves it unchanged, and a command that sets its `empty` value removes it.
"""

from typing import Final, NamedTuple

from postingengine.common.amounts import AMOUNT_MAX
from postingengine.common.texts import KEPT_BY_BYTES_MAX, NAME_BYTES_MAX, OWNER_BYTES_MAX

NO_LIMIT: Final = AMOUNT_MAX
"""Use this value in an `AccountUpdate` to remove a velocity limit or the maximum balance."""
OVERDRAFT_UNCHANGED: Final = AMOUNT_MAX - 1
"""The `overdraft_limit` with which the Python client of release 0.5.0 leaves the limit unchanged."""

BLOCK_REASON_BYTES_MAX: Final = 256


class AccountSetting(NamedTuple):
    """The declaration of one account setting."""

    name: str
    """The path of the setting's field in the API. It is permanent, because it is also the tag in log records."""
    bytes_max: int = 0
    """The longest value of a text in UTF-8, or 0 if the setting is an amount in the ledger's minor units."""
    title: str = ""
    """The setting's name in sentences, if that differs from `name`."""
    summary: str = ""
    """For an amount among the `CONTROLS`, the start of the help of its command-line option."""

    @property
    def option(self) -> str:
        """The setting's name on the command line, without the leading dashes."""
        return self.name.replace("_", "-")

    @property
    def is_amount(self) -> bool:
        """Whether the setting is an amount, and not a text."""
        return not self.bytes_max

    @property
    def empty(self) -> str | int:
        """The value that removes the setting."""
        return NO_LIMIT if self.is_amount else ""


OWNER: Final = AccountSetting("owner", OWNER_BYTES_MAX)
"""The only setting that can be neither changed nor removed."""
LABELS: Final = (AccountSetting("name", NAME_BYTES_MAX), AccountSetting("kept_by", KEPT_BY_BYTES_MAX), OWNER)
"""The texts that no ledger rule reads. Events omit them, and a retry need not repeat them."""
CONTROLS: Final = (
    AccountSetting("debit_block", BLOCK_REASON_BYTES_MAX),
    AccountSetting("credit_block", BLOCK_REASON_BYTES_MAX),
    AccountSetting("balance_max", title="maximum balance", summary="Maximum balance including incoming reservations"),
)
"""One `AccountSetting` per block and for the maximum balance. Events report them as `ControlChanges`."""
CONTROL_AMOUNTS: Final = tuple(setting for setting in CONTROLS if setting.is_amount)
VELOCITY_LIMITS: Final = tuple(
    AccountSetting(f"{side}_limits.{period}_max")
    for side in ("debit", "credit")
    for period in ("payment", "day", "month")
)
SETTINGS: Final = (*LABELS, *CONTROLS, *VELOCITY_LIMITS)
