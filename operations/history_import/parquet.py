"""Reads the columns of a Parquet file as text, without changing any value."""

from collections.abc import Collection, Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, Final

import numpy as np

from operations.common.extras import import_extra
from operations.files.csv_tables import HEADER_ROWS_MAX
from operations.files.errors import MatchingError
from operations.files.input_files import CHUNK_BYTES
from operations.files.table_reader import CHUNK_ROWS

_SPARK_KEY_PREFIX: Final = b"org.apache.spark."
_READ_OPTIONS: Final = {
    "page_checksum_verification": True,  # By default, a damaged page is read as other values.
    "coerce_int96_timestamp_unit": "us",  # In nanoseconds, the years before 1677 and after 2262 wrap around.
    "buffer_size": CHUNK_BYTES,  # By default, and with `pre_buffer`, a whole row group is held in memory.
    "pre_buffer": False,
}


def is_parquet(path: Path) -> bool:
    """Return whether a file starts as a Parquet file does."""
    with path.open("rb") as file:
        return file.read(4) == b"PAR1"


class ParquetReader:
    """A Parquet file. Its methods raise `MatchingError` if it is damaged or holds an inexact number."""

    def __init__(self, path: Path) -> None:
        self._arrow, self._parquet = import_extra("pyarrow", "parquet"), import_extra("pyarrow.parquet", "parquet")
        try:
            with self._parquet.ParquetFile(path, **_READ_OPTIONS) as file:
                schema, metadata = file.schema_arrow, file.metadata
        except (self._arrow.ArrowException, OSError) as error:
            raise MatchingError(f"the file cannot be read as Parquet ({error}): export it again") from error
        self._path, self.names, types = path, list(schema.names), self._arrow.types
        if repeated := [name for name in self.names if self.names.count(name) > 1]:
            raise MatchingError(f"the file has several columns {repeated[0]!r}: rename all but one")
        value_types = {field.name: getattr(field.type, "value_type", field.type) for field in schema}
        self.exact_bounds: dict[str, int] = {
            name: 1 << int(np.finfo(f"float{kind.bit_width}").nmant)
            for name, kind in value_types.items()
            if types.is_floating(kind)
        }
        """For each floating-point column, the number of units below which all amounts have different values."""
        self.number_names = {name for name, kind in value_types.items() if types.is_decimal(kind)} | {
            *self.exact_bounds
        }
        """The columns whose text has a decimal point in every locale."""
        int96_names = {column.path for column in metadata.schema if column.physical_type == "INT96"}
        is_from_spark = any(key.startswith(_SPARK_KEY_PREFIX) for key in metadata.metadata or ())
        self._utc_names = int96_names if is_from_spark else set[str]()
        self.zoneless_names = int96_names - self._utc_names
        """The columns whose times may be in UTC or local, because the writers of the type INT96 disagree."""

    def read_samples(self) -> dict[str, list[str]]:
        """Return the first cells of each column, by name."""
        _, columns = next(self.read_chunks(self.names, self.names), (None, [[]] * len(self.names)))
        return {name: cells[:HEADER_ROWS_MAX] for name, cells in zip(self.names, columns, strict=True)}

    def read_records(self) -> Iterator[list[dict[str, Any]]]:
        """Yield consecutive rows with their typed values."""
        try:
            with self._parquet.ParquetFile(self._path, **_READ_OPTIONS) as file:
                yield from (batch.to_pylist() for batch in file.iter_batches(CHUNK_ROWS, use_threads=False))
        except (self._arrow.ArrowException, OSError) as error:
            raise MatchingError(f"the file is damaged ({error}): export it again") from error

    def read_chunks(
        self, names: Sequence[str], ignored_names: Collection[str] = ()
    ) -> Iterator[tuple[range, list[list[str]]]]:
        """Yield the numbers of some consecutive rows, and their cells in these columns.

        The columns in `ignored_names` may have any type and inexact numbers, because they are not imported.
        """
        first_row = 1
        try:
            with self._parquet.ParquetFile(self._path, **_READ_OPTIONS) as file:
                for batch in file.iter_batches(CHUNK_ROWS, columns=names, use_threads=False):
                    batch.validate(full=True)  # The reader does not check that texts are UTF-8.
                    numbers = range(first_row, first_row + len(batch))
                    columns = [
                        self._format_ignored(batch.column(name))
                        if name in ignored_names
                        else self._format_column(name, batch.column(name), first_row)
                        for name in names
                    ]
                    yield numbers, columns
                    first_row += len(batch)
                if first_row - 1 != file.metadata.num_rows:
                    raise MatchingError(
                        f"the file has {first_row - 1} rows, but its footer says {file.metadata.num_rows}: "
                        "export it again"
                    )
        except (self._arrow.ArrowException, OSError) as error:
            raise MatchingError(
                f"the rows from {first_row} on are damaged or have an unknown type ({error}): export them again as "
                "text, numbers, times or UUIDs"
            ) from error

    def _format_ignored(self, column: Any) -> list[str]:
        try:
            return list(map(str.strip, column.cast("string").fill_null("").to_pylist()))
        except self._arrow.ArrowException:
            return [str(cell or "") for cell in column.to_pylist()]

    def _format_column(self, name: str, column: Any, first_row: int) -> list[str]:
        column = getattr(column, "storage", column)
        if column.type == self._arrow.binary(16):
            return [cell.hex() if cell else "" for cell in column.to_pylist()]
        cells: list[str] = column.cast("string").fill_null("").to_numpy(zero_copy_only=False).tolist()
        if name in self.exact_bounds:
            # Data frames store a missing number as NaN.
            cells = ["" if cell == "nan" else cell for cell in cells]
            is_inexact = np.abs(column.to_numpy(zero_copy_only=False)) >= 2 * self.exact_bounds[name]
            if is_inexact.any():
                index = int(is_inexact.argmax())
                raise MatchingError(
                    f"row {first_row + index}: {cells[index]} under {name!r} is a floating-point number that has lost "
                    "its last digits: export that column from its source as text, integers or decimals"
                )
        if name in self.number_names:
            return [f"{Decimal(cell):f}" if "e" in cell.lower() else cell for cell in cells]
        if name in self._utc_names and getattr(column.type, "tz", None) is None:
            return [cell and f"{cell}Z" for cell in cells]
        return list(map(str.strip, cells))
