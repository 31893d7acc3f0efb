"""Account metadata: the display name of an account, and the command that owns it.

Metadata is kept in the store by account id, not in the ledger state, because an account row has no free word and no
ledger rule reads it. Accounts without metadata cost nothing. Add a new field at the end of `AccountMetadata`, with a
default that means "none". Existing data then stays valid, and an engine that does not know the field stops when it
meets it.

Each value carries a version of the account row. The higher version wins regardless of arrival order, so a late retry
never undoes a newer change.
"""

from typing import Final
from unicodedata import normalize

import msgspec

FIRST_VERSION: Final = 1
"""The version of a newly created account."""


class AccountMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The metadata of one account. This format is replicated: append fields, and never change one."""

    version: int
    """The account's version number from which this metadata applies."""
    name: str = ""
    """The account's display name, which need not be unique."""
    kept_by: str = ""
    """The name of the command that created the account for its own use. Empty for accounts that users created."""


class SetAccountMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set beside accounts"):
    """A logged change that sets the metadata of one or more accounts."""

    accounts: tuple[tuple[bytes, AccountMetadata], ...]
    """Pairs of account id and new metadata."""


def normalize_account_name(name: str) -> str:
    """Return a name in Unicode NFC form, so that names that look alike compare equal. The result may be longer."""
    return normalize("NFC", name)


def is_newer_metadata(before: AccountMetadata | None, after: AccountMetadata) -> bool:
    """Return whether new metadata replaces the stored metadata, which requires a higher version."""
    return before is None or after.version > before.version
