"""Injects faults into a cluster, at most one per group at a time, and repairs each fault afterwards.

- `injector` schedules the faults in changing mixtures, with quiet periods in between.
- `processes` kills and freezes processes, and runs the tester's own commands.
- `folders` deletes data folders and flips bits in them.
- `machines` puts processes into network namespaces, so that they can be partitioned.
- `bad_machine` simulates failing disks and wrong clocks.
"""
