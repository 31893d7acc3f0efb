"""What stands beside accounts (`engine.core.beside`), in a database of its own: by account, and by name to be found.

============  =========================================================================================================
key           value
============  =========================================================================================================
`i` id        msgpack of `Beside`
`n` name 0 id nothing
============  =========================================================================================================

The journal has every change in the block of the log record that brought it. Whoever appends such a block makes the
change here in the same transaction. What is applied and not saved yet is in memory. Any thread may read.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

import lmdb
import msgspec

from engine.core.beside import Beside, SetBeside, newer
from engine.core.log_record import RecordKind, kind_of
from engine.core.settings_change import decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.environment import Brought
from engine.storage.journal.block import HEADER_BYTES, Block, peek_header
from engine.storage.journal.rows import PackedBlock

DATABASE: Final = b"beside"
ID_BYTES: Final = 16
_BY_ID: Final = b"i"
_BY_NAME: Final = b"n"
_decoder: Final = msgspec.msgpack.Decoder(Beside)

Values = dict[bytes, Beside]
"""By account."""


class StoredBeside(Brought[Beside]):
    """What stands beside the accounts of one group."""

    def __init__(self, environment: lmdb.Environment, folder: Path) -> None:
        super().__init__(environment, DATABASE, folder)

    def take(self, change: object) -> None:
        """Know a change that is being applied, if it is one of this."""
        if isinstance(change, SetBeside):
            before = self.of([account for account, _ in change.accounts])
            for account, value in change.accounts:
                if newer(before.get(account), value):
                    before[account] = self._unsaved[account] = value
            self.has_any = True

    def save(self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock]) -> None:
        """Make the changes of blocks that are being appended, in the caller's transaction."""
        for block in blocks:
            if kind_of(memoryview(block.data)[HEADER_BYTES:]) == RecordKind.CHANGE:
                change = decode_change(bytes(memoryview(block.data)[peek_header(block.data).extra_at :]))
                if isinstance(change, SetBeside):
                    self.has_any = True
                    self._put(transaction, change)

    def of(self, accounts: Iterable[bytes]) -> Values:
        """Return what stands beside accounts, by these; those that have nothing are left out."""
        if not self.has_any:
            return Values()
        found, saved = self._look_up(list(accounts), _BY_ID)
        return found | {key[1:]: self._decoded(value) for key, value in saved}

    def find(self, name: str, *, begins: bool, behind: bytes, count: int) -> tuple[list[bytes], bytes]:
        """Return the accounts of a name, or of those that begin so, by name, at most `count`; and behind what to go on,
        nothing at the end. behind: what the call before returned."""
        wanted = _BY_NAME + name.encode() + (b"" if begins else b"\0")
        unsaved = {_name_key(account, one) for account, one in self._recent() if one.name}
        saved = list(islice(self._names(wanted, behind), count + 1))
        keys = sorted({*saved, *(key for key in unsaved if key.startswith(wanted) and key > behind)})
        if len(saved) > count:
            keys = [key for key in keys if key <= saved[-1]]
        page = keys[:count]
        now = self.of([key[-ID_BYTES:] for key in page])
        accounts = [key[-ID_BYTES:] for key in page]
        accounts = [one for one, key in zip(accounts, page, strict=True) if _name_key(one, now[one]) == key]
        return accounts, page[-1] if len(keys) > count else b""

    def is_just(self, expected: Mapping[bytes, Beside]) -> bool:
        """Tell whether what is saved is just this."""
        names = sorted(_name_key(account, one) for account, one in expected.items() if one.name)
        return dict(self._saved()) == expected and list(self._names(_BY_NAME, b"")) == names

    def _recent(self) -> list[tuple[bytes, Beside]]:
        unsaved = list(self._unsaved.items())  # first, as in `of`: it may begin to leave right now
        return [*unsaved, *self._leaving.items()]

    def _put(self, transaction: lmdb.Transaction, change: SetBeside) -> None:
        database = self._database
        for account, value in change.accounts:
            found = transaction.get(_BY_ID + account, db=database)
            before = None if found is None else self._decoded(found)
            if not newer(before, value):
                continue
            if before is not None and before.name:
                transaction.delete(_name_key(account, before), db=database)
            if value.name:
                transaction.put(_name_key(account, value), b"", db=database)
            transaction.put(_BY_ID + account, msgspec.msgpack.encode(value), db=database)

    def _saved(self) -> Iterator[tuple[bytes, Beside]]:
        for key, value in self._items(_BY_ID, b""):
            yield key[1:], self._decoded(value)

    def _names(self, wanted: bytes, behind: bytes) -> Iterator[bytes]:
        return (key for key, _ in self._items(wanted, behind))

    def _items(self, wanted: bytes, behind: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield what has keys that begin so, and are greater than `behind`, ascending."""
        if self._database is None:
            return
        with self._environment.begin(db=self._database) as transaction, transaction.cursor() as cursor:
            cursor.set_range(max(wanted, behind + b"\0" if behind else b""))
            for key, value in cursor:
                if not key.startswith(wanted):
                    return
                yield key, value

    def _decoded(self, value: bytes | memoryview) -> Beside:
        try:
            return _decoder.decode(value)
        except msgspec.MsgspecError as error:
            words = f"{self._folder} has something beside an account that this engine does not know ({error})"
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{words}: upgrade it") from error


def note_change(values: Values, block: Block) -> None:
    """Let what a block changed be in `values`."""
    change = decode_change(block.extra) if kind_of(block.preamble) == RecordKind.CHANGE else None
    if isinstance(change, SetBeside):
        for account, value in change.accounts:
            if newer(values.get(account), value):
                values[account] = value


def _name_key(account: bytes, beside: Beside) -> bytes:
    return _BY_NAME + beside.name.encode() + b"\0" + account
