"""What a Beancount file holds, read by Beancount itself in a process of its own (`apps/beancount/scripts`)."""

import os
import subprocess
import sys
from collections.abc import Mapping
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import msgspec

from apps.common.extras import how_to_install
from apps.matching.decoding import marked
from apps.matching.formats import START_BYTES, wrong_format
from engine.exit_codes import EngineStopped, ExitCode

EXPORT_SCRIPT: Final = Path(__file__).parent / "scripts" / "beancount_export.py"
EXPORT_S_MAX: Final = 600
NOT_INSTALLED: Final = 3
"""The script's exit code where Beancount is missing."""
ERRORS_SHOWN_MAX: Final = 3


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """Where something stands."""

    line: int = 0
    """0: a plug-in made it."""
    file: str = ""
    """Empty for the file that was asked for."""

    @property
    def place(self) -> str:
        """The line, and the file where it is an included one."""
        return f"{self.file}, line {self.line}" if self.file else f"line {self.line}"


class SourceError(Place, tag_field="type", tag="error", frozen=True, kw_only=True):
    """Something that Beancount finds wrong with the file."""

    message: str


class OpenedAccount(msgspec.Struct, tag_field="type", tag="open", frozen=True):
    """An `open` directive."""

    account: str


class Posting(msgspec.Struct, frozen=True):
    """One leg: units of a commodity put on an account (above zero: a debit)."""

    account: str
    number: Decimal
    commodity: str


class Transaction(Place, tag_field="type", tag="transaction", frozen=True, kw_only=True):
    """A booked transaction; prices and costs are left out, for they move nothing."""

    date: date
    payee: str
    narration: str
    postings: tuple[Posting, ...]


class Assertion(Place, tag_field="type", tag="assertion", frozen=True, kw_only=True):
    """A `balance` directive: what an account and all below it hold when `date` begins."""

    date: date
    account: str
    number: Decimal
    commodity: str
    tolerance: Decimal


class FinalBalance(msgspec.Struct, tag_field="type", tag="balance", frozen=True):
    """What Beancount says an account holds at the end."""

    account: str
    number: Decimal
    commodity: str


Line: TypeAlias = SourceError | OpenedAccount | Transaction | Assertion | FinalBalance
Balances = Mapping[tuple[str, str], Decimal]
"""By (account, commodity), as Beancount signs them: above zero is a debit."""


class Source(NamedTuple):
    """A file's content, in Beancount's order."""

    transactions: tuple[Transaction, ...]
    assertions: tuple[Assertion, ...] = ()
    final: tuple[FinalBalance, ...] = ()
    """Zero balances are left out."""
    opened: tuple[OpenedAccount, ...] = ()

    @property
    def balances(self) -> Balances:
        """What Beancount says that each account holds at the end."""
        return {(one.account, one.commodity): one.number for one in self.final}


def read_source(path: Path) -> Source:
    """Read a ledger; raises `EngineStopped` where Beancount is missing, or finds an error in the file."""
    try:
        lines = _export(path)
    except EngineStopped:
        _refuse_known_format(path)
        raise
    errors = [line for line in lines if isinstance(line, SourceError)]
    if errors or not lines:  # Beancount skips lines that start with some signs, so another format may look empty.
        _refuse_known_format(path)
    if errors:
        if marked(_start_of(first := Path(errors[0].file or path))):
            words = f"{first} begins with a byte-order mark, which Beancount cannot read: save it as UTF-8 without one"
            raise EngineStopped(ExitCode.CHECK_FAILED, words)
        shown = "; ".join(f"{one.place}: {' '.join(one.message.split())}" for one in errors[:ERRORS_SHOWN_MAX])
        raise EngineStopped(
            ExitCode.CHECK_FAILED, f"Beancount finds {len(errors)} errors in {path}, correct them first: {shown}"
        )
    return Source(
        tuple(line for line in lines if isinstance(line, Transaction)),
        tuple(line for line in lines if isinstance(line, Assertion)),
        tuple(line for line in lines if isinstance(line, FinalBalance)),
        tuple(line for line in lines if isinstance(line, OpenedAccount)),
    )


def _refuse_known_format(path: Path) -> None:
    """Raise `EngineStopped` if the file is in another well-known format."""
    if reason := wrong_format(_start_of(path), "a Beancount ledger"):
        raise EngineStopped(ExitCode.CHECK_FAILED, f"{path}: {reason}")


def _start_of(path: Path) -> bytes:
    """Return the first bytes of a regular file, or no bytes if it cannot be read."""
    if not path.is_file():
        return b""
    try:
        with path.open("rb") as file:
            return file.read(START_BYTES)
    except OSError:
        return b""


def _export(path: Path) -> list[Line]:
    """Run the script on a file and decode its lines."""
    if not path.is_file():
        raise EngineStopped(ExitCode.USAGE, f"{path} is not a file: name the Beancount ledger to import")
    try:
        done = subprocess.run(
            # -P: plug-ins are found where `bean-check` finds them, PYTHONPATH included, but not beside the script.
            [sys.executable, "-P", str(EXPORT_SCRIPT), str(path)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=EXPORT_S_MAX,
            check=False,
            # Beancount would otherwise keep a pickled copy beside the file.
            env={**os.environ, "BEANCOUNT_DISABLE_LOAD_CACHE": "1"},
        )
    except subprocess.TimeoutExpired as error:
        words = f"Beancount did not finish with {path} within {EXPORT_S_MAX} s: does a plug-in wait for something?"
        raise EngineStopped(ExitCode.FAILED, words) from error
    if done.returncode == NOT_INSTALLED:
        raise EngineStopped(ExitCode.USAGE, f"Beancount is not installed: {how_to_install('beancount')} installs it")
    if done.returncode != 0:
        last = (done.stderr.decode(errors="replace").strip().splitlines() or ["it printed nothing"])[-1]
        raise EngineStopped(ExitCode.FAILED, f"Beancount could not read {path}: {last}")
    decoder = msgspec.json.Decoder(Line)
    return [decoder.decode(line) for line in done.stdout.splitlines()]
