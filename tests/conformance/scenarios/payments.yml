- name: amounts and negative balances are exact
  cases:
    - {amount: 0.07, shown: 0.07}
    - {amount: "5000", shown: 5000.00}
    - {amount: 184467440737095516.16, shown: 184467440737095516.16}
    - {amount: 850705917302346158658436518579420528.7, shown: 850705917302346158658436518579420528.70}
  steps:
    - post: {transfer: [$pay, $bank, $alice, $amount]}
    - {balances: {$alice: $shown}, by: reference}
    - balances: {$alice: [$shown, $shown], $bank: -$shown}
    - {lookup: {id: $pay}, expect: {transfer: {moved: $shown}}}
    - {statement: {account: $bank}, expect: {entries: [{amount: $shown, balance: -$shown}]}}
    - {events: {account: $bank, count: 1}, expect: {events: [{amount: $shown}]}}

- name: an invalid transfer is rejected and leaves its id unused
  steps:
    - {post: {transfer: [$pay, $bank, $shop, 0.001]}, expect: {error: invalid}}
    - {post: {transfer: [$pay, $bank, $shop, -1.00]}, expect: {error: invalid}}
    - {post: {transfer: [$pay, $bank, $shop, "0"]}, expect: {error: invalid}}
    - {post: {transfer: [$pay, $bank, $shop, "340282366920938463463374607431768211456"]}, expect: {error: invalid}}
    - {post: {transfer: [$pay, $bank, $bank, 1.00]}, expect: {error: invalid}}
    - post: {transfer: [$pay, $bank, $shop, 1.00]}

- name: a retry returns the stored outcome, and another amount is a conflict
  steps:
    - {post: {transfer: [$pay, $bank, $shop, 12.50]}, retry: true}
    - {post: {transfer: [$pay, $bank, $shop, 12.51]}, expect: {id: $pay, outcome: ID_REUSED_WITH_DIFFERENT_AMOUNT}}
    - balances: {$shop: 12.50}
    - {create_account: {id: $shop}, replayed: true}

- name: a refused transfer stays refused after the account is funded
  steps:
    - {post: {transfer: [$pay, $alice, $shop, 5.00]}, outcome: INSUFFICIENT_FUNDS}
    - post: {transfer: [$new, $bank, $alice, 5.00]}
    - {post: {transfer: [$pay, $alice, $shop, 5.00]}, outcome: INSUFFICIENT_FUNDS, replayed: true}
    - {lookup: {id: $pay}, expect: {transfer: {outcome: INSUFFICIENT_FUNDS, moved: 0.00}}}
    - balances: {$alice: 5.00}

- name: the transfers of a batch have independent outcomes
  steps:
    - post: {transfer: [$earlier, $bank, $alice, 10.00]}
    - batch: {transfers: [[$large, $alice, $shop, 99.00], [$earlier, $bank, $alice, 10.00], [$pay, $alice, $shop, 4.00]]}
      expect:
        results:
          - {id: $large, outcome: INSUFFICIENT_FUNDS, replayed: false}
          - {id: $earlier, outcome: POSTED, replayed: true}
          - {id: $pay, outcome: POSTED, replayed: false}
    - balances: {$alice: 6.00}

- name: a chain posts all of its legs or none, and any leg finds it
  steps:
    - chain: {transfers: [[$new, $bank, $alice, 10.00], [$new, $alice, $shop, 10.01]]}
      outcome: [CHAIN_FAILED, INSUFFICIENT_FUNDS]
    - balances: {$alice: 0.00}
    - {chain: {transfers: [[$first, $bank, $alice, 10.00], [$second, $alice, $shop, 9.00]]}, retry: true}
    - balances: {$alice: 1.00}
    - lookup_chain: {id: $first}
      expect: &legs {transfers: [{id: $first, moved: 10.00, outcome: POSTED}, {id: $second, moved: 9.00, outcome: POSTED}]}
    - {lookup_chain: {id: $second}, expect: *legs}
    - {lookup_chain: {id: $new}, expect: {transfers: null}}

- name: a reservation ends once
  cases:
    - {op: commit, amount: null, state: COMMITTED, committed: 40.00, left: 60.00}
    - {op: commit, amount: 4.00, state: COMMITTED, committed: 4.00, left: 96.00}
    - {op: release, amount: null, state: RELEASED, committed: 0.00, left: 100.00}
  steps:
    - post: {transfer: [$new, $bank, $alice, 100.00]}
    - reserve: {transfer: [$hold, $alice, $shop, 40.00]}
    - balances: {$alice: [100.00, 60.00]}
    - {lookup: {id: $hold}, expect: {transfer: {kind: RESERVE, state: OPEN, committed: 0.00, remaining: 40.00}}}
    - {$op: {id: $new, original: $hold, amount: $amount}, retry: true}
    - {commit: {id: $new, original: $hold}, outcome: RESERVATION_ALREADY_$state}
    - balances: {$alice: [$left, $left], $shop: $committed}
    - {lookup: {id: $hold}, expect: {transfer: {state: $state, committed: $committed, remaining: 0.00}}}

- name: a reservation can be raised and lowered
  steps:
    - post: {transfer: [$new, $bank, $alice, 50.00]}
    - reserve: {transfer: [$hold, $alice, $shop, 40.00]}
    - adjust: &tip {id: $tip, original: $hold, amount: 46.00, expires_after_s: 3600}
    - {adjust: {id: $new, original: $hold, amount: 50.01}, outcome: INSUFFICIENT_FUNDS}
    - balances: {$alice: [50.00, 4.00]}
    - adjust: {id: $new, original: $hold, amount: 44.00}
    - {adjust: *tip, expect: {id: $tip, outcome: POSTED, replayed: true, moved: 46.00}}
    - {lookup: {id: $hold}, by: reference, save: {expiry: [transfer, expires_at]}}
    - lookup: {id: $hold}
      expect: {transfer: {state: OPEN, moved: 40.00, total: 44.00, remaining: 44.00, expires_at: $expiry}}
    - {lookup: {id: $tip}, expect: {transfer: {kind: ADJUST, moved: 46.00}}}
    - events: {account: $shop, count: 2, kind: ADJUST}
      expect: {events: [{amount: 46.00, adjusted_by: 6.00}, {amount: 44.00, adjusted_by: -2.00}]}
    - {commit: {id: $new, original: $hold}, expect: {moved: 44.00}}

- name: a result has the amount moved and the requested balances, also in a late retry
  steps:
    - &top_up
      post: {transfer: [$top_up, $bank, $alice, 10.00, {balances: true}]}
      expect: {moved: 10.00, debit_balance: -10.00, credit_balance: 10.00}
    - &reserve {reserve: {transfer: [$hold, $alice, $shop, 4.00]}, expect: {moved: 4.00}}
    - &commit {commit: {id: $capture, original: $hold}, expect: {moved: 4.00}, without: debit_balance}
    - &chain
      chain: {transfers: [[$first, $alice, $shop, 1.00, {balances: true}], [$second, $alice, $shop, 2.00, {balances: true}]]}
      expect:
        results:
          - {moved: 1.00, debit_balance: 5.00, credit_balance: 5.00}
          - {moved: 2.00, debit_balance: 3.00, credit_balance: 7.00}
    - *top_up
    - *reserve
    - *commit
    - *chain

- name: a retried reversal refunds once
  steps:
    - post: {transfer: [$pay, $bank, $shop, 10.00]}
    - {reverse: {id: $new, original: $pay, amount: 4.00}, retry: true}
    - balances: {$shop: 6.00}
    - {reverse: {id: $new, original: $pay, amount: 6.01}, outcome: AMOUNT_EXCEEDS_ORIGINAL}
    - {reverse: {id: $new, original: $pay}, retry: true}
    - balances: {$shop: 0.00}
