"""Reads a Beancount file by running Beancount in a subprocess, and defines the records that the subprocess returns."""

import codecs
import datetime
import os
import subprocess
import sys
from collections.abc import Mapping
from decimal import Decimal
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import msgspec

from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import is_file
from operations.common.extras import install_command
from operations.files.formats import START_BYTES, explain_wrong_format

EXPORT_SCRIPT: Final = Path(__file__).parent / "scripts" / "beancount_export.py"
EXPORT_TIMEOUT_S: Final = 600
NOT_INSTALLED_EXIT_CODE: Final = 3
"""The export script's exit code if Beancount is not installed."""
ERRORS_SHOWN_MAX: Final = 3


class SourceLocation(msgspec.Struct, frozen=True, kw_only=True):
    """The file and line of a Beancount directive."""

    line: int = 0
    """The line number, or 0 if a plug-in generated the directive."""
    file: str = ""
    """The path of the included file, or empty for the main file."""

    @property
    def location(self) -> str:
        """The location as text for messages: the line, preceded by the file if that is an included one."""
        return f"{self.file}, line {self.line}" if self.file else f"line {self.line}"


class SourceError(SourceLocation, tag_field="type", tag="error", frozen=True, kw_only=True):
    """An error that Beancount reports for the file."""

    message: str


class OpenedAccount(msgspec.Struct, tag_field="type", tag="open", frozen=True):
    """A Beancount `open` directive."""

    account: str


class Posting(msgspec.Struct, frozen=True):
    """An amount of a commodity posted to an account. A positive number is a debit."""

    account: str
    number: Decimal
    commodity: str


class Transaction(SourceLocation, tag_field="type", tag="transaction", frozen=True, kw_only=True):
    """A Beancount transaction. Prices and costs are omitted, because they move no money."""

    date: datetime.date
    payee: str
    narration: str
    postings: tuple[Posting, ...]


class Assertion(SourceLocation, tag_field="type", tag="assertion", frozen=True, kw_only=True):
    """A Beancount `balance` directive: the total of an account and its subaccounts at the start of `date`."""

    date: datetime.date
    account: str
    number: Decimal
    commodity: str
    tolerance: Decimal


class FinalBalance(msgspec.Struct, tag_field="type", tag="balance", frozen=True):
    """An account's final balance in one commodity, as computed by Beancount."""

    account: str
    number: Decimal
    commodity: str


ExportRecord: TypeAlias = SourceError | OpenedAccount | Transaction | Assertion | FinalBalance
Balances = Mapping[tuple[str, str], Decimal]
"""Balances by (account, commodity), with Beancount's signs: a positive number is a debit."""


class BeancountFile(NamedTuple):
    """The contents of a Beancount file, in Beancount's order."""

    transactions: tuple[Transaction, ...]
    assertions: tuple[Assertion, ...] = ()
    final_balances: tuple[FinalBalance, ...] = ()
    """The non-zero final balances."""
    opened_accounts: tuple[OpenedAccount, ...] = ()

    @property
    def balances(self) -> Balances:
        """Beancount's final balances by (account, commodity)."""
        return {(balance.account, balance.commodity): balance.number for balance in self.final_balances}


def read_source(path: Path) -> BeancountFile:
    """Read a Beancount file. Raise `EngineStopped` if Beancount is not installed or reports an error in the file."""
    try:
        lines = _run_export(path)
    except EngineStopped:
        _refuse_known_format(path)
        raise
    errors = [line for line in lines if isinstance(line, SourceError)]
    if errors or not lines:  # Beancount skips lines that start with some signs, so another format may look empty.
        _refuse_known_format(path)
    if errors:
        if _read_start(bad_file := Path(errors[0].file or path)).startswith(
            (codecs.BOM_UTF8, codecs.BOM_LE, codecs.BOM_BE)
        ):
            message = (
                f"{bad_file} begins with a byte-order mark, which Beancount cannot read: save it as UTF-8 without one"
            )
            raise EngineStopped(ExitCode.CHECK_FAILED, message)
        details = "; ".join(
            f"{error.location}: {' '.join(error.message.split())}" for error in errors[:ERRORS_SHOWN_MAX]
        )
        raise EngineStopped(
            ExitCode.CHECK_FAILED, f"Beancount finds {len(errors)} errors in {path}, correct them first: {details}"
        )
    return BeancountFile(
        tuple(line for line in lines if isinstance(line, Transaction)),
        tuple(line for line in lines if isinstance(line, Assertion)),
        tuple(line for line in lines if isinstance(line, FinalBalance)),
        tuple(line for line in lines if isinstance(line, OpenedAccount)),
    )


def _refuse_known_format(path: Path) -> None:
    """Raise `EngineStopped` if the file is in another well-known format."""
    if reason := explain_wrong_format(_read_start(path), "a Beancount ledger"):
        raise EngineStopped(ExitCode.CHECK_FAILED, f"{path}: {reason}")


def _read_start(path: Path) -> bytes:
    """Return the first bytes of a regular file, or no bytes if it cannot be read."""
    if not is_file(path):
        return b""
    try:
        with path.open("rb") as file:
            return file.read(START_BYTES)
    except OSError:
        return b""


def _run_export(path: Path) -> list[ExportRecord]:
    """Run the export script on a file and decode its JSON lines."""
    if not is_file(path):
        raise EngineStopped(ExitCode.USAGE, f"{path} is not a file: name the Beancount ledger to import")
    try:
        process = subprocess.run(
            # With -P, plug-ins are found as `bean-check` finds them, but not in the script's folder.
            [sys.executable, "-P", str(EXPORT_SCRIPT), str(path)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=EXPORT_TIMEOUT_S,
            check=False,
            # Beancount would otherwise write a pickled cache next to the file.
            env={**os.environ, "BEANCOUNT_DISABLE_LOAD_CACHE": "1"},
        )
    except subprocess.TimeoutExpired as error:
        message = (
            f"Beancount did not finish with {path} within {EXPORT_TIMEOUT_S} s: check whether one of its plug-ins hangs"
        )
        raise EngineStopped(ExitCode.FAILED, message) from error
    if process.returncode == NOT_INSTALLED_EXIT_CODE:
        raise EngineStopped(ExitCode.USAGE, f"Beancount is not installed: {install_command('beancount')} installs it")
    if process.returncode != 0:
        last_error = (process.stderr.decode(errors="replace").strip().splitlines() or ["it printed nothing"])[-1]
        raise EngineStopped(
            ExitCode.FAILED, f"Beancount could not read {path}: {last_error}; check the file with `bean-check`"
        )
    decoder = msgspec.json.Decoder(ExportRecord)
    return [decoder.decode(line) for line in process.stdout.splitlines()]
