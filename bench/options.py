"""Argparse types shared by the benchmarks, which reject invalid values before any server starts."""

import argparse
import math
import shutil
import sys
import tempfile
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

SHARE_MAX: Final = 1.0
SECONDS_MAX: Final = 3600


def at_least(minimum: int, maximum: float = math.inf) -> Callable[[str], int]:
    """Return an argparse type for an integer with a lower bound and an optional upper bound."""
    upper = "on" if maximum == math.inf else f"to {maximum}"

    def whole(text: str) -> int:
        if not text.lstrip("-").isdecimal() or not minimum <= int(text) <= maximum:
            raise argparse.ArgumentTypeError(f"{text} is not a whole number from {minimum} {upper}")
        return int(text)

    return whole


def parse_signed_fraction(text: str) -> float:
    """Parse a fraction of at most 1. Negative values are allowed, because some options give them a meaning."""
    return _parse_bounded(SHARE_MAX, text, "a share: write 0.2 for a fifth", minimum=-math.inf)


def parse_fraction(text: str) -> float:
    """Parse a fraction from 0 to 1."""
    if parse_signed_fraction(text) < 0:
        raise argparse.ArgumentTypeError(f"{text} is not a share from 0 to 1")
    return parse_signed_fraction(text)


def parse_non_negative(text: str) -> float:
    """Parse a finite, non-negative number."""
    return _parse_bounded(sys.float_info.max, text, "a number from 0 on")


def _parse_bounded(maximum: float, text: str, expected_text: str, *, minimum: float = 0.0) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not minimum <= value <= maximum:
        raise argparse.ArgumentTypeError(f"{text} is not {expected_text}")
    return value


def parse_positive(text: str) -> float:
    """Parse a finite number greater than 0."""
    if not parse_non_negative(text):
        raise argparse.ArgumentTypeError(f"{text} is not a number above 0")
    return parse_non_negative(text)


def parse_rates(text: str) -> tuple[float, ...]:
    """Parse comma-separated rates and return them in ascending order."""
    return tuple(sorted(map(parse_positive, text.split(",")))) if text else ()


def subset_type(noun: str, names: Collection[str]) -> Callable[[str], tuple[str, ...]]:
    """Return an argparse type for a comma-separated selection from `names`."""

    def chosen(text: str) -> tuple[str, ...]:
        selected_names = tuple(text.split(","))
        unknown_names = sorted(set(selected_names) - set(names))
        if unknown_names:
            raise argparse.ArgumentTypeError(f"no {noun} {unknown_names[0]}; choose of {','.join(names)}")
        return selected_names

    return chosen


def parse_seconds(text: str) -> float:
    """Parse a duration in seconds, from 0 to `SECONDS_MAX`."""
    return _parse_bounded(SECONDS_MAX, text, f"a number of seconds from 0 to {SECONDS_MAX}")


def parse_positive_seconds(text: str) -> float:
    """Parse a duration in seconds that must be greater than 0."""
    if not parse_seconds(text):
        raise argparse.ArgumentTypeError(f"within {text} seconds nothing can be measured")
    return parse_seconds(text)


def resolve_program(path: Path) -> Path:
    """Return the absolute path of a program. Raise RuntimeError if the current user cannot run it."""
    if (program_path := shutil.which(path)) is None:
        raise RuntimeError(f"{path} does not exist or is not executable")
    return Path(program_path).resolve()


def create_report_folder(path: str) -> Path:
    """Create the report folder and check that it is writable before measuring. Raise OSError otherwise."""
    folder = Path(path)
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryFile(dir=folder):
        return folder


def create_parser(module: str, docstring: str | None) -> argparse.ArgumentParser:
    """Create the argument parser for `python -m MODULE`, with defaults shown in its help."""
    return argparse.ArgumentParser(
        prog=f"python -m {module}",
        description=(docstring or "").strip().splitlines()[0],
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
