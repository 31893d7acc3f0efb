"""The upgrade gate, which keeps a format or a message away from every process whose release cannot read it.

Each release has a level (`levels`), and each feature needs a level. Only this package compares the two:

- `log_gate` decides what a leader may log, from the levels of all readers of its group's log.
- `peer_gate` decides what may be sent to another replica or group, from the level that this peer has shown.
"""
