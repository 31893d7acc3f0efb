"""Cross-group commit: the protocol that posts transfers atomically when their accounts live in different groups.

**The problem.** Each group has its own replicated log, so no single log record can debit an account in one group and
credit an account in another. Messages can be lost, repeated or reordered, and any process can crash. The money must
still move in every group or in none, and a retry must not move it again.

**Terms.** A *transaction* is one transfer or one chain of linked transfers, and each transfer is a *leg*. Its *plan*
assigns both sides of every leg to a group. The *coordinator* is the group that decides the outcome: the home group of
the last leg's credit account. A commit, release or reversal instead inherits the coordinator of its original transfer.
The other groups of the plan are *participants*. A *driver* sends the steps; it is a router or a group's recovery
worker, and it stores nothing. Each group books the far side of a leg on a *transit account*, so that its own debits and
credits always balance.

RESERVE, COMMIT and RELEASE name both protocol steps (`Step`) and kinds of transfer that a caller can send (`Kind`). A
transfer of any kind goes through the same protocol. Below, capitals mean the steps, and the kinds of transfer are
called a reservation, a commit and a release.

**The steps.** The protocol is two-phase commit in which the coordinator's vote is also the decision.

1. Prepare. The driver sends RESERVE to every participant. A participant validates its legs and reserves the amounts, or
   refuses, and logs the result.
2. Decide. If every participant has prepared, the driver sends DECIDE to the coordinator. The coordinator posts its own
   legs, or refuses, in one log record. That record is the permanent outcome. If a participant refused, the driver sends
   ABORT instead, and the coordinator logs the refusal.
3. Apply. The driver reports the decision to each participant. COMMIT posts the prepared amounts and RELEASE returns
   them. HOLD replaces COMMIT if the caller asked for a reservation. After a refusal, ABORT makes a participant that
   never saw the transaction record its ids as refused.

The coordinator also decides when a caller's reservation expires. EXPIRE then tells each participant, which never ends
the reservation by its own clock.

**The response.** The caller can receive the outcome before step 3 has finished:

- POSTED waits until every credited group has the money. A plain transfer credits only the coordinator, so its response
  follows step 2.
- A reversal waits for the original payer's group, and a commit waits for the groups of both accounts.
- POSTED waits for every participant if the transaction opens a reservation or returns reserved money.
- A refusal waits only until every group of the plan has the ids on record. It can reach the caller before RELEASE
  reaches a participant, so the payer's money may stay reserved briefly.

**The invariant (I9).** All legs take effect or none does. This holds because the coordinator's first logged decision is
permanent, the coordinator posts only amounts that every participant has prepared, and a participant commits or releases
only as the coordinator decided. A group ignores a step that does not fit its logged state and responds with that state,
so any number of drivers can work on one transaction at once.

**Limits.**

- A retry of the same transfer posts once. However, a group knows only the ids of its own transfers. If one id is used
  for two different transfers with no group in common, both can post, unless one router recently sent both or the
  cluster has `unique_ids` (`engine.core.cross_group.id_claims`).
- A transfer can overtake an earlier transfer of a large batch, but a router does not let it be refused for lack of
  something that the earlier transfer supplies (`router.posting.batch_order`).
- A cross-group chain fails without being logged if it touches more than 16 groups, has a balancing leg, commits or
  reverses "the whole remaining amount", or has original transfers with different coordinators (`plan.PlanFault`). If
  one of its original transfers is also unknown, the chain is logged as refused instead.

**After a crash.** If a replica crashes, the group's next leader has the state, because every step is replicated before
its response. If the router crashes, the caller can retry the same id through any router, which resumes from the groups'
states. Without a retry, the recovery worker on each participant's leader drives the open transaction after a grace
period. While the coordinator is unavailable, the prepared money stays reserved.

A transaction's *abort deadline* is the request's deadline, but at least 30 s after the router began to post it. After
that deadline, the worker asks the coordinator to abort if another participant has still not prepared. With two groups
there is no other participant, so lateness alone never causes an abort. With any number of groups, the worker aborts a
transaction for which a split account's bucket stays underfunded past the abort deadline. A transaction that could
deadlock with an older one is withdrawn and runs again (`withdrawal`).

**Example.** Alice has 100 in group 0 and pays 30 to Bob, who has 0 in group 1. Group 1 is the coordinator::

    step                Alice              transit in 0    transit in 1    Bob
    RESERVE to group 0  100, 30 reserved   0, 30 reserved    0               0
    DECIDE to group 1   100, 30 reserved   0, 30 reserved  -30              30    the caller receives POSTED
    COMMIT to group 0    70                30              -30              30

If the router crashes after DECIDE, the recovery worker of group 0 sends DECIDE again. Group 1 logs nothing and responds
POSTED, and the worker commits. If Bob's account is closed, group 1 refuses, and RELEASE frees Alice's 30.

**Who sends the steps.** Routers and recovery workers share one driver (`engine.rpc.cross_group`). Arrays of plain posts
travel in a cheaper form of the same steps (`engine.core.cross_group.runs`). `step_arrays` builds a driver's steps for
many simple transactions at once.

**Modules.** Read `plan` (which group runs what), `states` (what a group logs) and `driver` (which step comes next)
first. `batched_transactions` and `digests` hash arrays of transfers. `step_record`, `step_summary` and `step_responses`
define the encodings. `required_funds` computes what a chain must reserve, and `resolve_outcome` tells readers how a
transfer ended. docs/internals/cross-group.md gives the reasons for the design.
"""
