"""Reads a ledger with Beancount and prints it as JSON lines in UTF-8.

Usage: `python beancount_export.py FILE`

This script runs as a subprocess and is never imported, because Beancount is GPL-2.0 and the engine is Apache-2.0. Only
text passes between the two.

The exit code is 0 on success, 2 for a wrong command line, and 3 if Beancount is not installed.
"""

import json
import os
import sys
from collections.abc import Iterator
from itertools import chain
from typing import Any

try:
    from beancount import loader
    from beancount.core import convert, data, realization
    from beancount.ops import balance as assertions
except ImportError:
    sys.exit(3)

JsonRecord = dict[str, Any]


def main(arguments: list[str]) -> int:
    """Print the file's errors, directives and final balances, and return the exit code."""
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    # Redirect stdout to stderr, so that output from plug-ins cannot mix with the JSON lines.
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as output:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        entries, errors, options = loader.load_file(arguments[0])
        lines = RecordBuilder(options)
        for line in chain(lines.convert_errors(errors), lines.convert_entries(entries), build_balance_records(entries)):
            # Write bytes, because the locale's encoding may not cover the file's characters.
            output.write(json.dumps(line, ensure_ascii=False).encode(errors="replace") + b"\n")
    return 0


class RecordBuilder:
    """Converts Beancount's errors and directives to JSON records."""

    def __init__(self, options: Any) -> None:
        """Store the file's Beancount options, which name the main file and set the tolerances."""
        self._options = options
        self._main_file = options.get("filename")

    def convert_errors(self, errors: Any) -> Iterator[JsonRecord]:
        """Yield a record for each error that Beancount reported."""
        for error in errors:
            yield {"type": "error", **self._get_location(error.source), "message": str(error.message)}

    def convert_entries(self, entries: Any) -> Iterator[JsonRecord]:
        """Yield a record for each opened account, transaction and balance assertion."""
        for entry in entries:
            if isinstance(entry, data.Open):
                yield {"type": "open", "account": entry.account}
            elif isinstance(entry, data.Transaction):
                yield self._convert_transaction(entry)
            elif isinstance(entry, data.Balance):
                yield self._convert_assertion(entry)

    def _convert_transaction(self, entry: Any) -> JsonRecord:
        """Convert a transaction to a record. Prices and costs are omitted, because they move no money."""
        return {
            "type": "transaction",
            **self._get_location(entry.meta),
            "date": str(entry.date),
            "payee": entry.payee or "",
            "narration": entry.narration or "",
            "postings": [
                {"account": posting.account, "number": str(posting.units.number), "commodity": posting.units.currency}
                for posting in entry.postings
            ],
        }

    def _convert_assertion(self, entry: Any) -> JsonRecord:
        """Convert a balance assertion to a record, including the tolerance that Beancount applies to it."""
        return {
            "type": "assertion",
            **self._get_location(entry.meta),
            "date": str(entry.date),
            "account": entry.account,
            "number": str(entry.amount.number),
            "commodity": entry.amount.currency,
            "tolerance": str(assertions.get_balance_tolerance(entry, self._options)),
        }

    def _get_location(self, meta: Any) -> JsonRecord:
        """Return a directive's line number (0 if a plug-in generated it), and its file unless that is the main file."""
        metadata = meta or {}
        file = str(metadata.get("filename") or "")
        return {"line": int(metadata.get("lineno") or 0), "file": "" if file == self._main_file else file}


def build_balance_records(entries: Any) -> Iterator[JsonRecord]:
    """Yield a record for each non-zero final balance, by account and commodity."""
    for account in realization.iter_children(realization.realize(entries)):
        for position in account.balance.reduce(convert.get_units):
            amount, commodity = position.units
            yield {"type": "balance", "account": account.account, "number": str(amount), "commodity": commodity}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
