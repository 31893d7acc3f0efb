"""Stores the current description, metadata and block reasons of accounts, and an index of the metadata.

The row of an account creation or update holds the key of its texts (`engine.core.formats.texts`). This store is updated
while that row is applied. An account's texts therefore change atomically with its version, and a caller who reads the
metadata, changes a pair and sends it back with that version cannot overwrite a concurrent change.

==============  ==================================================================================================
key             value
==============  ==================================================================================================
`t` id          msgpack of `AccountTexts`, for an account that has had metadata, a block or a new description
`p` digest id   empty: the account's metadata now contains the pair whose `key=value` has this 16-byte digest
==============  ==================================================================================================

A text that is sealed is stored as a *stand-in*: `SEALED_PREFIX` and the hexadecimal key of the command's text. Applying
a record therefore needs no decryption. `read` replaces the stand-ins, and `decrypted_index` serves the searches.

The keys share a database with the accounts' names (`engine.storage.accounts.account_metadata`). They are written in the
transaction that appends the rows' journal blocks, and are in memory until then. Any thread may read.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import lmdb
import msgspec
import numpy as np
import xxhash

from engine.core.accounts.controls import NO_CHANGES, ControlChanges, decode_control_changes, find_control_commands
from engine.core.accounts.metadata import SEALED_PREFIX
from engine.core.bounds import ID_BYTES
from engine.core.code_sets import is_one_of
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import DEBIT, ID, KIND_BYTE, LAST_WORD, Kind, Words, extract_kinds, extract_outcomes
from engine.core.formats.texts import (
    FIRST_METADATA_KIND,
    NO_BLOCK_REASONS,
    BlockReasons,
    TextKind,
    extract_encoded_pairs,
    extract_text,
    find_text_keys,
    split_block_reasons,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import RecordPayloadStore, read_prefixed_items
from engine.storage.erasure.sealing import SEALED_KIND, fill_outline
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME
from engine.storage.journal.texts import StoredTexts

INDEX_SEEKS_PER_PAGE_MAX: Final = 1 << 16
"""Approximate limit on the index lookups for one page of a search, which bounds a search for pairs that rarely meet."""
_BY_ID: Final = b"t"
_BY_PAIR: Final = b"p"
_COMMAND_KINDS: Final = (Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT)
_FIRST_COMMAND_KIND: Final = int(min(_COMMAND_KINDS))


class AccountTexts(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The current texts of one account."""

    description: str | None = None
    """The description that the latest update set, or None if the account keeps the description of its creation."""
    pairs: tuple[bytes, ...] = ()
    """The metadata, each pair as `key=value` in UTF-8."""
    block_reasons: BlockReasons = NO_BLOCK_REASONS
    is_redacted: bool = False
    """Whether an update has removed the texts and the name of this closed account."""


NO_ACCOUNT_TEXTS: Final = AccountTexts()
_decoder: Final = msgspec.msgpack.Decoder(AccountTexts)


class AccountTextStore(RecordPayloadStore[AccountTexts]):
    """Stores and searches the current texts of one group's accounts."""

    def __init__(
        self,
        environment: lmdb.Environment,
        database: bytes,
        folder: Path,
        texts: StoredTexts,
        begin_search: Callable[[], lmdb.Transaction],
    ) -> None:
        """`begin_search` begins a read of the database that has the plain index of pairs."""
        super().__init__(environment, database, folder)
        self._texts, self._begin_search = texts, begin_search
        if self.has_any:
            with environment.begin(db=self._database) as transaction:
                self.has_any = next(read_prefixed_items(transaction, _BY_ID), None) is not None

    def add_rows(self, rows: Words) -> None:
        """Apply the account commands among newly applied journal rows, shape (n, 16), in memory."""
        if self._texts.has_any and (changed_texts := compute_account_texts(rows, self._texts, self._read_stored)):
            self._unsaved.update(changed_texts)
            self.has_any = True

    def save(self, transaction: lmdb.Transaction) -> None:
        """Write the changes up to the last `begin_save`, within the caller's LMDB transaction."""
        database = self._database
        for account, account_texts in self._saving.items():
            previous_value = transaction.replace(_BY_ID + account, msgspec.msgpack.encode(account_texts), db=database)
            previous_pairs = set(() if previous_value is None else self._decode(previous_value).pairs)
            for pair in previous_pairs.difference(account_texts.pairs):
                transaction.delete(_index_prefix(pair) + account, db=database)
            for pair in account_texts.pairs:
                if pair not in previous_pairs:
                    transaction.put(_index_prefix(pair) + account, b"", db=database)

    def read(self, accounts: Collection[bytes]) -> dict[bytes, AccountTexts]:
        """Return the texts of `accounts` by id. Accounts whose texts were never stored here are omitted."""
        stored = self._read_stored(accounts)
        sealed = {account: keys for account, texts in stored.items() if (keys := _list_sealed_keys(texts))}
        values = self._texts.read_stored_values({key for keys in sealed.values() for key in keys}) if sealed else {}
        return stored | {account: _open_texts(stored[account], values) for account in sealed}

    @property
    def saving_accounts(self) -> Collection[bytes]:
        """The accounts whose texts the current save writes."""
        return self._saving.keys()

    def list_index_keys(self, accounts: Collection[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the id of each account with each of its keys in the plain index of pairs."""
        for account, texts in self.read(accounts).items():
            yield from ((account, _index_prefix(pair) + account) for pair in texts.pairs)

    def _read_stored(self, accounts: Collection[bytes]) -> dict[bytes, AccountTexts]:
        if not self.has_any:
            return {}
        unsaved_texts, saved_items = self._look_up(accounts, _BY_ID)
        return unsaved_texts | {key[1:]: self._decode(value) for key, value in saved_items}

    def select_redacted(self, accounts: Collection[bytes]) -> set[bytes]:
        """Return the redacted accounts among `accounts`."""
        return {account for account, texts in self._read_stored(accounts).items() if texts.is_redacted}

    def find(
        self, pairs: Iterable[bytes], *, cursor: bytes, count: int, is_visible: Callable[[bytes], bool] = lambda _: True
    ) -> tuple[list[bytes], bytes]:
        """Return up to `count` accounts that have all `pairs`, sorted by id, and the next cursor.

        The search reads only saved changes. `cursor` is the value that the previous page returned, and the last page
        returns b"". Each pair's list in turn skips ahead to the highest id seen so far, so the work is proportional to
        the shortest list.

        An account whose id fails `is_visible` is skipped. It does not count toward the limit on lookups and no page
        ends at it, because a cursor contains an account's id.
        """
        accounts, prefixes = list[bytes](), [_index_prefix(pair) for pair in sorted(pairs)]
        if not self.has_any:
            return accounts, b""
        with self._begin_search() as transaction, transaction.cursor() as index:
            candidate, agreeing_count = cursor, 0
            for seek_count in range(INDEX_SEEKS_PER_PAGE_MAX):
                prefix = prefixes[seek_count % len(prefixes)]
                if (account := _seek_visible(index, prefix, candidate, is_visible)) is None:
                    return accounts, b""
                agreeing_count = agreeing_count + 1 if account == candidate else 1
                candidate = account
                if agreeing_count == len(prefixes):
                    if len(accounts) == count:
                        break
                    accounts.append(candidate)
                    candidate += b"\0"  # This sorts right after the id.
        return accounts, candidate

    def matches_exactly(self, expected_texts: Mapping[bytes, AccountTexts]) -> bool:
        """Return whether the saved texts and the index of pairs match `expected_texts` exactly."""
        if self._database is None:
            return not expected_texts
        with self._environment.begin(db=self._database) as transaction:
            saved_texts = {key[1:]: self._decode(value) for key, value in read_prefixed_items(transaction, _BY_ID)}
            index_keys = {key for key, _ in read_prefixed_items(transaction, _BY_PAIR)}
        return saved_texts == expected_texts and index_keys == {
            _index_prefix(pair) + account for account, texts in expected_texts.items() for pair in texts.pairs
        }

    def _decode(self, value: bytes | memoryview) -> AccountTexts:
        try:
            return _decoder.decode(value)
        except msgspec.MsgspecError as error:
            message = f"{self._folder} has damaged account metadata ({error}): restore or replace this replica"
            raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error


def compute_account_texts(
    rows: Words, texts: StoredTexts, read_current: Callable[[Collection[bytes]], Mapping[bytes, AccountTexts]]
) -> dict[bytes, AccountTexts]:
    """Return the new texts of the accounts whose texts these journal rows set, by account id.

    `rows` has shape (n, 16). `read_current` returns the texts that accounts had before the rows.
    """
    if not len(rows) or rows.view(np.uint8)[:, KIND_BYTE].max() < _FIRST_COMMAND_KIND:
        return {}
    last_words = rows[:, LAST_WORD]
    took_effect = extract_outcomes(last_words) <= LAST_EFFECTIVE_OUTCOME
    commands = rows[is_one_of(extract_kinds(last_words), _COMMAND_KINDS) & took_effect]
    is_update = (extract_kinds(commands[:, LAST_WORD]) == Kind.UPDATE_ACCOUNT).tolist()
    stored_values = texts.read_row_values(commands)
    for index, key in find_text_keys(commands).items():
        if index in stored_values and stored_values[index][0] == SEALED_KIND:
            stored_values[index] = fill_outline(stored_values[index], SEALED_PREFIX + key.hex())
    values = {
        index: value
        for index, value in stored_values.items()
        if value[0] == TextKind.BLOCK_REASONS
        or (value[0] > FIRST_METADATA_KIND if is_update[index] else value[0] == FIRST_METADATA_KIND)
    }
    control_indexes = find_control_commands(commands)
    control_changes = {
        index: changes
        for index, command in zip(control_indexes.tolist(), unpack(commands[control_indexes].tobytes()), strict=True)
        if (changes := decode_control_changes(command)).blocks != NO_CHANGES.blocks
    }
    accounts = {
        index: (commands[index, DEBIT : DEBIT + 2] if is_update[index] else commands[index, ID : ID + 2]).tobytes()
        for index in sorted(values.keys() | control_changes.keys())
    }
    current_texts, new_texts = read_current(set(accounts.values())), dict[bytes, AccountTexts]()
    for index, account in accounts.items():
        before = new_texts.get(account) or current_texts.get(account, NO_ACCOUNT_TEXTS)
        new_texts[account] = _apply_command(before, values.get(index), control_changes.get(index, NO_CHANGES))
    return new_texts


def _apply_command(before: AccountTexts, value: bytes | None, changes: ControlChanges) -> AccountTexts:
    """Return an account's texts after a command. `value` is the command's encoded text, if it has one."""
    description, pairs, new_reasons = before.description, before.pairs, NO_BLOCK_REASONS
    if value is not None:
        value, new_reasons = split_block_reasons(value)
        if value[0] in (TextKind.NEW_DESCRIPTION, TextKind.NEW_DESCRIPTION_AND_METADATA):
            description = extract_text(value)
        if value[0] not in (TextKind.NEW_DESCRIPTION, TextKind.BLOCK_REASONS):
            pairs = tuple(extract_encoded_pairs(value))
    debit_reason, credit_reason = (
        before.block_reasons[side] if is_blocked is None else new_reasons[side]
        for side, is_blocked in enumerate(changes.blocks)
    )
    return AccountTexts(description, pairs, (debit_reason, credit_reason), before.is_redacted or changes.redacts)


def _list_sealed_keys(texts: AccountTexts) -> list[bytes]:
    """Return the key of the sealed text behind each stand-in."""
    fields = texts.description or "", *(pair.decode() for pair in texts.pairs[:1]), *texts.block_reasons
    return [key for field in fields if (key := _parse_stand_in(field))]


def _parse_stand_in(text: str) -> bytes:
    return bytes.fromhex(text[1:]) if text.startswith(SEALED_PREFIX) else b""


def _open_texts(texts: AccountTexts, values: Mapping[bytes, bytes]) -> AccountTexts:
    """Return an account's texts without stand-ins, given the opened texts by their keys."""
    description, pairs, reasons = texts.description, texts.pairs, list(texts.block_reasons)
    if key := _parse_stand_in(description or ""):
        description = extract_text(values[key])
    if pairs and (key := _parse_stand_in(pairs[0].decode())):
        pairs = tuple(extract_encoded_pairs(split_block_reasons(values[key])[0]))
    for side, key in enumerate(map(_parse_stand_in, texts.block_reasons)):
        reasons[side] = split_block_reasons(values[key])[1][side] if key else reasons[side]
    return AccountTexts(description, pairs, (reasons[0], reasons[1]), texts.is_redacted)


def _seek_visible(index: lmdb.Cursor, prefix: bytes, start: bytes, is_visible: Callable[[bytes], bool]) -> bytes | None:
    """Return the first visible account id from `start` on in one pair's list, or None if there is none."""
    has_entry = index.set_range(prefix + start)
    while has_entry and (key := bytes(index.key())).startswith(prefix):
        if is_visible(key[-ID_BYTES:]):
            return key[-ID_BYTES:]
        has_entry = index.next()
    return None


def _index_prefix(pair: bytes) -> bytes:
    return _BY_PAIR + xxhash.xxh3_128_digest(pair)
