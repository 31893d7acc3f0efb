"""Serves the read RPCs of one group: accounts, transfers, statements, open items, day reports and audits."""
