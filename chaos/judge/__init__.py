"""Checks a history against the ledger's promises, using only the standard library and `chaos.history`.

The checker never searches for an order in which all calls could have happened. It relies on three guarantees instead: a
payment takes effect between its first request and its first response, an account's debit and credit totals only grow,
and journals assign positions and timestamps. Checking 100,000 calls therefore takes seconds. A violation is reported
only if no valid execution could explain the responses.
"""

from chaos.judge.promises import Promise, Violation
from chaos.judge.verdict import CheckResult, Verdict, judge

__all__ = ["CheckResult", "Promise", "Verdict", "Violation", "judge"]
