"""Encrypts the texts of an imported batch as a leader would, so that imported customers can be erased.

The batch's folder holds a key tree of its own. The result is therefore the same for every replica, and after an
interruption. A description or metadata that many accounts share stays plain, because each would need a copy.
"""

from collections import defaultdict
from typing import Final

import msgspec
import numpy as np

from engine.core.formats.records import REFERENCE, Kind, Words, as_records, as_words
from engine.core.formats.texts import decode_texts, encode_texts, find_text_keys
from engine.messages.texts import compute_text_key
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import KeyTree
from engine.storage.erasure.sealing import has_erasable_texts, seal_name, seal_text
from engine.storage.erasure.transfer_sealing import TextSealer
from operations.history_import.spool import BatchFiles, read_sections

LEAVES_PER_GROUP: Final = 1 << 48
ACCOUNTS_PER_TEXT_MAX: Final = 4


def generate_batch_keys(batch: BatchFiles) -> None:
    """Give a new batch its key tree. Raises `OSError`."""
    KeyFile(batch.folder).merge(KeyRing([KeyTree.generate()]))


class BatchSealer:
    """Seals what one batch writes to one store. A batch without keys stays plain."""

    def __init__(self, batch: BatchFiles, group: int, hash_seed: int) -> None:
        self._hash_seed = hash_seed
        self.ring = KeyFile(batch.folder).ring
        self.plain_names = batch.read_names()
        self.sealed_names = dict[bytes, str]()
        """`sealed_names` and `plain_names` hold the name that each account command sets, by the id of that command."""
        self._account_texts = defaultdict[bytes, dict[bytes, bytes]](dict)
        """The sealed texts of accounts, by the plain text's key and by the account's id."""
        self._plain_keys, self._transfer_keys, self._sealer = set[bytes](), set[bytes](), None
        for tree in self.ring.trees.values():
            self._sealer = TextSealer(tree, group * LEAVES_PER_GROUP)
            self._seal_accounts(batch, tree)

    def seal_texts(self, payload: bytes) -> bytes:
        """Return the payload of a block of texts with its descriptions and metadata sealed."""
        if self._sealer is None:
            return payload
        texts, transfer_indexes = list[tuple[bytes, bytes]](), list[int]()
        for key, value in decode_texts(payload):
            if copies := self._account_texts.get(key):
                texts += ((compute_text_key(copy), copy) for copy in copies.values())
            if key in self._plain_keys:
                texts.append((key, value))
            elif not copies or key in self._transfer_keys:
                transfer_indexes.append(len(texts))
                texts.append((key, value))
        sealed_texts = self._sealer.seal([texts[index] for index in transfer_indexes], self._hash_seed)
        for index, text in zip(transfer_indexes, sealed_texts, strict=True):
            texts[index] = text
        return encode_texts(texts)

    def replace_keys(self, rows: Words) -> Words:
        """Return rows, shape (n, 16), in which account commands refer to their sealed texts."""
        indexes, rows = np.flatnonzero(as_records(rows)["kind"] >= Kind.CREATE_ACCOUNT), rows.copy()
        accounts = _list_accounts(rows[indexes])
        for number, key in find_text_keys(rows[indexes]).items():
            if (value := self._account_texts.get(key, {}).get(accounts[number])) is not None:
                rows[indexes[number], REFERENCE : REFERENCE + 2] = np.frombuffer(compute_text_key(value), np.uint64)
        return rows

    def _seal_accounts(self, batch: BatchFiles, tree: KeyTree) -> None:
        for data, section in zip(read_sections(batch.rows), read_sections(batch.row_texts), strict=True):
            records = as_records(as_words(data))
            if not len(indexes := np.flatnonzero(records["kind"] >= Kind.CREATE_ACCOUNT)):
                continue
            commands, row_texts = records[indexes], msgspec.msgpack.decode(section)
            accounts = _list_accounts(as_words(data)[indexes])
            keys, columns = tree.derive_keys(set(accounts)), (commands["id"].tolist(), commands["reference"].tolist())
            for index, account, id, key in zip(indexes.tolist(), accounts, *columns, strict=True):
                if self.plain_names.get(id):
                    self.sealed_names[id] = seal_name(self.plain_names.pop(id), (tree.id, keys[account]))
                if (value := row_texts[index]) and has_erasable_texts(value) and key not in self._plain_keys:
                    self._account_texts[key][account] = seal_text(value, account, (tree.id, keys[account]))
                    if len(self._account_texts[key]) > ACCOUNTS_PER_TEXT_MAX:
                        self._plain_keys.add(key)
                        del self._account_texts[key]
        for rows in map(as_words, read_sections(batch.rows)) if self._account_texts else ():
            transfers = rows[as_records(rows)["kind"] < Kind.CREATE_ACCOUNT]
            self._transfer_keys |= self._account_texts.keys() & find_text_keys(transfers).values()


def _list_accounts(commands: Words) -> list[bytes]:
    fields = as_records(commands)
    accounts: list[bytes] = np.where(fields["kind"] == Kind.UPDATE_ACCOUNT, fields["debit"], fields["id"]).tolist()
    return accounts
