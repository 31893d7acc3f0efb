"""Posts a batch of transfers, within groups and between them. docs/internals/cross-group.md describes the protocol.

Start with `pipeline`, whose methods are the stages. `batch` holds one batch with the state of each row, and
`transitions` has the table of next stages. Two kinds of *carriers* send the rows:

- `rounds` carries all but the smallest batches, together with those of other calls.
- Drivers carry small batches, and the transactions that leave their rounds (`round_call`). `local_driver` posts within
  one group, and `router.cross_group.transactions` between groups.

`batch_order` keeps a transfer from being refused for lack of something that an earlier transfer of its batch supplies.
`background_work` tracks work that outlives its request.
"""
