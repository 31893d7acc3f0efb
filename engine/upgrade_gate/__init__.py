"""The upgrade gate, which keeps a format or a message away from every process whose release cannot read it.

Each release has a level (`levels`), and each feature needs a level. Only this package compares the two:

- `log_gate` decides what a leader may log, from the levels of all readers of its group's log.
- `peer_gate` decides what may be sent to a group, from the level that this group has reported.

Only the previous release may run together with this release. A process of a lower level is refused as soon as it shows
that level (`levels.is_too_old`), so no older feature needs a check.
"""
