"""Account metadata, which holds the *labels* of an account: its name, its owner and the command that keeps it.

Metadata is kept in the store by account id, not in the ledger state, because an account row has no free word and no
ledger rule reads it. Accounts without metadata cost nothing. Add a new field at the end of `AccountMetadata`, with a
default that means "none". Existing data then stays valid, and an engine that does not know the field stops when it
meets it.

A command carries its labels as tagged settings (`engine.core.formats.tagged_settings`). Before log record version 19,
they followed the command in a record of their own. Each value therefore carries a version of the account row, and the
higher version wins regardless of arrival order.
"""

from collections.abc import Iterable, Iterator
from typing import Final
from unicodedata import normalize

import msgspec
import numpy as np

from engine.core.formats.records import DEBIT, ID, LAST_WORD, LEDGER, Kind, Words, extract_kinds
from engine.core.formats.tagged_settings import NAME, OWNER, SEALED_NAME, AccountSettings
from engine.core.formats.words import SHIFT_32

FIRST_VERSION: Final = 1
"""The version of a newly created account."""
SEALED_PREFIX: Final = "\x01"
"""Starts a stored name or text that must be opened with a key. No caller's text has this character."""
ADOPTED_VERSION: Final = 0
"""The version of labels that a repeated creation gave to an account without any. The account's history omits them."""


class AccountMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The metadata of one account. This format is replicated: append fields, and never change one."""

    version: int
    """The account's version number from which this metadata applies."""
    name: str = ""
    """The account's display name, which need not be unique. In the store, it may be sealed."""
    kept_by: str = ""
    """The name of the command that created the account for its own use. Empty for accounts that users created."""
    owner: str = ""
    """The name to which roles can be limited. It never changes after it is set, so routers may cache it."""


class SetAccountMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="set beside accounts"):
    """A logged change that sets the metadata of accounts, for groups that cannot log tagged settings yet."""

    accounts: tuple[tuple[bytes, AccountMetadata], ...]
    """Pairs of account id and new metadata."""


class MetadataChange(msgspec.Struct, frozen=True, gc=False):
    """The labels that an account gets with one version. Labels that `settings` omits stay unchanged."""

    account: bytes
    version: int
    settings: AccountSettings


NO_METADATA: Final = AccountMetadata(ADOPTED_VERSION - 1)
_LABEL_NAMES: Final = AccountMetadata.__struct_fields__[1:]
_LABEL_SET: Final = frozenset(_LABEL_NAMES)


def normalize_account_name(name: str) -> str:
    """Return a name in Unicode NFC form, so that names that look alike compare equal. The result may be longer."""
    return normalize("NFC", name)


def select_labels(settings: AccountSettings) -> AccountSettings:
    """Return the labels among a command's settings."""
    if SEALED_NAME in settings:
        settings = {**settings, NAME: f"{SEALED_PREFIX}{settings[SEALED_NAME]}"}
    if _LABEL_SET.issuperset(settings):
        return settings
    return {name: settings[name] for name in _LABEL_NAMES if name in settings}


def list_labels(metadata: AccountMetadata) -> AccountSettings:
    """Return all labels of an account, including the empty labels."""
    return {name: getattr(metadata, name) for name in _LABEL_NAMES}


def describe_metadata_changes(commands: Words, tagged: Iterable[AccountSettings]) -> Iterator[MetadataChange]:
    """Return one change per accepted command, given the commands' rows, shape (n, 16), and their tagged settings."""
    is_update = extract_kinds(commands[:, LAST_WORD]) == Kind.UPDATE_ACCOUNT
    accounts = np.where(is_update[:, None], commands[:, DEBIT : DEBIT + 2], commands[:, ID : ID + 2])
    versions = (commands[:, LEDGER] >> SHIFT_32) + np.uint64(1)  # A creation expects the version 0.
    return map(MetadataChange, accounts.view("V16").reshape(-1).tolist(), versions.tolist(), tagged, strict=True)


def apply_metadata_change(values: dict[bytes, AccountMetadata], change: MetadataChange) -> AccountMetadata | None:
    """Apply a change to the metadata of accounts, and return the new value, or None if the change has no effect."""
    before, labels = values.get(change.account, NO_METADATA), select_labels(change.settings)
    if not labels or change.version <= before.version:
        return None
    if before.owner:
        labels = {**labels, OWNER: before.owner}
    values[change.account] = after = msgspec.structs.replace(before, version=change.version, **labels)
    return after
