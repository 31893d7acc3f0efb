"""Builds short histories for the tests of the chaos history validator."""

from collections.abc import Sequence

from chaos.history import History, RecordedCall, RecordedLeg, RunAccount
from chaos.judge import CheckResult, judge

ACCOUNTS = {"a": RunAccount("0a" * 16, is_limited=True), "b": RunAccount("0b" * 16)}
PAYMENT = RecordedLeg("01" * 16, "POST", "b", "a", 100)


def call(
    number: int, do: str, told: Sequence[object], *, legs: tuple[RecordedLeg, ...] = (), names: tuple[str, ...] = ()
) -> RecordedCall:
    """Return a call that was answered before the next one was sent."""
    at_ns = number * 10
    return RecordedCall(number, do, "test", at_ns, legs=legs, names=names, responded_ns=at_ns + 5, result=list(told))


def judged(*calls: RecordedCall) -> CheckResult:
    return judge(History("r", ACCOUNTS, list(calls)))
