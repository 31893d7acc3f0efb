"""Runs: the cheap form of cross-group commit for plain posts. Read docs/internals/cross-group.md first.

**The problem.** An ordinary step carries a digest, a plan and a response of its own, and the COMMIT step repeats the
whole transfer. That generality costs more than posting the transfer does. Most transfers between groups need none of
it, because they are *plain posts*: unlinked POSTs of a fixed amount that both groups accept.

**The steps.** A *run* is a sequence of plain posts between the same two groups, which share one 24-byte header.

1. Reserve. The router sends the debit group its RESERVE runs. The group reserves each amount that it can.
2. Decide. The router sends the reserved transfers to the credit group as DECIDE runs. The group posts each credit that
   it can. That is the permanent outcome, and the caller receives it.
3. Settle. The router sends the debit group *settlements*. A settlement names a range of that group's journal, and the
   group commits the transfers that it reserved there.

A run can only accept a transfer or *skip* it. A group skips a transfer if it knows the id, would refuse the transfer,
cannot judge it yet, or has no transit account for it. It stores nothing for a skipped transfer, and the router repeats
that step in its ordinary form. Refusals, retries and conflicts therefore have a single implementation.

**The invariant.** An accepted transfer has exactly the effect and the journal row of the ordinary step, so everything
that reads the journal or recovers a transaction works unchanged. The only difference is that no digest is stored. It
is computed from the journal row if an ordinary step needs it.

A settlement has no digest to check, so it must prove in another way that it means this transfer. It commits an open
transaction only if the journal position, the time of the RESERVE row and the coordinator all match. The time is needed
because a cluster that was restored to an earlier point uses the same positions again for other transfers.

**After a crash.** A transfer that a run reserved is an ordinary open transaction. The recovery worker finishes it with
ordinary steps, and a settlement that arrives afterwards changes nothing.

**Example.** Alice has 100 in group 0. One call pays 60, 70 and 30 from her account to three accounts in group 1.

- Group 0 reserves 60 at position 500, skips 70, and reserves 30 at position 501.
- Group 1 posts 60 and 30, and the router settles the range of 2 transfers from position 500.
- The router sends an ordinary RESERVE step for the 70. Group 0 refuses it after the other two are settled.

**Modules.** `request` and `results` define the messages, and `engine.core.cross_group.rounds` builds them in a router.
`kernel` and `apply` apply them in a group, and `engine.core.cross_group.model.runs` states the same rules in plain
Python.
"""
