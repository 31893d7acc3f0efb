"""Serves the read RPCs of one group, each from one module. The other modules hold the parts that these modules use.

| RPC | Module |
|---|---|
| GetAccounts | `account_batches` |
| ListAccounts | `account_search` |
| ListAccountChanges | `account_changes` |
| GetTransfers | `transfers` |
| GetChain | `chains` |
| GetTransferHistory | `history` |
| GetTransferBalances | `receipts` |
| ListTransfers | `list_batches` |
| ListEntries | `statement_batches` |
| GetBalanceAt | `past_balances` |
| ListOpen | `open_list` |
| SumAccounts | `account_sums` |
| ReadCallers | `transfer_callers` |
| SumEntries | `entry_sums` |
| ReportDay | `day_report` |
"""
