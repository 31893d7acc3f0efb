- name: a page cursor resumes in a later call
  cases: [{list: statement}, {list: search}]
  steps:
    - batch: {transfers: [[$first, $bank, $alice, 1.00], [$second, $bank, $alice, 2.00], [$third, $bank, $alice, 3.00]]}
    - page: {list: $list, account: $alice, count: 2}
      expect: {rows: [{id: $first}, {id: $second}]}
      save: {cursor: [cursor]}
    - {page: {list: $list, account: $alice, count: 2, cursor: $cursor}, expect: {rows: [{id: $third}], cursor: ""}}
    - {page: {list: $list, account: $alice, count: 2, cursor: damaged}, expect: {error: invalid}}

- name: a velocity limit can be set, changed and removed
  steps:
    - create_account: {id: $card, day_max: 10.00}
    - {post: {transfer: [$new, $card, $shop, 10.01]}, outcome: DEBIT_DAY_MAX_EXCEEDED}
    - update_account: {account: $card, day_max: 20.00}
    - update_account: {account: $card, description: An update keeps a limit that it does not name}
    - {balance: {account: $card}, expect: {balance: {left_today: 20.00}}}
    - update_account: {account: $card, day_max: none}
    - post: {transfer: [$new, $card, $shop, 99.00]}

- name: a past balance follows booking times or value dates
  steps:
    - post: {transfer: [$new, $bank, $shop, 3.00, {effective_at: "2021-03-01T00:00:00Z"}]}
    - {balance_at: {account: $bank, at: "2021-03-01T00:00:00Z", basis: VALUE}, expect: {posted: -3.00}}
    - {balance_at: {account: $bank, at: "2021-02-28T23:59:59Z", basis: VALUE}, expect: {posted: 0.00}}
    - {balance_at: {account: $bank, at: "2021-03-01T00:00:00Z", basis: BOOKED}, expect: {posted: 0.00}}

- name: a batch in strict order keeps its order across groups
  steps:
    - batch:
        transfers: [[$first, $shop, $bank, 1.00], [$second, $bank, $alice, 2.00], [$third, $bank, $shop, 3.00], [$last, $bank, $alice, 4.00]]
        strict_order: true
    - {statement: {account: $bank}, expect: {entries: [{id: $first}, {id: $second}, {id: $third}, {id: $last}]}}

- name: a named subscription resumes at the unfinished event, also in another client
  except: [http]
  steps:
    - batch: {transfers: [[$first, $bank, $alice, 1.00], [$second, $bank, $alice, 2.00], [$third, $bank, $alice, 3.00]]}
    - {events: {account: $alice, count: 2, subscription: $books}, expect: {events: [{id: $first}, {id: $second}]}}
    - {events: {account: $alice, count: 2, subscription: $books}, expect: {events: [{id: $second}, {id: $third}]}}
    - {copies: 2, together: [&last {events: {account: $alice, count: 1, subscription: $books}, expect: {events: [{id: $third}]}}]}
    - {<<: *last, by: reference}

- name: concurrent callers get their own results
  steps:
    - post: {transfer: [$earlier, $bank, $shop, 0.50]}
    - copies: 12
      together:
        - post: {transfer: [$new, $bank, $shop, 1.00, {metadata: {order: $new}}]}
        - chain: {transfers: [[$new, $bank, $alice, 2.00], [$new, $alice, $shop, 2.00]]}
        - {chain: {transfers: [[$new, $bank, $shop, 9.00], [$new, $alice, $shop, 99.00]]}, outcome: [CHAIN_FAILED, INSUFFICIENT_FUNDS]}
        - {chain: {transfers: [[$new, $bank, $shop, 9.00], [$new, $bank, $bank, 9.00]]}, expect: {error: invalid}}
        - {post: {transfer: [$new, $bank, $shop, 9.00, {metadata: {a=b: c}}]}, expect: {error: invalid}}
        - {post: {transfer: [$once, $bank, $shop, 0.25]}, expect: {id: $once, outcome: POSTED}}
        - {chain: {transfers: [[$first, $bank, $shop, 0.01], [$second, $bank, $shop, 0.02]]}, cause: POSTED}
        - {post: {transfer: [$earlier, $bank, $shop, 9.00]}, expect: {outcome: ID_REUSED_WITH_DIFFERENT_AMOUNT}}
        - {post: {transfer: [$earlier, $bank, $shop, 0.50]}, replayed: true}
        - {post: {transfer: [$earlier, $bank, $shop, 0.50, {balances: true}]}, expect: {credit_balance: 0.50}}
    - copies: 12
      together:
        - {balance: {account: $shop}, expect: {balance: {posted: 36.78}}}
        - {balance: {account: $bank}, expect: {balance: {posted: -36.78}}}
        - {balance: {account: $new}, expect: {balance: null}}
        - {lookup: {id: $once}, expect: {transfer: {moved: 0.25}}}
        - {lookup_chain: {id: $first}, expect: {transfers: [{id: $first}, {id: $second}]}}
        - {lookup_chain: {id: $new}, expect: {transfers: null}}
        - {page: {list: statement, account: $shop, count: 1}, expect: {rows: [{id: $earlier}]}}
        - {page: {list: search, account: $shop, count: 1}, expect: {rows: [{id: $earlier}]}}
        - {account_history: {account: $shop}, expect: {revisions: [{version: 1}]}}
        - {balance_at: {account: $bank, at: "2021-03-01T00:00:00Z", basis: BOOKED}, expect: {posted: 0.00}}
        - {find_accounts: {metadata: {customer: $new}}, expect: {accounts: []}}

- name: entries come per side and in order, and a cursor skips none
  steps:
    - reserve: {transfer: [$hold, $shop, $alice, 5.00]}
    - commit: {id: $capture, original: $hold, amount: 3.00}
    - post: {transfer: [$pay, $alice, $bank, 2.00]}
    - reverse: {id: $refund, original: $pay, amount: 0.50}
    - entries: {sources: [$alice, $bank], count: 5}
      expect:
        entries:
          - {id: $hold, account: $alice, side: CREDIT, change: 0.00}
          - {id: $capture, account: $alice, side: CREDIT, change: 3.00}
          - {id: $pay, account: $alice, side: DEBIT, change: -2.00}
          - {id: $pay, account: $bank, side: CREDIT, change: 2.00}
          - &refund {id: $refund, account: $alice, side: CREDIT, change: 0.50}
      save: {cursor: [entries, 4, cursor]}
    - entries: {sources: [$alice, $bank], count: 2, cursor: $cursor}
      expect: {entries: [*refund, {id: $refund, account: $bank, side: DEBIT, change: -0.50}]}
