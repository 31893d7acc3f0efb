"""Injects faults into a cluster, at most one per group at a time, and repairs each fault afterwards.

- `kinds` names the faults.
- `injector` schedules the faults in changing mixtures, with quiet periods in between.
- `processes` kills and freezes processes, and runs the tester's own commands.
- `folders` deletes data folders and flips bits in them.
- `delays` slows or hangs disks and connections, which `proxy` carries.
- `bad_machine` simulates full or failing disks and wrong clocks.
"""
