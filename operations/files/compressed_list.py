"""A list that keeps the rows of a large file in little memory."""

import pickle
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

LINES_PER_CHUNK: Final = 1000


class CompressedList[T: tuple[Any, ...]](Sequence[T]):
    """An append-only list of named tuples of one type, compressed in chunks to about a tenth of the memory."""

    def __init__(self, items: Iterable[T] = ()) -> None:
        self._chunks: list[bytes] = []
        self._tail: list[T] = []
        self._tuple_type: type[T]
        self._cached_chunk: tuple[int, list[T]] = (-1, [])
        """The index and contents of the most recently decompressed chunk."""
        self.extend(items)

    def extend(self, items: Iterable[T]) -> None:
        """Append items to the list, and compress each chunk after it fills up."""
        for item in items:
            if len(self._tail) == LINES_PER_CHUNK:
                self._chunks.append(zlib.compress(pickle.dumps(list(map(tuple, self._tail))), 1))
                self._tuple_type, self._tail = type(item), []
            self._tail.append(item)

    def pop(self) -> T:
        """Remove and return the last item of the list."""
        self._tail = self._tail or self._decompress(self._chunks.pop())
        return self._tail.pop()

    def _decompress(self, chunk: bytes) -> list[T]:
        return [tuple.__new__(self._tuple_type, fields) for fields in pickle.loads(zlib.decompress(chunk))]

    def __iter__(self) -> Iterator[T]:
        """Yield the list's items in order, decompressing one chunk at a time."""
        for chunk in self._chunks:
            yield from self._decompress(chunk)
        yield from self._tail

    def __len__(self) -> int:
        """Return the number of items in the list."""
        return len(self._chunks) * LINES_PER_CHUNK + len(self._tail)

    def __getitem__(self, index: int) -> T:  # type: ignore[override]
        """Return the list item at an index. Consecutive lookups within one compressed chunk are fast."""
        chunk_index, offset = divmod(range(len(self))[index], LINES_PER_CHUNK)
        if chunk_index == len(self._chunks):
            return self._tail[offset]
        if self._cached_chunk[0] != chunk_index:
            self._cached_chunk = chunk_index, self._decompress(self._chunks[chunk_index])
        return self._cached_chunk[1][offset]

    def __eq__(self, other: object) -> bool:
        """Return whether the other list holds equal items in the same order."""
        return isinstance(other, CompressedList | list) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]
