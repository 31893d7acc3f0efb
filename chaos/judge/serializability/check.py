"""Runs the search for a serial order, and words its counterexamples."""

from math import inf

from chaos.judge.facts import NS_PER_S, HistoryFacts
from chaos.judge.promises import CheckFindings, Promise, SerialCoverage
from chaos.judge.serializability.model import LedgerModel
from chaos.judge.serializability.operations import Condition
from chaos.judge.serializability.search import Excerpt, OrderSearch


def check_serial_order(facts: HistoryFacts, findings: CheckFindings) -> None:
    """Search for one order of all payments and linearizable reads, and record how many of them it explains."""
    operations = list(LedgerModel(facts).iter_operations())
    unexplained, counterexamples = OrderSearch(operations).run()
    skipped_count = len({operation for operation in operations if operation.is_skipped}.difference(unexplained))
    ordered_count = len(operations) - len(unexplained) - skipped_count
    findings.serial_coverage = SerialCoverage(len(operations), ordered_count, len(unexplained), skipped_count)
    for excerpt in counterexamples:
        at_ns = max(operation.responded_ns for operation, conditions in excerpt.conditions.items() if conditions)
        findings.add(Promise.SERIAL, _format_counterexample(excerpt), at_ns)


def _format_counterexample(excerpt: Excerpt) -> str:
    values = ", ".join(f"{' '.join(counter)} = {value}" for counter, value in excerpt.initial_values.items())
    lines = [f"no order explains these operations, starting from {values}"]
    for operation in sorted(excerpt.conditions, key=lambda operation: operation.sent_ns):
        effects = [f"needs {_format_condition(condition)}" for condition in excerpt.conditions[operation]]
        effects += [
            f"changes {' '.join(counter)} by {change:+}"
            for counter, change in operation.changes.items()
            if counter in excerpt.initial_values
        ]
        period = f"{operation.sent_ns / NS_PER_S:.6f} to {operation.responded_ns / NS_PER_S:.6f} s"
        lines += [f"    {period}: {operation.description}", f"      {', '.join(effects)}"]
    return "\n".join(lines)


def _format_condition(condition: Condition) -> str:
    name, low, high = " ".join(condition.counter), condition.low, condition.high
    if low == high:
        return f"{name} = {low}"
    if high == inf:
        return f"{name} >= {low}"
    return f"{name} <= {high}" if low == -inf else f"{name} from {low} to {high}"
