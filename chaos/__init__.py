"""Black-box fault testing of a running cluster, as used by `posting-engine chaos`.

- `workload` sends requests to any running cluster through the public client.
- `fault_injection` injects faults into a local cluster, or runs the tester's own fault commands.
- `history` records every request and response in a JSON Lines file.
- `judge` checks the history against the ledger's promises. It imports nothing from the engine or the client.
- `serial_order` searches for a serial order of concurrent operations, under any rules.
- `report` presents the result as text, as JSON and as an HTML page with a timeline.
"""
