- name: a lookup finds a transfer whichever account it names, and reports unknown ids
  steps:
    - post: {transfer: [$pay, $bank, $shop, 2.50]}
    - lookup: {id: $pay}
      expect: &payment {transfer: {id: $pay, debit: $bank, credit: $shop, moved: 2.50, kind: POST, outcome: POSTED}}
    - {lookup: {id: $pay, account: $bank}, expect: *payment}
    - {lookup: {id: $pay, account: $shop}, expect: *payment}
    - {lookup: {id: $pay, account: $new}, expect: *payment}
    - {lookup: {id: $new}, expect: {transfer: null}}
    - {balance: {account: $new}, expect: {balance: null}}

- name: a statement has running balances and value dates
  steps:
    - post: {transfer: [$sale, $bank, $shop, 3.00, {effective_at: "2031-03-01T12:30:00Z"}]}
    - post: {transfer: [$payout, $shop, $alice, 4.25]}
    - statement: {account: $shop}
      expect:
        entries:
          - &sale {id: $sale, side: CREDIT, amount: 3.00, balance: 3.00, effective_at: "2031-03-01T12:30:00Z"}
          - &payout {id: $payout, side: DEBIT, amount: 4.25, balance: -1.25}
    - {statement: {account: $shop, newest_first: true}, expect: {entries: [*payout, *sale]}}

- name: a search finds transfers by reference or account
  steps:
    - post: {transfer: [$first, $bank, $shop, 1.00, &wage {reference: Lohn März & Co $bank}]}
    - post: {transfer: [$other, $bank, $alice, 2.00]}
    - post: {transfer: [$last, $bank, $alice, 3.00, *wage]}
    - {search: *wage, expect: {transfers: [{id: $first}, {id: $last}]}}
    - {search: {account: $alice}, expect: {transfers: [{id: $other}, {id: $last}]}}

- name: a capture and its refund inherit the reference of the reservation
  steps:
    - reserve: {transfer: [$hold, $bank, $shop, 5.00, {reference: order $bank}]}
    - commit: {id: $capture, original: $hold, amount: 3.00}
    - reverse: {id: $refund, original: [$capture, $bank, $shop, 3.00], amount: 1.00}
    - {search: {reference: order $bank}, expect: {transfers: [{id: $hold}, {id: $capture}, {id: $refund}]}}
    - statement: {account: $shop}
      expect: {entries: [{id: $capture, reference: order $bank}, {id: $refund, reference: order $bank}]}

- name: a search finds transfers by code and time
  steps:
    - {post: {transfer: [$first, $bank, $shop, 0.01, {code: $code}]}, by: reference}
    - {post: {transfer: [$second, $bank, $alice, 0.01, {code: $code}]}, by: reference}
    - {post: {transfer: [$third, $shop, $bank, 0.01, {code: $code}]}, by: reference}
    - post: {transfer: [$new, $bank, $shop, 1.00]}
    - {search: {code: $code, since: "2020-01-01T00:00:00Z"}, expect: {transfers: [{id: $first}, {id: $second}, {id: $third}]}}
    - {search: {code: $code, since: "2200-01-01T00:00:00Z"}, expect: {transfers: []}}

- name: a name search ignores case and accents, and finds any word
  steps:
    - {create_account: &zoe {id: $zoe, name: Zoë w$code}, by: reference}
    - {create_account: &cafe {id: $cafe, name: w$code Café}, by: reference}
    - {find_accounts: {name: ZOE w$code}, expect: {accounts: [*zoe]}}
    - {find_accounts: {name: w$code cafe*}, expect: {accounts: [*cafe]}}
    - {find_accounts: {name: "*w$code"}, expect: {accounts: [*zoe, *cafe]}}

- name: metadata is stored, searchable and compared in a retry
  steps:
    - post: {transfer: [$pay, $bank, $shop, 1.00, {metadata: &pairs {order: $bank, Käufer 🧾: a=b & "c", note: ""}}]}
    - post: {transfer: [$other, $bank, $alice, 2.00, &order {metadata: {order: $bank}}]}
    - post: {transfer: [$pay, $bank, $shop, 1.00, {metadata: {note: "", Käufer 🧾: a=b & "c", order: $bank}}]}
      replayed: true
    - {post: {transfer: [$pay, $bank, $shop, 1.00, *order]}, expect: {outcome: ID_REUSED_WITH_DIFFERENT_REFERENCE}}
    - {lookup: {id: $pay}, expect: {transfer: &annotated {id: $pay, metadata: *pairs}}}
    - {statement: {account: $shop}, expect: {entries: [*annotated]}}
    - {events: {account: $shop, count: 1}, expect: {events: [*annotated]}}
    - {search: {metadata: *pairs}, expect: {transfers: [*annotated]}}
    - {search: *order, expect: {transfers: [*annotated, {id: $other}]}}

- name: totals add up accounts by name or code
  steps:
    - {create_account: {id: $ann, name: "Sellers $bank:Ann", code: $code}, by: reference}
    - {create_account: {id: $ben, name: "Sellers $bank:Ben", code: $code}, by: reference}
    - post: {transfer: [$new, $bank, $ann, 2.50]}
    - post: {transfer: [$new, $ben, $shop, 184467440737095516.16]}
    - totals: {name: "Sellers $bank:*"}
      expect: &sums
        ledgers:
          - {ledger: EUR, accounts: 2, debit_balance: 184467440737095516.16, credit_balance: 2.50, balance: -184467440737095513.66}
    - {totals: {code: $code}, expect: *sums}
    - {totals: {code: $code, at: "2020-01-01T00:00:00Z"}, expect: {ledgers: []}}

- name: totals can have a line per account code
  steps:
    - {create_account: {id: $ann, name: "Books $bank:Ann", code: 210}, by: reference}
    - {create_account: {id: $cash, name: "Books $bank:Cash", code: 100}, by: reference}
    - {create_account: {id: $ben, name: "Books $bank:Ben", code: 210}, by: reference}
    - post: {transfer: [$new, $cash, $ann, 9.00]}
    - post: {transfer: [$new, $ben, $cash, 2.00]}
    - totals: {name: "Books $bank:*", by_code: true}
      expect:
        ledgers: [{accounts: 3}]
        codes:
          - {ledger: EUR, code: 100, accounts: 1, debit_balance: 7.00, balance: -7.00}
          - {ledger: EUR, code: 210, accounts: 2, debit_balance: 2.00, credit_balance: 9.00}

- name: events resume in the middle of a batch without gaps or repeats
  steps:
    - batch: {transfers: [[$first, $bank, $alice, 1.00], [$second, $bank, $alice, 2.00], [$third, $bank, $alice, 3.00]]}
    - events: {account: $alice, count: 2}
      expect: {events: [{id: $first, kind: POST, amount: 1.00}, {id: $second, kind: POST, amount: 2.00}]}
      save: {cursor: [events, 1, cursor]}
    - post: {transfer: [$fourth, $bank, $alice, 4.00]}
    - events: {account: $alice, count: 2, cursor: $cursor}
      expect: {events: [{id: $third, kind: POST, amount: 3.00}, {id: $fourth, kind: POST, amount: 4.00}]}
