"""Reads each imported batch of a journal ahead, so that a rebuilt store writes its texts together with their users.

A batch of `import history` has all of its texts before its rows (`engine.storage.erasure.text_use_spool`). Its blocks
therefore wait in a temporary file until its last row is known. A batch repeats every text that its rows use.
"""

from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple

import numpy as np

from engine.core.formats.log_record import RecordKind, read_callers
from engine.storage.erasure.text_use_spool import TextUseSpool
from engine.storage.journal.block_span import BlockSpan, scan_blocks
from engine.storage.journal.imported_blocks import CALLER_NAME, TERM
from engine.storage.journal.span_sections import split_before


class JournalPart(NamedTuple):
    """Consecutive verified blocks. Only an imported batch has the uses of its texts, and a known size."""

    spans: Iterator[BlockSpan]
    imported_uses: TextUseSpool | None = None
    size_bytes: int = 0


def split_at_imported_batches(spans: Iterator[BlockSpan], scratch: Path) -> Iterator[JournalPart]:
    """Yield verified blocks in parts, each of which is valid until the next is requested.

    The temporary files are in the folder `scratch`. Raises `OSError`.
    """
    for batch_number, numbered_spans in groupby(_number_batches(spans), itemgetter(0)):
        part_spans = map(itemgetter(1), numbered_spans)
        if not batch_number:
            yield JournalPart(part_spans)
            continue
        with TemporaryFile(dir=scratch) as blocks_file, TemporaryFile(dir=scratch) as uses_file:
            uses, sizes = TextUseSpool(uses_file), list[int]()
            for span in part_spans:
                uses.add(span.rows)
                sizes.append(blocks_file.write(span.data))
            blocks_file.seek(0)
            yield JournalPart((scan_blocks(blocks_file.read(size)) for size in sizes), uses, sum(sizes))


def _number_batches(spans: Iterator[BlockSpan]) -> Iterator[tuple[int, BlockSpan]]:
    """Yield all blocks with the number of their imported batch, or with 0 before its texts and after the import."""
    number, is_imported, follows_texts = 0, None, False
    for span in spans:
        if is_imported is None:
            is_imported = _starts_import(span)
        # The first leader of an imported cluster has a later term. A group that resharding adds counts its terms again.
        count = int(np.logical_and.accumulate(span.terms == TERM).sum()) if is_imported else 0
        if imported := span.slice(0, count):
            is_text = imported.kinds == int(RecordKind.TEXTS)
            for part in split_before(imported, (np.flatnonzero(np.diff(is_text)) + 1).tolist()):
                has_texts = part.kinds.item(0) == RecordKind.TEXTS
                number, follows_texts = number + (has_texts and not follows_texts), has_texts
                yield number, part
        if count < len(span):
            is_imported = False
            yield 0, span.slice(count, len(span))


def _starts_import(span: BlockSpan) -> bool:
    """Return whether the first block is the one with which an import starts a journal."""
    if span.kinds.item(0) != RecordKind.SETTINGS or span.log_indexes.item(0) != 1:
        return False
    return [caller.identity for caller in read_callers(span.block(0).preamble)] == [CALLER_NAME]
