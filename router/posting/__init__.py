"""Posts a batch of transfers across groups, and drives the two-phase commit of transfers that span groups.

**The problem.** Each group has its own replicated log, so no single log record can debit an account in one group and
credit an account in another. The router must make such a transfer atomic and safe to retry, although it stores nothing
and can crash at any time.

**Terms.** A *transaction* is one transfer or one chain of linked transfers. Its *coordinator* is the home group of the
last credit account, or the original transfer's coordinator for a commit, release or reversal. Its other groups are
*participants*. RESERVE, COMMIT and RELEASE name both protocol steps (`Step`) and kinds of transfer (`Kind`). Below,
capitals mean the steps, and the kinds of transfer are called a reservation, a commit and a release.

**The steps.** `engine.core.cross_group` holds the rules, and `engine.rpc.cross_group` sends the messages.

1. The router sends RESERVE to each participant, which validates its side and reserves the amount, or refuses.
2. If all participants have prepared, the router sends DECIDE to the coordinator, which posts its side or refuses. If a
   participant refused, the router sends ABORT instead. The coordinator's log record is the permanent outcome.
3. The router sends COMMIT or RELEASE to each prepared participant. If the caller asked for a reservation, HOLD replaces
   COMMIT. Any step that the response does not wait for is sent in the background.

The coordinator also decides when a caller's reservation expires, and EXPIRE then tells each participant.

**The response.**

- POSTED waits until every credited group has the money, which for a plain transfer is true after step 2.
- A reversal waits for the original payer's group, and a commit waits for the groups of both accounts.
- POSTED waits for every participant if the transaction opens a reservation or returns reserved money.
- A refusal waits only until every group has the ids on record. It can reach the caller before RELEASE is sent, so the
  payer's money may stay reserved briefly.

**The invariant (I9).** All legs take effect or none does, because only the coordinator decides, it decides once, and it
posts only amounts that the participants have reserved. Groups ignore repeated and late steps, so every step can be
retried.

**Limits.**

- A retry of the same transfer posts once. If one id is used for two different transfers with no group in common, both
  can post, unless one router recently sent both (see `router.cross_group.claims`).
- A transfer can overtake an earlier transfer of its batch, but a router does not let it be refused for lack of
  something that the earlier transfer supplies (`router.posting.batch_order`).
- A cross-group chain fails without being logged if it touches more than 16 groups, or if its legs depend on the amounts
  of balancing legs in several groups (`router.cross_group.coordinator_choice`).

**After a crash.** A caller without a response retries the same id through any router. The groups respond with their
logged states, and that router continues from there. Without a retry, the recovery worker on each participant's leader
finishes the transaction after a grace period. If a step may have been logged, the router reports an error as "outcome
unknown" and never as "not posted".

The router gives each transaction an *abort deadline*, which is the request's deadline but at least 30 s away. After
that deadline, a recovery worker aborts a transaction of three or more groups if a participant has still not prepared.
With any number of groups, the worker aborts a transaction for which a split account's bucket stays underfunded past the
abort deadline. It also ends the victim of a deadlock: it aborts a single transfer, and withdraws a chain.

**Example.** Alice has 100 in group 0 and pays 30 to Bob in group 1. RESERVE leaves her with a balance of 100, of which
70 is available. DECIDE credits 30 to Bob against group 1's transit account, and the caller receives POSTED. COMMIT then
moves her reserved 30 to group 0's transit account, which leaves a balance of 70. If the router crashes before COMMIT,
group 0's recovery worker repeats DECIDE, learns that the transfer is posted, and commits.

**The two posting paths.** `dispatch` finds the groups of each transfer, and runs both paths concurrently through the
groups' lanes:

- Within a group (`local_driver`): the group posts the transfer or chain in one log record. A payment with split
  accounts runs here if its other accounts share a group, unless its originals ran elsewhere
  (`router.cross_group.original_search`).
- Between groups (`router.cross_group.transactions`): each transfer or chain gets a plan (`router.cross_group.planning`)
  and a driver.

Many plain posts travel on both paths as arrays (`array_posts`, `array_queue`). So do many simple chains,
reservations and dependent transfers between groups (`array_transactions`), and many replays or id conflicts
(`router.cross_group.stored_outcomes`). The arrays leave every unusual transfer to the modules above.

**Other modules.** `router.cross_group.claims` detects one id being used for different transfers in unrelated groups, if
this router sends both. `background_work` keeps track of work that outlives its request. `batch_results` collects the
outcomes, and `network` holds the context that the paths share.
"""
