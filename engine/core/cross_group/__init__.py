"""The rules of cross-group commit, which posts transfers atomically if their accounts are in different groups.

docs/internals/cross-group.md describes the protocol: its steps, its recovery after a crash and its limits. Read that
page first. This package has no I/O. `engine.commit_driver` sends the steps, and `engine.service.cross_group` logs
them.

A *transaction* is one transfer or one chain, and each of its transfers is a *leg*. RESERVE, COMMIT and RELEASE name
both protocol steps (`Step`) and kinds of transfer that a caller can send (`Kind`). In this package, capitals mean the
steps, and the kinds of transfer are called a reservation, a commit and a release.

Start with these modules:

- `plan`: which group runs each side of each leg, and which group is the coordinator.
- `states`: the state that a group logs for a transaction, and the effect of each step on that state.
- `driver`: which steps come next, and when the caller may receive the outcome.
- `model` and `kernel`: the effect of the steps on balances, as a specification and as compiled code.
- `runs`: the cheaper form of the same steps for plain posts.
- `rounds`: the compiled form of `driver`, with which a router sends the usual steps of many transactions at once.
- `resolve_outcome`: how a read determines a transfer's outcome from the records of several groups.
"""
