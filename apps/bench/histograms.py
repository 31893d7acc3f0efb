"""Latency histograms in the HdrHistogram format, which add up without loss across processes and machines."""

from collections.abc import Iterable, Sequence
from typing import Final

from hdrh.histogram import HdrHistogram

LATENCY_US_MAX: Final = 200_000_000_000
"""Highest recorded latency. It is longer than the longest run, so that no latency is cut off."""
DIGITS: Final = 3
"""Significant decimal digits of a recorded latency."""


def build_histogram(latencies_s: Iterable[float] = (), digits: int = DIGITS) -> HdrHistogram:
    """Return a histogram of microseconds that holds the given latencies in seconds."""
    histogram = HdrHistogram(1, LATENCY_US_MAX, digits)
    for latency_s in latencies_s:
        record_latency(histogram, latency_s)
    return histogram


def record_latency(histogram: HdrHistogram, latency_s: float, count: int = 1) -> None:
    """Record `count` calls that had the same latency."""
    histogram.record_value(min(max(round(latency_s * 1e6), 1), LATENCY_US_MAX), count)


def encode_histogram(histogram: HdrHistogram) -> str:
    """Return the standard compressed encoding in Base64, which every HdrHistogram implementation reads."""
    return str(histogram.encode().decode())


def merge_histograms(encodings: Iterable[str], digits: int = DIGITS) -> HdrHistogram:
    """Return the sum of encoded histograms. Raises ValueError if an encoding is damaged."""
    total = build_histogram(digits=digits)
    for encoding in encodings:
        try:
            total.decode_and_add(encoding)
        except Exception as error:  # The library's exceptions have no common base class.
            raise ValueError(f"a latency histogram is damaged ({type(error).__name__})") from error
    return total


def percentiles_ms(histogram: HdrHistogram, percents: Sequence[float]) -> list[float]:
    """Return the latency at each percentile in milliseconds. The histogram must not be empty."""
    latencies_us = histogram.get_percentile_to_value_dict(percents)
    return [latencies_us[percent] / 1e3 for percent in percents]
