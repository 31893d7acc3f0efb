"""Lets the server of a payment plan again under the same id, if the state that it has read is out of date.

**The problem.** A server computes the legs of some payments from balances, or from the remaining amounts of earlier
transfers. Any transfer or expiry can change that state before the legs arrive. The ledger would then refuse the legs
permanently, although other legs would post the same request.

**The steps.**

1. The server posts the legs with a `PlanFlag` that names the state. A leader logs that flag for the rows' caller.
2. A group stores no refusal that a change of this state can explain (`is_outdated`). A local chain gets the outcome
   WITHDRAWN, and leaves no row. A cross-group chain is withdrawn (`engine.core.cross_group.withdrawal`), and its router
   then reports the same outcome. Recovery workers repeat the flag of the prepare.
3. The server reads the state again. If that state leads to the same legs, the refusal was real, and the server posts
   those legs without the flag.
4. Otherwise the server claims the ids of its first legs, stores the fact that it has done so, and goes on with step 1.
   The new legs have the flag `REPLANNED`, because a claim of their own would contradict the first one.

**The invariant.** Two plans of one request never both post. Both have a leg with the request's id, and one group sees
both, which is the coordinator of the reservation or the home of the source. The plans of a refund need not share a
group, so a refund gets other legs only if its earlier legs can never post.

**After a crash.** A withdrawn plan has no outcome, and holds no money. The caller's retry continues with step 1.

**Example.** A hold has 40 from a gift card and 60 from a wallet, and a commit of 30 is planned from the gift card.
`PostTransfers` commits 20 of the gift card first. The group withholds AMOUNT_EXCEEDS_RESERVATION, and the server then
posts 20 from the gift card and 10 from the wallet.
"""

from enum import IntFlag
from typing import Final

from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome


class PlanFlag(IntFlag):
    """The facts about the plans of some rows. The first two are caller flags of the log, so never renumber them."""

    FROM_ORIGINALS = 16
    """The dependent transfers were planned from the state of their originals."""
    FROM_FUNDS = 32
    """The posts and reservations were planned from the balances of their sources."""
    REPLANNED = 64
    """The ids are claimed already, and may have withdrawn attempts with other legs."""
    HOME_ROUTE = 128
    """Chains run in the home groups of their accounts, because plans with other accounts could meet in no bucket."""


WITHHOLDING_FLAGS: Final = int(PlanFlag.FROM_ORIGINALS | PlanFlag.FROM_FUNDS)
"""The flags that make a group withhold refusals."""


def is_outdated(flags: int, kind: int, refusal: Outcome, *, is_participant: bool) -> bool:
    """Return whether a group must withhold the refusal of a transfer. `engine.core.kernel.replanning` is compiled.

    A participant does not know how much of an original is reversed. It sees a concurrent reversal as missing funds.
    """
    if kind <= Kind.RESERVE:
        return bool(flags & PlanFlag.FROM_FUNDS) and refusal in (Outcome.INSUFFICIENT_FUNDS, Outcome.CONDITION_FAILED)
    has_no_funds = refusal in (Outcome.INSUFFICIENT_FUNDS, Outcome.CREDIT_LIMIT_EXCEEDED)
    has_changed = Outcome.RESERVATION_ALREADY_COMMITTED <= refusal <= Outcome.AMOUNT_ALREADY_COMMITTED
    return bool(flags & PlanFlag.FROM_ORIGINALS) and (
        has_changed or refusal is Outcome.TOTAL_DIFFERS or (has_no_funds and is_participant and kind == Kind.REVERSE)
    )
