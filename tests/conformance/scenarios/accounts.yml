- name: an update replaces the description or metadata, and keeps other settings
  steps:
    - create_account: {id: $wallet, no_overdraft: true, metadata: &first {customer: $wallet, tier: basic}}
    - {update_account: {account: $wallet, frozen: true, overdraft_limit: 500}, by: reference}
    - update_account: {account: $wallet, description: Main wallet}
    - {find_accounts: {metadata: *first}, expect: {accounts: [{id: $wallet, description: Main wallet, metadata: *first}]}}
    - update_account: {account: $wallet, metadata: &second {customer: $wallet, region: north}}
    - {find_accounts: {metadata: *second}, expect: {accounts: [{id: $wallet, description: Main wallet, metadata: *second}]}}
    - {find_accounts: {metadata: *first}, expect: {accounts: []}}
    - update_account: {account: $wallet, metadata: {}}
    - {find_accounts: {metadata: {customer: $wallet}}, expect: {accounts: []}}
    - balances: {$wallet: [0.00, 5.00]}
    - {post: {transfer: [$new, $wallet, $bank, 1.00]}, outcome: DEBIT_ACCOUNT_FROZEN}
    - events: {account: $wallet, count: 4, kind: UPDATE_ACCOUNT}
      expect:
        events:
          - {new_description: null, metadata: null}
          - {new_description: Main wallet, metadata: null}
          - {new_description: null, metadata: *second}
          - {new_description: null, metadata: {}}

- name: a block stops one direction, but not the capture of an earlier hold
  steps:
    - reserve: {transfer: [$hold, $shop, $bank, 4.00]}
    - update_account: {account: $shop, debit_block: Pfändung 17}
    - update_account: {account: $shop, description: An update keeps a block that it does not name}
    - {post: {transfer: [$new, $shop, $bank, 1.00]}, outcome: DEBITS_BLOCKED}
    - post: {transfer: [$new, $bank, $shop, 1.00]}
    - commit: {id: $new, original: $hold}
    - update_account: {account: $shop, debit_block: "", credit_block: Sanctions check}
    - {post: {transfer: [$new, $bank, $shop, 1.00]}, outcome: CREDITS_BLOCKED}
    - post: {transfer: [$new, $shop, $bank, 1.00]}
    - events: {account: $shop, count: 3, kind: UPDATE_ACCOUNT}
      expect:
        events:
          - controls: {debit_block: Pfändung 17, credit_block: null}
          - controls: {debit_block: null, credit_block: null}
          - controls: {debit_block: "", credit_block: Sanctions check}

- name: an account can get a maximum balance and a balance limit
  steps:
    - create_account: {id: $wallet, metadata: {customer: $wallet}, balance_max: 150.00}
    - {find_accounts: {metadata: {customer: $wallet}}, expect: {accounts: [{balance_max: 150.00}]}}
    - {post: {transfer: [$new, $bank, $wallet, 150.01]}, outcome: CREDIT_LIMIT_EXCEEDED}
    - update_account: {account: $wallet, balance_max: 0.00}
    - {post: {transfer: [$new, $bank, $wallet, 0.01]}, outcome: CREDIT_LIMIT_EXCEEDED}
    - post: {transfer: [$new, $wallet, $bank, 1.00]}
    - {update_account: {account: $wallet, no_overdraft: true}, outcome: LIMIT_BELOW_USE}
    - update_account: {account: $wallet, balance_max: none}
    - post: {transfer: [$new, $bank, $wallet, 201.00]}
    - update_account: {account: $wallet, no_overdraft: true}
    - {post: {transfer: [$new, $wallet, $bank, 200.01]}, outcome: INSUFFICIENT_FUNDS}
    - events: {account: $wallet, count: 3, kind: UPDATE_ACCOUNT}
      expect:
        events:
          - controls: {balance_max: 0.00, no_overdraft: false}
          - controls: {balance_max: none, no_overdraft: false}
          - controls: {balance_max: null, no_overdraft: true}

- name: a closed account is redacted from searches
  steps:
    - {create_account: {id: $ann, name: Ann $ann, metadata: {customer: $ann}}, by: reference}
    - {update_account: {account: $ann, redact: true}, expect: {error: invalid}}
    - update_account: {account: $ann, closed: true}
    - update_account: {account: $ann, redact: true}
    - {find_accounts: {name: Ann $ann}, expect: {accounts: []}}
    - {find_accounts: {metadata: {customer: $ann}}, expect: {accounts: []}}
    - {find_accounts: {statuses: [CLOSED]}, select: [accounts, -1], expect: {id: $ann, name: "", metadata: {}, redacted: true}}
    - events: {account: $ann, count: 2, kind: UPDATE_ACCOUNT}
      expect: {events: [{controls: {redacted: false}}, {controls: {redacted: true}}]}

- name: a search finds accounts by status and balance
  steps:
    - {create_account: {id: $rich, overdraft_limit: 500, metadata: &team {team: $bank}}, by: reference}
    - {create_account: {id: $overdrawn, overdraft_limit: 500, metadata: *team}, by: reference}
    - {create_account: {id: $frozen, overdraft_limit: 500, metadata: *team}, by: reference}
    - {create_account: {id: $blocked, overdraft_limit: 500, metadata: *team}, by: reference}
    - post: {transfer: [$new, $bank, $rich, 100.00]}
    - post: {transfer: [$new, $overdrawn, $bank, 2.50]}
    - update_account: {account: $frozen, frozen: true}
    - update_account: {account: $blocked, credit_block: Sanctions check}
    - find_accounts: {metadata: *team, statuses: [FROZEN, CREDITS_BLOCKED]}
      expect: &unused {accounts: [{id: $frozen}, {id: $blocked}]}
    - {find_accounts: {metadata: *team, statuses: [DEBITS_BLOCKED]}, expect: {accounts: []}}
    - {find_accounts: {metadata: *team, statuses: [ACTIVE]}, expect: {accounts: [{id: $rich}, {id: $overdrawn}]}}
    - {find_accounts: {metadata: *team, overdrawn: true}, expect: {accounts: [{id: $overdrawn}]}}
    - {find_accounts: {metadata: *team, ledger: EUR, balance_min: 100.00}, expect: {accounts: [{id: $rich}]}}
    - {find_accounts: {metadata: *team, ledger: EUR, balance_max: -2.50}, expect: {accounts: [{id: $overdrawn}]}}
    - {find_accounts: {metadata: *team, ledger: EUR, balance_min: -2.49, balance_max: 0.00}, expect: *unused}

- name: the history of an account has its changes and declined payments
  steps:
    - create_account: {id: $wallet, no_overdraft: true, debit_block: Identity check}
    - {post: {transfer: [$blocked, $wallet, $shop, 1.00]}, outcome: DEBITS_BLOCKED}
    - update_account: {account: $wallet, debit_block: ""}
    - post: {transfer: [$new, $bank, $wallet, 1.00]}
    - {post: {transfer: [$large, $wallet, $bank, 1.01]}, outcome: INSUFFICIENT_FUNDS}
    - update_account: {account: $wallet, frozen: true}
    - account_history: {account: $wallet}
      expect:
        revisions:
          - &creation {version: 1, changed: [], debit_block: Identity check, caller: ~127.0.0.1}
          - &lifting {version: 2, changed: [debit_block], debit_block: "", caller: ~127.0.0.1}
          - &freezing {version: 3, changed: [frozen], debit_block: null, caller: ~127.0.0.1}
    - {account_history: {account: $wallet, newest_first: true}, expect: {revisions: [*freezing, *lifting, *creation]}}
    - search: {account: $wallet, only_refusals: true}
      expect: {transfers: [{id: $blocked, outcome: DEBITS_BLOCKED}, {id: $large}]}
