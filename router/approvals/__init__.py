"""Runs a command only after a second caller has approved it.

**The problem.** One person must not be able to move money or widen rights alone. Routers keep no state, and can crash
between an approval and its command.

**The steps.**

1. A router validates a proposed command and lists the rights that it needs (`commands`).
2. The first group logs the proposal if its proposer has those rights (`engine.core.proposal_rules`).
3. The first group logs the approval if another caller names the proposal's digest, and both still have their roles.
4. A router runs the command under both names, with only the listed rights (`runner`).
5. The first group logs the outcomes, and drops the command.

**The invariant.** A command runs only after step 3, which is final. Step 4 may run any number of times, and takes
effect once. Transfers and account commands have their own ids. A change of settings has none, so the first group logs
it in the same record that marks the proposal as applied.

**After a crash.** A retry of the approval repeats steps 4 and 5. Every router also does so by itself, for as long as
the first group reports a pending proposal.

**Example.** Alice proposes a payout, and Bob approves it. The router posts it, and crashes. Another router finds the
approved proposal, and posts the transfer again. It gets the stored outcome, which it logs in step 5.
"""
