"""Working files that let an import sort more texts and ids than fit in memory."""

from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from engine.exit_codes import ExitCode, require
from engine.host.paths import exists
from engine.storage.files import sync_descriptor

PARTITIONS: Final = 256
BUFFERED_ITEMS_MAX: Final = 1 << 18
_SIZE_BYTES: Final = 4
_DIGEST_BYTES: Final = 32


class Partitions:
    """Divides byte strings into temporary files by their first byte."""

    def __init__(self, prefix: Path, buffered_items_max: int = BUFFERED_ITEMS_MAX) -> None:
        self._prefix, self._items_max = prefix, max(1, buffered_items_max // PARTITIONS)
        self._buffers = [list[bytes]() for _ in range(PARTITIONS)]

    def add(self, items: Iterable[bytes]) -> None:
        """Store some strings."""
        buffers = self._buffers
        for item in items:
            buffers[item[0]].append(item)
        for number, buffer in enumerate(buffers):
            if len(buffer) >= self._items_max:
                with self._prefix.with_suffix(f".{number}").open("ab") as file:
                    packed = msgspec.msgpack.encode(buffer)
                    file.writelines((len(packed).to_bytes(_SIZE_BYTES), packed))
                buffer.clear()

    def drain(self) -> Iterator[list[bytes]]:
        """Yield the strings of every partition, by ascending first byte, and delete the files."""
        for number, buffer in enumerate(self._buffers):
            items = list[bytes]()
            if exists(path := self._prefix.with_suffix(f".{number}")):
                with path.open("rb") as file:
                    while size := int.from_bytes(file.read(_SIZE_BYTES)):
                        items += msgspec.msgpack.decode(file.read(size))
                path.unlink()
            yield items + buffer
            buffer.clear()


def write_sections(path: Path, sections: Iterable[bytes]) -> int:
    """Write byte strings with their checksums to a synced file, and return their number."""
    count = 0
    with path.open("wb") as file:
        for section in sections:
            file.writelines((len(section).to_bytes(_SIZE_BYTES), blake3(section).digest(), section))
            count += 1
        file.write(bytes(_SIZE_BYTES + _DIGEST_BYTES))
        file.flush()
        sync_descriptor(file.fileno(), path)
    return count


def read_sections(path: Path) -> Generator[bytes]:
    """Yield the strings that `write_sections` wrote. Raises `EngineStopped` if the file is damaged or truncated."""
    with path.open("rb") as file:
        while (header := file.read(_SIZE_BYTES + _DIGEST_BYTES)) != bytes(_SIZE_BYTES + _DIGEST_BYTES):
            section = file.read(int.from_bytes(header[:_SIZE_BYTES]))
            is_intact = blake3(section).digest() == header[_SIZE_BYTES:]
            require(is_intact, ExitCode.DATA_DAMAGED, f"{path} is damaged: import all files again into a new folder")
            yield section


class BatchFiles:
    """The paths of the checked input of one run, which is called a batch. All are files of sections."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.rows = folder / "rows"
        """The new 128-byte rows in booking order, with their final timestamps."""
        self.original_times = folder / "original-times"
        """The words of each row that hold its time and its timeout, as the files gave them."""
        self.row_texts = folder / "row-texts"
        """The text that each of those rows refers to, as lists in msgpack."""
        self.ids = folder / "ids"
        """The id and a hash of each new row, in one section per partition."""
        self.owners = folder / "owners"
        self.names = folder / "names"
        """The name that each creation or update of an account sets, by the id of that row."""
        self.account_histories = folder / "account-histories"
        """The accounts of all runs so far that have a state or have changed. The file may be missing."""
        self.statement_rows = folder / "statement-rows"
        """The rows of all runs so far that a later row could mirror. The file may be missing."""
        self.report = folder / "report"
        self.padded_numbers = folder / "padded-numbers"
        """The account numbers that have leading zeros, by id."""

    def read_names(self) -> dict[bytes, str]:
        """Return the names of the batch's accounts by id."""
        return msgspec.msgpack.decode(b"".join(read_sections(self.names)), type=dict[bytes, str])

    def read_owners(self) -> dict[bytes, str]:
        """Return the owners of the batch's accounts by id. A batch without that file has none."""
        if not exists(self.owners):
            return {}
        return msgspec.msgpack.decode(b"".join(read_sections(self.owners)), type=dict[bytes, str])

    def locate_texts(self, group: int) -> Path:
        """Return the file with the payloads of a group's blocks of texts."""
        return self.folder / f"texts-{group}"
