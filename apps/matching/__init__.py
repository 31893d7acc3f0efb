"""Reconciles a ledger account with the statements of the bank or payment provider that holds its money.

The problem: the ledger and the bank record the same payments independently. The bank reports them days later, in files
that overlap, repeat or change format, and sometimes as one sum or net of fees. The differences must be found and
corrected without booking any payment twice.

A *line* is a booking in a statement. An *entry* is a posted transfer on our account. An *item* is a set of lines and
entries that does not reconcile.

1. Parse the file and check that its lines add up to its balances (`reader` and one module per format).
2. Work out which lines are new (`deduplicate`, `duplicate_lines`), and refuse the file if its opening balance shows
   that a statement is missing.
3. Post each new line as a transfer in a separate statement ledger (`statement_ledger`).
4. Link lines and entries by reference, and give each a state (`matcher`). Equal amounts and sums are only suggestions
   (`suggestions`).
5. The user resolves each open item. `match accept` records that a line and some entries are the same payment. `match
   repair` posts the difference to our account, after `repair_checks` has looked for the money elsewhere.

The invariant: each line is stored exactly once, so the bank's lines add up to the last imported closing balance. States
are never stored. They are a pure function of the lines, the entries and the accepted matches, and only a repair changes
our account.

After a crash, run the same command again. There is no local state, and the ids of lines, accepted matches and repairs
are derived from their contents, so the engine ignores the transfers that it already has.

Example: our account has the entries INV-1001 for 100.00 and INV-1002 for 250.00. A statement opens at 0.00 and closes
at 343.00, with the lines INV-1001 for 100.00, INV-1002 for 248.00 and an account fee of -5.00. INV-1001 is `matched`,
INV-1002 is `amount differs` by -2.00, and the fee is `missing here`. Two repairs move 2.00 and 5.00 to a fee account.
Our balance is then 343.00, like the bank's.
"""
