"""Stores, in a view run of small log records, the amounts of the entries that have no running sums.

Past totals need those amounts for every account. Reading them from the journal would decompress nearly all of the run's
packs. The section is optional, and holds u32 words: a checksum, one bit per journal row that says whether its amount
follows, and the amounts. Each amount has as many words as the largest needs.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
from xxhash import xxh32_intdigest

from engine.core.formats.records import Words
from engine.storage.read_ahead import read_ahead
from engine.storage.views.index.entry_loops import U32Array
from engine.storage.views.index.run import SUMMED_ENTRIES_MIN, RunSection, RunSections
from engine.storage.views.index.tail import Movements

ROWS_PER_STEP: Final = 1 << 14
_WORD_BITS: Final = 32


def pack_short_amounts(movements: Movements, sections: RunSections, row_count: int) -> U32Array:
    """Return the `SHORT_AMOUNTS` section of a run of `row_count` journal rows, given its other sections."""
    lengths = np.diff(sections[RunSection.STARTS])
    is_stored = np.zeros(row_count + -row_count % _WORD_BITS, np.bool_)
    is_stored[sections[RunSection.ENTRIES][(lengths < SUMMED_ENTRIES_MIN).repeat(lengths)] >> 1] = True
    amounts = movements.amounts.compress(is_stored[movements.offsets], 0).view(np.uint32)
    width = max((word + 1 for word in range(amounts.shape[1]) if amounts[:, word].any()), default=1)
    body = np.concatenate((np.packbits(is_stored).view(np.uint32), amounts[:, :width].reshape(-1)))
    return np.insert(body, 0, xxh32_intdigest(body.data, row_count))


def read_short_amounts(sections: RunSections, amounts: Words, pause: Callable[[], None]) -> bool:
    """Write the stored amounts to their rows of `amounts`, which has one row per journal row of the run.

    Returns False if the section is absent or damaged. The caller must then read the journal.
    """
    words, bits_end = sections[RunSection.SHORT_AMOUNTS], 1 - (-len(amounts) // _WORD_BITS)
    if not len(words):
        return False
    read_ahead(words.ctypes.data, words.nbytes)
    if words[0] != xxh32_intdigest(words[1:].data, len(amounts)):
        return False
    offsets = np.unpackbits(words[1:bits_end].view(np.uint8)).view(np.bool_).nonzero()[0]
    for first in range(0, len(offsets), ROWS_PER_STEP):
        pause()
        step = slice(first, first + ROWS_PER_STEP)
        stored = words[bits_end:].reshape(len(offsets), -1)[step]
        for word, column in enumerate(amounts.view(np.uint32).T):
            column[offsets[step]] = stored[:, word] if word < stored.shape[1] else 0
    return True
