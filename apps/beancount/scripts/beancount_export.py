"""Reads a ledger with Beancount and prints it as JSON lines in UTF-8. Run as a process of its own; nothing imports this
file.

    python beancount_export.py FILE

Beancount is GPL-2.0, the engine is Apache-2.0: only this file imports it, and text is all that crosses.
Exit codes: 0, 2 for a wrong command line, 3 where Beancount is not installed.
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

Line = dict[str, Any]


def main(arguments: list[str]) -> int:
    """Print what the file holds, in Beancount's order, then the balances; return the exit code."""
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    # Plug-ins may print, which must not get between the lines.
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as output:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        entries, errors, options = loader.load_file(arguments[0])
        lines = Lines(options)
        for line in chain(lines.of_errors(errors), lines.of_entries(entries), balance_lines(entries)):
            # Written as bytes: the locale's encoding may lack what the file has.
            output.write(json.dumps(line, ensure_ascii=False).encode(errors="replace") + b"\n")
    return 0


class Lines:
    """Writes what Beancount has read; `options` are those of the file."""

    def __init__(self, options: Any) -> None:
        """The file that was asked for is left out of the places in it."""
        self._options = options
        self._main = options.get("filename")

    def of_errors(self, errors: Any) -> Iterator[Line]:
        """Yield what Beancount finds wrong."""
        for error in errors:
            yield {"type": "error", **self._place(error.source), "message": str(error.message)}

    def of_entries(self, entries: Any) -> Iterator[Line]:
        """Yield opened accounts, transactions and balance assertions."""
        for entry in entries:
            if isinstance(entry, data.Open):
                yield {"type": "open", "account": entry.account}
            elif isinstance(entry, data.Transaction):
                yield self._transaction(entry)
            elif isinstance(entry, data.Balance):
                yield self._assertion(entry)

    def _transaction(self, entry: Any) -> Line:
        """Write one transaction. Prices and costs stay behind: they move nothing."""
        return {
            "type": "transaction",
            **self._place(entry.meta),
            "date": str(entry.date),
            "payee": entry.payee or "",
            "narration": entry.narration or "",
            "postings": [
                {"account": one.account, "number": str(one.units.number), "commodity": one.units.currency}
                for one in entry.postings
            ],
        }

    def _assertion(self, entry: Any) -> Line:
        """Write one balance assertion with the tolerance that Beancount gives it."""
        return {
            "type": "assertion",
            **self._place(entry.meta),
            "date": str(entry.date),
            "account": entry.account,
            "number": str(entry.amount.number),
            "commodity": entry.amount.currency,
            "tolerance": str(assertions.get_balance_tolerance(entry, self._options)),
        }

    def _place(self, meta: Any) -> Line:
        """Return the line, 0 where a plug-in made the entry, and the file if it is an included one."""
        found = meta or {}
        file = str(found.get("filename") or "")
        return {"line": int(found.get("lineno") or 0), "file": "" if file == self._main else file}


def balance_lines(entries: Any) -> Iterator[Line]:
    """Yield the final balance in units of every account and commodity, zero ones left out."""
    for account in realization.iter_children(realization.realize(entries)):
        for position in account.balance.reduce(convert.get_units):
            number, commodity = position.units
            yield {"type": "balance", "account": account.account, "number": str(number), "commodity": commodity}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
