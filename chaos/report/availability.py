"""Measures how many requests succeeded promptly during a fault, among those that did not need the failed part."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from chaos.history import BALANCES, EVENTS, HOLDS, LOCK, LOOKUPS, POST, HistoryNote, RecordedCall
from chaos.judge.facts import NS_PER_S, HistoryFacts

PROMPT_S_MAX: Final = 1
"""A request counts as available if it gets a result, which may be a refusal, within this time."""
_FAILED_GROUP: Final = re.compile(r"\ball of group (\d+)$")


@dataclass(frozen=True)
class Availability:
    """Counts of the requests that were sent during one fault."""

    writes: int
    """The writes that did not need the failed part."""
    prompt_writes: int
    reads: int
    prompt_reads: int
    dependent: int
    """The requests that may have needed the failed part. The other counts omit them."""

    def __str__(self) -> str:
        """Return the shares of the writes and of the reads that succeeded promptly."""
        shares = ", ".join(
            f"{prompt} of {total} {noun}" + (f" ({1000 * prompt // total / 10:g}%)" if total else "")
            for noun, prompt, total in (
                ("writes", self.prompt_writes, self.writes),
                ("reads", self.prompt_reads, self.reads),
            )
        )
        others = f"; {self.dependent} other requests needed the group" if self.dependent else ""
        return f"answered within {PROMPT_S_MAX} s: {shares}{others}"


def measure_availability(facts: HistoryFacts, fault: HistoryNote, end_ns: int) -> Availability:
    """Count the requests that were sent from the start of a fault until `end_ns`.

    Only the outage of a whole group excuses requests, because a single replica or router has a substitute. Invalid
    requests and posts with a deliberately short timeout are left out.
    """
    calls = [
        call
        for call in facts.history.calls
        if fault.at_ns <= call.sent_ns < end_ns and call.operation != EVENTS and not call.unsupported
        if (call.timeout_s or PROMPT_S_MAX) >= PROMPT_S_MAX
    ]
    independent = calls
    if match := _FAILED_GROUP.search(fault.text):
        accounts = _find_accounts_outside(facts, int(match[1]), fault.at_ns, end_ns)
        independent = [call for call in calls if _needs_only(facts, call, accounts)]
    writes = [_is_prompt(call) for call in independent if call.legs or call.update or call.payment]
    reads = [_is_prompt(call) for call in independent if not (call.legs or call.update or call.payment)]
    return Availability(len(writes), sum(writes), len(reads), sum(reads), len(calls) - len(independent))


def _is_prompt(call: RecordedCall) -> bool:
    return call.result is not None and (call.responded_ns or 0) - call.sent_ns <= PROMPT_S_MAX * NS_PER_S


def _find_accounts_outside(facts: HistoryFacts, group: int, start_ns: int, end_ns: int) -> set[str]:
    """Return the accounts that the last read before a period and the first read after it found in another group.

    A split account has a bucket in every group.
    """
    before, after = dict[str, bool](), dict[str, bool]()
    for call, name, balance in facts.iter_read_results(BALANCES):
        is_outside = balance.overdraft is not None and balance.group not in (None, group)
        if call.sent_ns < start_ns:
            before[name] = is_outside
        elif call.sent_ns >= end_ns:
            after.setdefault(name, is_outside)
    return {name for name in before | after if before.get(name, True) and after.get(name, True)}


def _needs_only(facts: HistoryFacts, call: RecordedCall, accounts: set[str]) -> bool:
    """Return whether the groups of `accounts` can serve a request. Only all groups can say that an id is unknown."""
    if call.operation == POST:
        return _collect_accounts(facts, (leg.id for leg in call.legs)) <= accounts
    if call.operation in (HOLDS, LOOKUPS):
        are_stored = all(
            any(payment.first_response_ns <= call.sent_ns for payment in facts.by_id.get(id, ())) for id in call.names
        )
        return are_stored and _collect_accounts(facts, call.names) <= accounts
    return call.operation != LOCK and accounts.issuperset(call.names)


def _collect_accounts(facts: HistoryFacts, ids: Iterable[str]) -> set[str]:
    """Return the accounts of some transfers' chains, and of their originals' chains, which choose the coordinator."""
    accounts, pending_ids, seen_ids = set[str](), set(ids), set[str]()
    while pending_ids:
        legs = [leg for payment in facts.by_id.get(pending_ids.pop(), ()) for leg in payment.legs]
        accounts.update(name for leg in legs for name in (leg.debit, leg.credit))
        seen_ids.update(leg.id for leg in legs)
        pending_ids = (pending_ids | {leg.of for leg in legs if leg.of}) - seen_ids
    return accounts
