"""Posts a batch of transfers, within groups and between them.

docs/internals/cross-group.md describes the two-phase commit between groups, and how a router keeps the order of a
batch. A router stores nothing. If a step may have been logged, the router therefore reports an error as "outcome
unknown" and never as "not posted".

Start with `dispatch`, which finds the groups of each transfer and runs both posting paths concurrently:

- Within a group (`local_driver`): the group posts the transfer or chain in one log record. A payment with split
  accounts runs here if its other accounts share a group, unless its originals ran elsewhere
  (`router.cross_group.original_search`).
- Between groups (`router.cross_group.transactions`): each transfer or chain gets a plan (`router.cross_group.planning`)
  and a driver.

Many plain posts travel on both paths as arrays (`array_posts`, `array_queue`). So do many simple chains,
reservations and dependent transfers between groups (`array_transactions`), and many replays or id conflicts
(`router.cross_group.stored_outcomes`). The arrays leave every unusual transfer to the modules above.

`batch_order` keeps a transfer from being refused for lack of something that an earlier transfer of its batch supplies.
`batch_results` collects the outcomes, `background_work` tracks work that outlives its request, and `network` holds the
context that the paths share.
"""
