"""The commands for accountants: the chart of accounts, financial statements and the period lock."""
