"""Latency histograms in the HdrHistogram format, which add up without loss across processes and machines.

The format is implemented here, because the `hdrhistogram` package needs a C compiler on Arm.
"""

import base64
import bisect
import itertools
import struct
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

LATENCY_US_MAX: Final = 200_000_000_000
"""Highest recorded latency. It is longer than the longest run, so that no latency is cut off."""
DIGITS: Final = 3
"""Significant decimal digits of a recorded latency."""
_DIGITS_MAX: Final = 5
_DECODED_BYTES_MAX: Final = 1 << 25
_ENVELOPE: Final = struct.Struct(">II")
"""The cookie of the compressed encoding, and the length of the compressed header and counts."""
_HEADER: Final = struct.Struct(">IIIIQQd")
"""The cookie, the length of the counts, the index offset, the digits, the lowest and highest value, and a ratio."""
_ENVELOPE_COOKIE: Final = 0x1C849314
_HEADER_COOKIE: Final = 0x1C849313


class Histogram:
    """Counts latencies in microseconds, in ranges that are narrow enough to keep `digits` significant digits.

    The smallest values each have their own range. After them, each doubling of the value has equally many ranges.
    """

    def __init__(self, digits: int = DIGITS) -> None:
        self._digits = digits
        self._range_bits: int = (2 * 10**digits - 1).bit_length() - 1
        """The binary logarithm of the number of ranges per doubling."""
        self._counts_by_range = Counter[int]()

    def record_value(self, latency_us: int, count: int = 1) -> None:
        """Add `count` calls with this latency."""
        shift = max(latency_us.bit_length() - self._range_bits - 1, 0)
        self._counts_by_range[(shift << self._range_bits) + (latency_us >> shift)] += count

    def get_total_count(self) -> int:
        """Return the number of recorded calls."""
        return self._counts_by_range.total()

    def get_value_at_percentile(self, percent: float) -> int:
        """Return the highest latency of the range that holds this percentile, or 0 if the histogram is empty."""
        ranges = sorted(self._counts_by_range)
        totals = list(itertools.accumulate(self._counts_by_range[index] for index in ranges))
        if not totals:
            return 0
        rank = max(int(min(percent, 100) * totals[-1] / 100 + 0.5), 1)
        return self._find_highest_value(ranges[bisect.bisect_left(totals, rank)])

    def encode(self) -> bytes:
        """Return the standard compressed encoding in Base64, which every HdrHistogram implementation reads."""
        counts, next_index = bytearray(), 0
        for index, count in sorted(self._counts_by_range.items()):
            if index > next_index:
                counts += _encode_number(next_index - index)  # A negative number skips that many empty ranges.
            counts += _encode_number(count)
            next_index = index + 1
        header = _HEADER.pack(_HEADER_COOKIE, len(counts), 0, self._digits, 1, LATENCY_US_MAX, 1.0)
        compressed = zlib.compress(header + counts)
        return base64.b64encode(_ENVELOPE.pack(_ENVELOPE_COOKIE, len(compressed)) + compressed)

    def decode_and_add(self, encoding: str | bytes) -> None:
        """Add the calls of an encoded histogram. Raises ValueError if the encoding is damaged."""
        digits, counts = _unpack(encoding)
        source, index = Histogram(digits), 0
        for number in _decode_numbers(counts):
            if index >> source._range_bits > LATENCY_US_MAX.bit_length():
                raise _build_damage_error(": it has a latency above the highest possible one")
            if number > 0:
                self.record_value(source._find_highest_value(index), number)
            index += -number if number < 0 else 1

    def _find_highest_value(self, index: int) -> int:
        shift = max((index >> self._range_bits) - 1, 0)
        return ((index - (shift << self._range_bits) + 1) << shift) - 1


def _unpack(encoding: str | bytes) -> tuple[int, bytes]:
    """Return the significant digits and the encoded counts of an encoded histogram. Raises ValueError."""
    try:
        envelope, decompressor = base64.b64decode(encoding), zlib.decompressobj()
        content = decompressor.decompress(envelope[_ENVELOPE.size :], _DECODED_BYTES_MAX)
        cookie, _, _, digits, lowest_value, _, _ = _HEADER.unpack_from(content)
    except (ValueError, zlib.error, struct.error) as error:
        raise _build_damage_error(f" ({error})") from error
    if not decompressor.eof or cookie != _HEADER_COOKIE or lowest_value != 1 or not 1 <= digits <= _DIGITS_MAX:
        raise _build_damage_error(": it is incomplete or has an unknown header")
    return digits, content[_HEADER.size :]


def _encode_number(number: int) -> bytes:
    """Encode a signed number as a ZigZag varint."""
    unsigned, encoded = 2 * number if number >= 0 else -2 * number - 1, bytearray()
    while unsigned >= 0x80:
        encoded.append(unsigned & 0x7F | 0x80)
        unsigned >>= 7
    return bytes([*encoded, unsigned])


def _decode_numbers(encoded: bytes) -> Iterator[int]:
    unsigned = shift = 0
    for byte in encoded:
        unsigned, shift = unsigned | (byte & 0x7F) << shift, shift + 7
        if byte < 0x80:
            yield (unsigned >> 1) ^ -(unsigned & 1)
            unsigned = shift = 0
        elif shift > 56:
            raise _build_damage_error(": it has a count of more than 64 bits")


def _build_damage_error(detail: str) -> ValueError:
    return ValueError(f"a latency histogram is damaged{detail}; copy the result file again, or repeat the benchmark")


def build_histogram(latencies_s: Iterable[float] = (), digits: int = DIGITS) -> Histogram:
    """Return a histogram of microseconds that holds the given latencies in seconds."""
    histogram = Histogram(digits)
    for latency_s in latencies_s:
        record_latency(histogram, latency_s)
    return histogram


def record_latency(histogram: Histogram, latency_s: float, count: int = 1) -> None:
    """Record `count` calls that had the same latency."""
    if count:
        histogram.record_value(min(max(round(latency_s * 1e6), 1), LATENCY_US_MAX), count)


def encode_histogram(histogram: Histogram) -> str:
    """Return the histogram's standard encoding as text."""
    return histogram.encode().decode()


def merge_histograms(encodings: Iterable[str], digits: int = DIGITS) -> Histogram:
    """Return the sum of encoded histograms. Raises ValueError if an encoding is damaged."""
    total = Histogram(digits)
    for encoding in encodings:
        total.decode_and_add(encoding)
    return total


def percentiles_ms(histogram: Histogram, percents: Sequence[float]) -> list[float]:
    """Return the latency at each percentile in milliseconds. The histogram must not be empty."""
    return [histogram.get_value_at_percentile(percent) / 1e3 for percent in percents]
