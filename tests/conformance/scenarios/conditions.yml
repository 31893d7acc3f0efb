- name: a condition bounds the posted or the available balance
  steps:
    - &fund
      - {batch: {transfers: [[$new, $bank, $alice, 10.00], [$new, $alice, $shop, 4.00, {kind: RESERVE}]]}, by: reference}
    - {post_if: {conditions: [{account: $bank, at_most: -10.00}], transfers: [[$new, $bank, $shop, 1.00]]}, cause: POSTED}
    - {post_if: {conditions: [{account: $bank, at_most: -11.01}], transfers: [[$new, $bank, $shop, 1.00]]}, cause: CONDITION_FAILED}
    - post_if:
        conditions:
          - {account: $alice, at_least: 10.00}
          - {account: $alice, at_most: 6.00, available: true}
          - {account: $alice, at_least: 0.00}
          - {account: $shop, at_most: 1.00}
          - {account: $bank, at_least: -11.00}
        transfers: [[$new, $bank, $shop, 2.00], [$new, $shop, $bank, 0.50]]
      cause: POSTED
      retry: true
    - post_if: {conditions: [{account: $alice, at_least: 6.01, available: true}], transfers: [[$new, $bank, $shop, 1.00]]}
      cause: CONDITION_FAILED
    - post_if: {conditions: [{account: $shop, at_most: 0.00}], transfers: [[$new, $bank, $alice, 1.00]]}
      cause: CONDITION_FAILED
    - balances: {$shop: 2.50, $alice: [10.00, 6.00]}

- name: the outcome of a condition is permanent, and names the condition
  steps:
    - *fund
    - post_if: &fee
        conditions: [{account: $alice, at_least: 1.00}, {account: $shop, at_least: 1.00}]
        transfers: [[$fee, $alice, $bank, 1.00]]
      cause: CONDITION_FAILED
    - {post: {transfer: [$new, $bank, $shop, 5.00]}, by: reference}
    - {post_if: *fee, cause: CONDITION_FAILED, replayed: true}
    - post_if: *fee
      by: reference
      expect: {results: [{outcome: CHAIN_FAILED}, {id: "${fee/condition:1}", outcome: CONDITION_FAILED}, {id: $fee, outcome: CHAIN_FAILED}]}
    - balances: {$alice: 10.00}

- name: a condition ignores a freeze, and needs an account that exists
  steps:
    - {update_account: {account: $shop, frozen: true}, by: reference}
    - {post_if: {conditions: [{account: $shop, at_most: 0.00}], transfers: [[$new, $bank, $alice, 1.00]]}, cause: POSTED}
    - {post_if: {conditions: [{account: $unknown, at_most: 0.00}], transfers: [[$new, $bank, $alice, 1.00]]}, cause: DEBIT_ACCOUNT_UNKNOWN}
    - {post_if: {conditions: [{account: $shop}], transfers: [[$new, $bank, $alice, 1.00]]}, expect: {error: invalid}}

- name: a refund skips the conditions of its chain
  steps:
    - *fund
    - post_if: {conditions: [{account: $shop, at_most: 0.00}], transfers: [[$pay, $bank, $shop, 3.00], [$new, $alice, $shop, 2.00]]}
      cause: POSTED
    - refund: {id: $new, leg: $pay, amount: 2.50, refunded_before: "0", backwards: true}
      expect: {results: [{moved: 2.00}, {moved: 0.50}]}

- name: a retry cannot add, drop or change a condition
  steps:
    - {post_if: {conditions: [{account: $shop, at_most: 0.00}], transfers: [[$pay, $bank, $alice, 1.00]]}, cause: POSTED}
    - {post_if: {conditions: [{account: $shop, at_most: 1.00}], transfers: [$pay]}, cause: ~ID_REUSED}
    - {post: {transfer: $pay}, cause: ~ID_REUSED}
    - {post: {transfer: [$plain, $bank, $alice, 2.00]}, cause: POSTED}
    - {post_if: {conditions: [{account: $shop, at_most: 0.00}], transfers: [$plain]}, cause: ~ID_REUSED}
    - balances: {$alice: 3.00, $shop: 0.00}
