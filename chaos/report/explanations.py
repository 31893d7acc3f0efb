"""Plain-language explanations of the faults and refusals that a chaos report lists."""

from typing import Final

from chaos.judge.facts import ID_REUSED_PREFIX
from chaos.judge.outcomes import EXTERNAL_REFUSALS

FAULT_EXPLANATIONS: Final = {
    "kill": "A node or router was killed with SIGKILL, and the supervisor restarted it.",
    "freeze": "A node or router was paused with SIGSTOP and resumed later.",
    "restart all": "Every process was restarted in turn, as in a rolling upgrade.",
    "empty the folder of": "A replica's data folder was deleted, and the replica was killed and replaced.",
    "flip a bit of": "One bit in a replica's data was flipped, and the replica was killed and replaced.",
    "delay the traffic of": "The traffic between a node or router and the other servers was delayed in each direction.",
    "cut off": "All traffic between a node or router and the other servers was held back.",
    "mute": "A server's outgoing traffic was held back, while it still received traffic.",
    "deafen": "A server's incoming traffic was held back, while it could still send.",
    "hang the disk of": "No sync on a replica's disk returned until the fault ended.",
    "slow the disk of": "Every sync on a replica's disk was delayed.",
    "fill the disk of": "A replica's disk was full, so none of its files could grow.",
    "fail the disk of": "Every sync on a replica's disk failed, and the replica was then replaced.",
    "set the clock of": "A replica's wall clock was set forward or back.",
    "kill all of": "Every replica of a group was killed, and killed again after each restart until the fault ended.",
    "freeze all of": "Every replica of a group was paused with SIGSTOP and resumed later.",
    "overload": "Another client flooded the cluster with batches of transfers between its own accounts.",
}
"""The explanation of each built-in fault, keyed by the kind under which the history records it."""

REFUSAL_EXPLANATIONS: Final = {
    "INSUFFICIENT_FUNDS": "The wallet had too little available. The workload keeps balances low on purpose.",
    "DEBIT_DAY_MAX_EXCEEDED": "The payment would have exceeded the account's daily limit (see --day-max).",
    "DEBIT_PAYMENT_MAX_EXCEEDED": "The legs together exceeded the card's limit per payment, as the workload intends.",
    "RESERVATION_EXPIRED": "The reservation had expired. The workload commits some just before or after their expiry.",
    "RESERVATION_ALREADY_COMMITTED": "The reservation was already committed. The workload tries to use some twice.",
    "RESERVATION_ALREADY_RELEASED": "The reservation was already released. The workload tries to use some twice.",
    "AMOUNT_EXCEEDS_RESERVATION": "The commit was larger than the reservation's remaining amount.",
    "AMOUNT_EXCEEDS_ORIGINAL": "The reversal was larger than the part of the payment that was not reversed yet.",
    "AMOUNT_ALREADY_COMMITTED": "The adjustment's new total did not exceed the amount that was already committed.",
    "FOLLOWED_MISSING": "The transfer to commit, release, adjust or reverse had not taken effect.",
    "DEBIT_ACCOUNT_FROZEN": "The debit account was frozen. The workload freezes a few accounts briefly.",
    "CREDIT_ACCOUNT_FROZEN": "The credit account was frozen. The workload freezes a few accounts briefly.",
    "DEBITS_BLOCKED": "The account's debits were blocked. The workload blocks a wallet briefly.",
    "CREDITS_BLOCKED": "The account's credits were blocked. The workload blocks a wallet briefly.",
    "CREDIT_LIMIT_EXCEEDED": "The credit would have exceeded a maximum balance, which the workload sets briefly.",
    "CREDIT_ACCOUNT_CLOSED": "The credit account was closed. The workload closes and redacts a few accounts.",
    "CONDITION_FAILED": "A condition on a balance was not met. The workload tests balances while they change.",
    "CONDITION_ON_SPLIT_ACCOUNT": "A condition tested an account that the cluster had split during the run.",
    "PERIOD_LOCKED": "The payment's value date was in a locked day. The workload pays into days while it locks them.",
    "CHAIN_ABORTED": "A cross-group transaction was aborted because its route changed between two attempts.",
}
"""The explanation of each refusal that the workload can provoke, apart from reused ids."""


def explain_fault(kind: str) -> str:
    """Return a sentence that says what a fault of this kind did to the cluster."""
    return FAULT_EXPLANATIONS.get(kind, "This is your own --fault command or note.")


def explain_refusal(outcome: str) -> str:
    """Return a sentence that says what a refusal means and why it occurs in a chaos run."""
    if outcome in REFUSAL_EXPLANATIONS:
        return REFUSAL_EXPLANATIONS[outcome]
    if outcome.startswith(ID_REUSED_PREFIX):
        return "The id already belonged to a different transfer. The workload reuses ids on purpose."
    if outcome in EXTERNAL_REFUSALS:
        return "The account was closed or limited from outside the run."
    return "The workload should not cause this refusal. `posting-engine errors outcomes` describes it."
