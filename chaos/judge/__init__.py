"""Checks a history against the ledger's promises, without any code of the engine or the client.

Only `serializability` searches for an order of the calls. The other checks rely on three guarantees instead: a
payment takes effect between its first request and its first response, an account's debit and credit totals only grow,
and journals assign positions and timestamps. Checking 100,000 calls therefore takes seconds. A violation is reported
only if no valid execution could explain the responses.
"""

from chaos.judge.promises import Promise, Violation
from chaos.judge.verdict import CheckResult, Verdict, judge

__all__ = ["CheckResult", "Promise", "Verdict", "Violation", "judge"]
