"""An explicit-state model of the cross-group protocol, built around the engine's own driver and state tables.

docs/concepts/groups.md outlines the protocol. Run the model with `python -m tests.model [part of a title]`.

Four abstractions keep the state space small while covering network faults and crashes:

1. A group is a linearizable log, so each delivered command is one log record and one atomic step. A crash appears only
   as a lost response, because replication is checked elsewhere.
2. Every state that a group ever reported stays available. At any time, a driver may act on any one reported state per
   group, or on none. One successor relation thus covers loss, delay, duplication, reordering, unavailable groups,
   router crashes and any number of routers per id. A command without effect is not a step.
3. There is no clock. A deadline may pass at any moment, or never.
4. Recovery is checked from every reachable state. All messages are dropped and all routers crash. The recovery workers
   then run, each from its own group's record, until nothing more is logged. They run once before any deadline and once
   with every deadline past.

The model uses the engine's own code for plans and digests (`engine.core.cross_group.plan`), state transitions
(`engine.core.cross_group.states`), the driver (`engine.core.cross_group.driver`) and the routing of split accounts
(`engine.core.split.buckets`). It has its own accounts, limits and validation (`ledger.py`, `judge.py`, `group.py`). It
leaves out replication, ledgers, closed accounts, `FORCE`, overflow, queues and clocks.

`runs.py` adds runs and settlements, the cheap form of the protocol for plain posts. `waits.py` is a separate model of
balance locks and deadlocks.

Each protocol rule is a switch in `rules.py`. With all rules on, every scenario satisfies the invariants. Turning one
off injects a bug, and the model prints the shortest trace to the resulting violation.
"""
