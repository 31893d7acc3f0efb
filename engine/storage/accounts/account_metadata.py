"""Stores account metadata (`engine.core.accounts.metadata`) in its own database, by account id and by name.

===================  ==================================================================================================
key                  value
===================  ==================================================================================================
`i` id               msgpack of `AccountMetadata`
`n` name 0 id        `since`: the account has this name now
`f` name 0 id until  `since`: the account had this name formerly
`v` id version       msgpack of an `AccountMetadata` that was replaced, for the account's history
`e` id               empty: this group has redacted the account, so no key tree may keep its key
`k`                  empty: the journal has a sealed name or text of an account
===================  ==================================================================================================

`since` and `until` are the log indexes of the renames that gave and took the name, as 8 bytes in big-endian order.
`since` is empty for an account's first name, and for a name whose rename is not recorded.

Former names exist for paged searches. A search is sorted by name, so a rename between two pages would move an account
across the cursor, and the search would repeat or skip the account. Every page therefore sorts by the names as of one
log index, which the page token carries. A redaction deletes the account's former names. Before log record version 19 it
kept them, and it could even keep the current name, so readers must also check `AccountTextStore.select_redacted`.

A sealed name (`engine.storage.erasure`) is stored in place of the name, also in the keys. Reads open it, and searches
use `decrypted_index`.

The journal holds every change in the block of its log record, and the transaction that appends the block also updates
this database. Changes that are applied but not yet saved are in memory. Any thread may read.
"""

import heapq
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import Final, cast

import lmdb
import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.accounts.metadata import (
    ADOPTED_VERSION,
    SEALED_PREFIX,
    AccountMetadata,
    MetadataChange,
    SetAccountMetadata,
    apply_metadata_change,
    describe_metadata_changes,
    list_labels,
)
from engine.core.accounts.name_pattern import NamePattern
from engine.core.bounds import ID_BYTES
from engine.core.formats.log_record import RecordKind, read_record_kind
from engine.core.formats.records import LAST_WORD, Words, extract_outcomes
from engine.core.formats.tagged_settings import REDACT, decode_settings_payload, decode_tagged_settings
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.core.settings_change import decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.accounts.account_texts import AccountTextStore
from engine.storage.accounts.decrypted_index import DecryptedIndex, IndexEntries
from engine.storage.environment import RecordPayloadStore, read_prefixed_items
from engine.storage.erasure.sealing import NoKey, open_names
from engine.storage.journal.block import HEADER_BYTES, decode_block
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.texts import StoredTexts

DATABASE: Final = b"beside"
_BY_ID: Final = b"i"
NAME_KEYS_PER_PAGE_MAX: Final = 1 << 16
"""Maximum number of index keys read for one page of a search by account name.

It bounds the work of a search that passes over many former names, or over names that do not match.
"""
NAMES_PER_STEP: Final = 512
_PREFIX_BYTES_MAX: Final = 495
"""The longest start of a key of the index of names, before the id, within LMDB's limit of 511 bytes."""
_BY_NAME: Final = b"n"
_BY_FORMER_NAME: Final = b"f"
_BY_VERSION: Final = b"v"
_REDACTED: Final = b"e"
_USES_KEYS: Final = b"k"
_WITH_TEXTS: Final = b"t"
_LOG_INDEX_BYTES: Final = 8
_KINDS_WITH_METADATA: Final = (RecordKind.EVENTS, RecordKind.CHANGE)
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(AccountMetadata)

MetadataByAccount = dict[bytes, AccountMetadata]
"""Account metadata keyed by account id."""


class NameBatch:
    """Consecutive entries of the index of names. Names are in UTF-8, and are extracted only on demand."""

    def __init__(self, keys: list[bytes]) -> None:
        self._keys = keys
        self.ids = b"".join([key[-ID_BYTES:] for key in keys])
        """The concatenated ids of the entries' accounts."""

    def read_entry(self, index: int) -> tuple[bytes, bytes]:
        """Return the name and the account id of an entry."""
        return self._keys[index][len(_BY_NAME) : -ID_BYTES - 1], self._keys[index][-ID_BYTES:]

    def find_prefix_end(self, prefix: bytes) -> int:
        """Return the index after the last entry whose name starts with `prefix`."""
        return bisect_left(self._keys, _BY_NAME + prefix + b"\xff")  # UTF-8 never contains this byte.


class AccountMetadataStore(RecordPayloadStore[AccountMetadata]):
    """Stores and searches the names and other metadata of one group's accounts."""

    def __init__(self, environment: lmdb.Environment, folder: Path, texts: StoredTexts) -> None:
        super().__init__(environment, DATABASE, folder)
        self._stored_texts, self._keys = texts, texts.keys
        self._index = DecryptedIndex(folder, self._keys, self._list_accounts, self._read_index_entries)
        self._saving_accounts = set[bytes]()
        self.uses_keys, self.redacted_accounts = False, list[bytes]()
        """The accounts whose redaction is saved, or is being saved. New ones are appended."""
        if self.has_any:
            with environment.begin(db=self._database) as transaction:
                self.uses_keys = transaction.get(_USES_KEYS) is not None
                self.redacted_accounts = [key[1:] for key, _ in read_prefixed_items(transaction, _REDACTED)]
        self.texts = AccountTextStore(environment, DATABASE, folder, texts, self._begin_search)
        """The accounts' current descriptions and the callers' own pairs, which are saved with the names."""

    def begin_save(self) -> None:
        """Mark all changes so far as part of the background write to disk that is about to start."""
        super().begin_save()
        self.texts.begin_save()

    def end_save(self) -> None:
        """Drop the in-memory copies of the changes that the finished background write stored on disk."""
        self._index.note_saved(self._saving_accounts.union(self.texts.saving_accounts))
        self._saving_accounts = set()
        super().end_save()
        self.texts.end_save()

    def add_changes(self, changes: Sequence[MetadataChange]) -> None:
        """Keep the account metadata that a log record sets in memory until it is saved."""
        values = self.read_sealed([change.account for change in changes])
        for change in changes:
            if value := apply_metadata_change(values, change):
                self._unsaved[change.account], self.has_any = value, True
                self._keys.is_needed |= value.name.startswith(SEALED_PREFIX)

    def save(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Write the account metadata changes in the given journal blocks, within the caller's LMDB transaction."""
        self.texts.save(transaction)
        if self._stored_texts.has_sealed_account_texts:
            self._note_use_of_keys(transaction)
        for packed_block in blocks:
            if (kind := read_record_kind(memoryview(packed_block.data)[HEADER_BYTES:])) in _KINDS_WITH_METADATA:
                block = decode_block(packed_block.data)
                if changes := list_metadata_changes(kind, block.rows, block.extra):
                    self._save_changes(transaction, changes, packed_block.log_index)

    def read(self, accounts: Iterable[bytes]) -> MetadataByAccount:
        """Return the metadata of `accounts`, keyed by account id. Accounts without metadata are omitted."""
        return self._open_names(self.read_sealed(accounts), lambda account: account)

    def read_sealed(self, accounts: Iterable[bytes]) -> MetadataByAccount:
        """Do the work of `read` without opening sealed names, which is faster."""
        if not self.has_any:
            return MetadataByAccount()
        unsaved_metadata, saved_items = self._look_up(list(accounts), _BY_ID)
        return unsaved_metadata | {key[1:]: self._decode(value) for key, value in saved_items}

    def match_owners(self, ids: Words, owners: Collection[str]) -> npt.NDArray[np.bool_]:
        """Return a mask of the account ids, shape (n, 2), whose owner is one of `owners`."""
        accounts = np.ascontiguousarray(ids).view("V16").reshape(-1).tolist()
        matches = {account for account, value in self.read_sealed(accounts).items() if value.owner in owners}
        return np.fromiter(map(matches.__contains__, accounts), np.bool_, len(accounts))

    def find(
        self,
        pattern: NamePattern,
        *,
        cursor: bytes,
        count: int,
        log_index: int,
        is_visible: Callable[[bytes], bool] = lambda _: True,
    ) -> tuple[list[bytes], bytes]:
        """Return up to `count` accounts whose name at `log_index` matches, sorted by that name, and the next cursor.

        The search reads only saved changes. An account that got its first name after `log_index` is found by that name.
        `cursor` is the value that the previous page returned, and the last page returns b"".

        A redacted account is skipped, and so is an account whose id fails `is_visible`. No page ends at such an
        account, because a cursor contains an account's name and id.
        """
        accounts, keys_read = list[bytes](), 0
        if self._database is None:
            return accounts, b""
        with self._begin_search() as transaction:
            entries = heapq.merge(
                _current_names(transaction, pattern, cursor, log_index),
                _former_names(transaction, pattern, cursor, log_index),
            )
            # An account that returned to a former name has several entries with the same key.
            for key, periods in groupby(entries, itemgetter(0)):
                if not is_visible(key[-ID_BYTES:]):
                    continue
                was_valid = any(is_valid for _, is_valid in periods)
                may_end_page = was_valid or keys_read + 1 == NAME_KEYS_PER_PAGE_MAX
                if may_end_page and self.texts.select_redacted([key[-ID_BYTES:]]):
                    continue
                if was_valid and len(accounts) == count:
                    return accounts, cursor
                if was_valid:
                    accounts.append(key[-ID_BYTES:])
                    cursor = key
                keys_read += 1
                if keys_read == NAME_KEYS_PER_PAGE_MAX:
                    return accounts, key
        return accounts, b""

    def read_versions(self, account: bytes, first_version: int, last_version: int) -> dict[int, AccountMetadata]:
        """Return the metadata that an account got with the versions of a range, by version.

        A replaced value is missing if the change that replaced it is not saved yet, or was saved without that value.
        """
        values = list(self.read_sealed([account]).values())
        if self._database is not None and values and values[0].version > first_version:
            keys = [_version_key(account, version) for version in range(first_version, last_version + 1)]
            with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
                values += (self._decode(value) for _, value in cursor.getmulti(keys))
        by_version = {value.version: value for value in values if first_version <= value.version <= last_version}
        return self._open_names(by_version, lambda _: account)

    def scan_names(self, prefix: str, *, is_exact: bool) -> Iterator[NameBatch]:
        """Yield, in sorted batches, an entry for each saved name that starts with `prefix`, or that equals it.

        All batches come from one snapshot.
        """
        start = _BY_NAME + prefix.encode() + b"\0" * is_exact
        if self._database is None or "\0" in prefix or len(start) > _PREFIX_BYTES_MAX:
            return
        with self._begin_search() as transaction, transaction.cursor() as cursor:
            keys = cursor.iternext(values=False) if cursor.set_range(start) else iter(())
            while batch := cast("list[bytes]", list(islice(keys, NAMES_PER_STEP))):
                if not batch[-1].startswith(start):
                    yield NameBatch([key for key in batch if key.startswith(start)])
                    return
                yield NameBatch(batch)

    def matches_exactly(self, expected_metadata: Mapping[bytes, AccountMetadata]) -> bool:
        """Return whether the saved metadata and the index of current names match `expected_metadata` exactly."""
        if self._database is None:
            return not expected_metadata
        with self._environment.begin(db=self._database) as transaction:
            saved_metadata = {key[1:]: self._decode(value) for key, value in read_prefixed_items(transaction, _BY_ID)}
            names = [key for key, _ in read_prefixed_items(transaction, _BY_NAME)]
        expected_names = sorted(_name_key(account, value) for account, value in expected_metadata.items() if value.name)
        return saved_metadata == expected_metadata and names == expected_names

    def _note_use_of_keys(self, transaction: lmdb.Transaction) -> None:
        if not self.uses_keys:
            self.uses_keys = transaction.put(_USES_KEYS, b"", db=self._database)

    def _open_names[K](
        self, values: dict[K, AccountMetadata], get_account: Callable[[K], bytes]
    ) -> dict[K, AccountMetadata]:
        """Replace the sealed names in `values`. A name without its key becomes empty."""
        keys = [key for key, value in values.items() if value.name.startswith(SEALED_PREFIX)]
        names = open_names([(get_account(key), values[key].name[1:]) for key in keys], self._keys.ring)
        for key, name in zip(keys, names, strict=True):
            values[key] = msgspec.structs.replace(values[key], name="" if isinstance(name, NoKey) else name)
        return values

    def _begin_search(self) -> lmdb.Transaction:
        return self._index.begin() if self.uses_keys else self._environment.begin(db=self._database)

    def _list_accounts(self) -> list[bytes]:
        with self._environment.begin(db=self._database) as transaction:
            keys = (key[1:] for prefix in (_BY_ID, _WITH_TEXTS) for key, _ in read_prefixed_items(transaction, prefix))
            return list(dict.fromkeys(keys))

    def _read_index_entries(self, accounts: Sequence[bytes]) -> IndexEntries:
        """Return the saved entries of some accounts in the indexes of names and pairs, with their texts opened."""
        with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
            values = {key[1:]: self._decode(value) for key, value in cursor.getmulti([_BY_ID + id for id in accounts])}
            stored = cursor.getmulti([_name_key(account, value) for account, value in values.items() if value.name])
            for account in (account for account, value in values.items() if value.version > ADOPTED_VERSION):
                if cursor.set_range(prefix := _BY_VERSION + account) and cursor.key()[: len(prefix)] == prefix:
                    for former in self._list_former_prefixes(transaction, account):
                        stored += read_prefixed_items(transaction, former)
        parts = [(key[:1], *bytes(key[1:]).partition(b"\0")[::2], value) for key, value in stored]
        names = {index: AccountMetadata(0, part[1].decode()) for index, part in enumerate(parts)}
        names, entries = (
            self._open_names(names, lambda index: parts[index][2][:ID_BYTES]),
            defaultdict[bytes, dict[bytes, bytes]](dict),
        )
        for (index_name, _, rest, value), opened in zip(parts, names.values(), strict=True):
            if opened.name:
                entries[rest[:ID_BYTES]][index_name + opened.name.encode() + b"\0" + rest] = value
        for account, key in self.texts.list_index_keys(accounts):
            entries[account][key] = b""
        return entries

    def _list_former_prefixes(self, transaction: lmdb.Transaction, account: bytes) -> set[bytes]:
        """Return the starts of the keys under which an account's former names may be listed."""
        with transaction.cursor(db=self._database) as cursor:
            prefixes, has_entry = set[bytes](), cursor.set_range(_BY_VERSION + account)
            while has_entry and bytes(cursor.key()).startswith(_BY_VERSION + account):
                prefixes.add(_BY_FORMER_NAME + _name_key(account, self._decode(cursor.value()))[1:])
                has_entry = cursor.next()
        return prefixes

    def _save_changes(self, transaction: lmdb.Transaction, changes: Sequence[MetadataChange], log_index: int) -> None:
        """Write the changes of one log record: all first values in one sorted call, and then the replacements."""
        first_entries, replacements = {}, list[tuple[MetadataChange, AccountMetadata, AccountMetadata]]()
        with transaction.cursor(db=self._database) as cursor:
            saved_items = cursor.getmulti([_BY_ID + change.account for change in changes])
            values = {bytes(key[1:]): self._decode(value) for key, value in saved_items}
            for change in changes:
                previous = values.get(change.account)
                if REDACT in change.settings:
                    first_entries[_REDACTED + change.account] = b""
                    self.redacted_accounts.append(change.account)
                if (value := apply_metadata_change(values, change)) is None:
                    continue
                self.has_any = True
                self._saving_accounts.add(change.account)
                if value.name.startswith(SEALED_PREFIX):
                    self._note_use_of_keys(transaction)
                if previous is not None:
                    replacements.append((change, previous, value))
                    continue
                first_entries[_BY_ID + change.account] = _encoder.encode(value)
                if value.name:
                    first_entries[_name_key(change.account, value)] = b""
            cursor.putmulti((key, first_entries[key]) for key in sorted(first_entries))
        for replacement in replacements:
            self._replace(transaction, *replacement, log_index)

    def _replace(
        self,
        transaction: lmdb.Transaction,
        change: MetadataChange,
        previous: AccountMetadata,
        value: AccountMetadata,
        log_index: int,
    ) -> None:
        database, account = self._database, change.account
        transaction.put(_BY_ID + account, _encoder.encode(value), db=database)
        transaction.put(_version_key(account, previous.version), _encoder.encode(previous), db=database)
        encoded_log_index = log_index.to_bytes(_LOG_INDEX_BYTES, "big")
        if previous.name not in ("", value.name):
            key = _name_key(account, previous)
            # No search can see a name that one log record both gave and took.
            if (since_log_index := transaction.pop(key, db=database) or b"") != encoded_log_index:
                transaction.put(_BY_FORMER_NAME + key[1:] + encoded_log_index, since_log_index, db=database)
        if value.name not in ("", previous.name):
            transaction.put(_name_key(account, value), encoded_log_index, db=database)
        if REDACT in change.settings:
            self._delete_former_names(transaction, account)

    def _delete_former_names(self, transaction: lmdb.Transaction, account: bytes) -> None:
        with transaction.cursor(db=self._database) as cursor:
            for prefix in self._list_former_prefixes(transaction, account):
                while cursor.set_range(prefix) and bytes(cursor.key()).startswith(prefix):
                    cursor.delete()

    def _decode(self, value: bytes | memoryview) -> AccountMetadata:
        try:
            return _decoder.decode(value)
        except msgspec.MsgspecError as error:
            message = f"{self._folder} has account metadata that this release cannot decode ({error})"
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"{message}: if a newer release wrote this folder, upgrade this server; otherwise the data is "
                "damaged, so restore or replace this replica",
            ) from error


def list_metadata_changes(kind: RecordKind, rows: Words, payload: bytes) -> list[MetadataChange]:
    """Return the changes of account metadata in a journal block of any kind, given its rows and its payload."""
    if kind == RecordKind.CHANGE and isinstance(change := decode_change(payload), SetAccountMetadata):
        return [MetadataChange(account, value.version, list_labels(value)) for account, value in change.accounts]
    if kind != RecordKind.EVENTS or not payload:
        return []
    settings = decode_settings_payload(payload)
    took_effect = (extract_outcomes(rows[:, LAST_WORD]) <= EFFECTIVE_OUTCOME_MAX).tolist()
    accepted = {row: tagged for row, tagged in settings.by_row.items() if took_effect[row]}
    return [
        *describe_metadata_changes(rows[list(accepted)], map(decode_tagged_settings, accepted.values())),
        *(MetadataChange(id, ADOPTED_VERSION, decode_tagged_settings(labels)) for id, labels in settings.adopted),
    ]


def _name_key(account: bytes, metadata: AccountMetadata) -> bytes:
    return _BY_NAME + metadata.name.encode() + b"\0" + account


def _version_key(account: bytes, version: int) -> bytes:
    return _BY_VERSION + account + version.to_bytes(8, "big")


def _current_names(
    transaction: lmdb.Transaction, pattern: NamePattern, cursor: bytes, log_index: int
) -> Iterator[tuple[bytes, bool]]:
    """Yield (index key, flag) for the current account names after `cursor` that the search examines.

    The flag says whether the name matches and the account already had it at `log_index`.
    """
    for key, since_log_index, is_match in _scan_names(transaction, _BY_NAME, pattern, cursor):
        yield key, is_match and int.from_bytes(since_log_index, "big") <= log_index


def _former_names(
    transaction: lmdb.Transaction, pattern: NamePattern, cursor: bytes, log_index: int
) -> Iterator[tuple[bytes, bool]]:
    """Yield (index key, flag) for the former account names after `cursor` that the search examines.

    The flag says whether the name matches and the account had it at `log_index`.
    """
    after_key = _BY_FORMER_NAME + cursor[1:] + b"\xff" * _LOG_INDEX_BYTES if cursor else b""
    for key, since_index, is_match in _scan_names(transaction, _BY_FORMER_NAME, pattern, after_key):
        until_index = int.from_bytes(key[-_LOG_INDEX_BYTES:], "big")
        was_valid = int.from_bytes(since_index, "big") <= log_index < until_index
        yield _BY_NAME + key[1:-_LOG_INDEX_BYTES], is_match and was_valid


def _scan_names(
    transaction: lmdb.Transaction, index: bytes, pattern: NamePattern, after: bytes
) -> Iterator[tuple[bytes, bytes, bool]]:
    """Yield the key, the value and whether the name matches, for the entries of an index of names after a key.

    After a name that does not match, the scan skips the names that cannot match for the same reason. For example, a
    search for "wallet:*" reads one name that starts with "a" and then continues with "b".
    """
    cursor = transaction.cursor()
    has_entry = cursor.set_range(max(index, after + b"\0"))
    while has_entry and (key := bytes(cursor.key())).startswith(index):
        if key <= after:  # Skipping ahead from a damaged key would return to names that were already read.
            message = "the index of account names is out of order: restore or replace this replica"
            raise EngineStopped(ExitCode.DATA_DAMAGED, message)
        after = key
        name = key[len(index) : key.index(0)].decode()
        is_match = pattern.matches(name)
        yield key, bytes(cursor.value()), is_match
        if is_match:
            has_entry = cursor.next()
        elif (prefix := pattern.find_excluded_prefix(name)) is not None:
            has_entry = cursor.set_range(index + prefix.encode() + b"\xff")  # UTF-8 never contains this byte.
        else:
            has_entry = cursor.set_range(index + name.encode() + b"\x01")
