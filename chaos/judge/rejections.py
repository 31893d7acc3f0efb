"""Checks that no id is ever stored if the cluster reported every attempt to post it as not logged."""

from collections.abc import Iterator

from chaos.history import EVENTS, HOLDS, LOOKUPS, STATEMENT, RecordedCall
from chaos.judge.facts import HistoryFacts
from chaos.judge.promises import CheckFindings, Promise


def list_rejected_ids(facts: HistoryFacts) -> list[str]:
    """Return the transfer ids whose attempts were all reported as not logged."""
    return [
        id
        for id, payments in facts.by_id.items()
        if not any(payment.responses or payment.had_unknown_attempt for payment in payments)
    ]


def check_rejections(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Check that no lookup, statement or event shows a rejected id, even as a refusal."""
    rejected_ids = set(list_rejected_ids(facts))
    for call in facts.history.calls:
        for id in _iter_stored_ids(call):
            if id in rejected_ids:
                rejected_ids.remove(id)
                message = f"{id} was reported as not logged, but call {call.number} ({call.operation}) found it stored"
                findings.add(Promise.REJECTED, message, call.responded_ns or call.sent_ns)


def _iter_stored_ids(call: RecordedCall) -> Iterator[str]:
    if call.operation in (EVENTS, STATEMENT):
        yield from (item.id for item in call.result or call.pages)
    elif call.operation in (HOLDS, LOOKUPS) and call.result is not None:
        yield from (id for id, (state, _) in zip(call.names, call.result, strict=True) if state != "NONE")
