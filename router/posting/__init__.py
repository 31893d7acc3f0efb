"""Posts a batch of transfers, within groups and between them. docs/internals/cross-group.md describes the protocol.

A router stores nothing. If a step may have been logged, the router therefore reports an error as "outcome unknown" and
never as "not posted".

Start with `dispatch`, which finds the groups of each transfer, and chooses how the batch travels:

- `rounds` carries all but the smallest batches, together with those of other calls.
- Drivers carry small batches, and the transactions that leave their rounds (`round_call`). `local_driver` posts within
  one group, and `router.cross_group.transactions` between groups.

`batch_order` keeps a transfer from being refused for lack of something that an earlier transfer of its batch supplies.
`batch_results` collects the outcomes, `background_work` tracks work that outlives its request, and `network` holds the
context that all of them share.
"""
