# The server builds the legs of these payments. The gateway has no batch of payments, and no total in its receipts.
- name: a payment takes from its sources in order, and a refund of all returns every leg
  steps:
    - &fund
      - {create_account: {id: $promo, no_overdraft: true}, by: reference}
      - {create_account: {id: $empty}, by: reference}
      - {batch: {transfers: [[$new, $bank, $promo, 3.33], [$new, $bank, $alice, 30.00]]}, by: reference}
    - post_payment:
        payment: &pay {id: $pay, ledger: EUR, amount: 30.00, pay: &sale {sources: [$promo, $alice], destinations: [{account: $shop}]}}
        balances: true
      expect:
        id: $pay
        outcome: POSTED
        legs:
          - {id: $pay, kind: POST, debit: $promo, credit: $shop, amount: 3.33, debit_balance: 0.00, credit_balance: 3.33}
          - {id: "${pay/source:1}", debit: $alice, amount: 26.67, debit_balance: 3.33, credit_balance: 30.00}
      retry: true
    - {post_payment: {payment: *pay}, expect: {amount: 30.00, ledger: EUR}, replayed: true}
    - {post_payment: {payment: {<<: *pay, amount: 29.00}}, expect: {id: $pay, outcome: ~ID_REUSED}}
    - post_payment: {payment: {id: $part, amount: 10.00, refund: {payment: $pay}}}
      expect: {legs: [{kind: REVERSE, amount: 8.89}, {kind: REVERSE, amount: 1.11}]}
    - get_payment: {id: "${pay/source:1}"}
      expect: {id: $pay, status: POSTED, outcome: POSTED, amount: 30.00, posted: 30.00, refunded: 10.00, refundable: 20.00}
    - post_payment: {payment: {id: $all, amount: all, refund: {payment: $pay}}}
      expect: {legs: [{amount: 17.78}, {amount: 2.22}]}
      retry: true
    - get_payment: {id: $pay}
      expect:
        status: REFUNDED
        refundable: 0.00
        legs: [{id: $pay, kind: POST, amount: 3.33}, {debit: $alice, amount: 26.67}]
        changes: [{id: $part, kind: REVERSE, amount: 10.00}, {id: $all, kind: REVERSE, amount: 20.00}]
        has_more_changes: false
    - balances: {$promo: 3.33, $alice: 30.00, $shop: 0.00}

- name: a reserved payment is committed, released and refunded as a whole
  steps:
    - *fund
    - post_payment: {payment: &reserve {id: $hold, ledger: EUR, amount: 10.00, pay: {<<: *sale, reserve: true}}}
      expect: {legs: [{kind: RESERVE, amount: 3.33}, {kind: RESERVE, amount: 6.67}]}
    - {post_payment: {payment: {id: $commit, amount: 4.00, commit: {payment: $hold, keep_rest: true}}}, retry: true}
    - {get_payment: {id: $hold}, expect: {status: RESERVED, reserved: 6.00, posted: 4.00}}
    - {post_payment: {payment: {id: $release, release: {payment: $hold}}}, retry: true}
    - {get_payment: {id: $hold}, expect: {status: POSTED, reserved: 0.00, posted: 4.00, released: 6.00}}
    - balances: {$shop: 4.00, $alice: [29.33, 29.33]}
    - {post_payment: {payment: {id: $refund, amount: all, refund: {payment: $hold}}}, retry: true}
    - balances: {$shop: 0.00, $promo: 3.33, $alice: 30.00}

- name: an adjusted payment is committed in full
  steps:
    - *fund
    - post_payment: {payment: *reserve}
    - {post_payment: {payment: {id: $new, amount: 12.00, adjust: {payment: $hold, expires_after_s: 600}}}, expect: {amount: 12.00}}
    - {post_payment: {payment: {id: $new, amount: all, commit: {payment: $hold}}}, expect: {outcome: POSTED, amount: 12.00}}
    - balances: {$shop: 12.00}

- name: a refused payment has its real reason
  steps:
    - *fund
    - {post_payment: {payment: &large {<<: *pay, amount: 33.34}}, expect: &refused {id: $pay, outcome: INSUFFICIENT_FUNDS}}
    - {get_payment: {id: $pay}, expect: {status: REFUSED, outcome: INSUFFICIENT_FUNDS, posted: 0.00, requested_amount: 33.34}}
    - post_payment:
        payment: &guarded {<<: *pay, id: $guarded, conditions: [{account: $alice, at_least: 1.00}, {account: $promo, at_most: 1.00}]}
      expect: {id: $guarded, outcome: CONDITION_FAILED}
    - post_payments: {payments: [*large, *guarded]}
      expect: {results: [{<<: *refused, amount: 0.00}, {outcome: CONDITION_FAILED, failed_condition: 1}]}
      replayed: true
      except: [http]
    - {get_payment: {id: $guarded}, expect: {failed_condition: 1, conditions: [{at_least: 1.00}, {at_most: 1.00}]}}
    - balances: {$shop: 0.00}
    - post_payment: {payment: {<<: *large, id: $new, amount: 99.00, flags: [TRANSFER_FLAG_BALANCING_DEBIT]}}
    - balances: {$shop: 33.33}

- name: an invalid or unknown payment is an error, and uses no id
  steps:
    - *fund
    - {post_payment: {payment: {<<: *pay, amount: 0.001}}, expect: {error: invalid}}
    - {post_payment: {payment: {id: $pay, amount: all, refund: {payment: $new}}}, expect: &missing {error: "~"}}
    - {get_payment: {id: $pay}, expect: *missing}
    - post_payments: {payments: [{<<: *pay, id: $new, amount: "0"}, *pay, {id: $new, amount: 1.00, refund: {payment: $pay}}]}
      expect: {results: [{error: invalid}, {outcome: POSTED, replayed: false}, {outcome: POSTED, amount: 1.00}]}
      except: [http]

- name: a dry run predicts a payment, and stores nothing
  steps:
    - *fund
    - {post_payment: {payment: *large, dry_run: true}, expect: *refused}
    - post_payment: {payment: *pay, dry_run: true}
      expect: {outcome: POSTED, replayed: false, amount: 30.00, legs: [{amount: 3.33}, {amount: 26.67}]}
    - {get_payment: {id: $pay}, expect: *missing}
    - balances: {$shop: 0.00}
    - post_payment: {payment: *pay}
    - {post_payment: {payment: *pay, dry_run: true}, replayed: true}

- name: a payment whose response is lost posts once
  steps:
    - *fund
    - connect: {servers: [$proxy]}
    - proxy: {losses_left: 1}
    - {post_payment: {payment: *pay}, replayed: true}
    - connect: {servers: [$proxy], timeout_ms: 3000}
    - proxy: {losses_left: 1000000}
    - {post_payment: {payment: &refund {id: $refund, amount: 10.00, refund: {payment: $pay}}, dry_run: true}, expect: {error: failed}}
    - {post_payment: {payment: *refund}, expect: {error: unknown_outcome, ids: [$refund]}}
    - connect: {servers: [$router]}
    - {post_payment: {payment: *refund}, replayed: true}
    - balances: {$shop: 20.00}

- name: a payment with a transient fault is retried, and the others keep their results
  except: [http]
  steps:
    - connect: {servers: [$proxy]}
    - proxy: {item_losses_left: 2}
    # The second payment is refused unless the retry of the dry run includes the first.
    - post_payments:
        payments: &pair
          - {id: $first, ledger: EUR, amount: 5.00, pay: {sources: [$bank], destinations: [{account: $alice}]}}
          - {id: $second, ledger: EUR, amount: 5.00, pay: {sources: [$alice], destinations: [{account: $shop}]}}
        dry_run: true
      expect: {results: [{outcome: POSTED}, {outcome: POSTED}]}
    - proxy: {item_losses_left: 2}
    - post_payments: {payments: *pair}
      expect: {results: [{id: $first, outcome: POSTED, replayed: false}, {id: $second, outcome: POSTED, replayed: true}]}
    - connect: {servers: [$proxy], timeout_ms: 3000}
    - proxy: {item_losses_left: 1000000}
    - {post_payments: {payments: *pair}, expect: {results: [{outcome: POSTED}, {error: unknown_outcome, ids: [$second]}]}}
    - balances: {$shop: 5.00}

- name: a retry through another interface is replayed
  steps:
    - *fund
    - post_payment: {payment: *reserve}
    - {reserve_from: {sources: [$promo, $alice], transfer: [$hold, $promo, $shop, 10.00]}, parts: [3.33, 6.67], replayed: true}
    - {post_payment: {payment: *reserve}, replayed: true, by: gateway}
    - {commit_from: {id: $commit, hold: $hold, amount: 8.00}, parts: [3.33, 4.67]}
    - {post_payment: {payment: &commit {id: $commit, amount: 8.00, commit: {payment: $hold}}}, replayed: true}
    - {post_payment: {payment: *commit}, replayed: true, by: gateway}
    - post_payment:
        payment: &split
          {id: $split, ledger: EUR, amount: 1.00, pay: {sources: [$shop], destinations: [{account: $empty, share: "2"}, {account: $bank, share: "1"}]}}
      by: gateway
    - {post_payment: {payment: *split}, replayed: true}
    - split: {id: $split, debit: $shop, amount: 1.00, ledger: EUR, by: shares, parts: [{credit: $empty, share: "2"}, {credit: $bank, share: "1"}]}
      cause: POSTED
      replayed: true
    - post_payment: {payment: &half {id: $half, amount: 0.50, refund: {payment: $split}}}
    - {refund: {id: $half, leg: $split, amount: 0.50, refunded_before: "0"}, cause: POSTED, replayed: true}
    - {post_payment: {payment: *half}, replayed: true, by: gateway}
    - {post_to: {destinations: [{credit: $empty, cap: 1.00}, {credit: $shop}], transfer: [$fill, $alice, $shop, 3.00]}, cause: POSTED}
    - post_payment:
        payment: {id: $fill, ledger: EUR, amount: 3.00, pay: {sources: [$alice], destinations: [{account: $empty, cap: 1.00}, {account: $shop}]}}
      replayed: true
    - balances: {$shop: 9.50, $alice: 22.33}

- name: concurrent payments each get their own result
  steps:
    - *fund
    - together:
        - {post_payment: {payment: {id: $new, ledger: EUR, amount: 1.00, pay: &gift {sources: [$bank], destinations: [{account: $shop}]}}}}
        - post_payment: {payment: {id: $new, ledger: EUR, amount: 2.00, pay: *gift}, balances: true}
          expect: {outcome: POSTED, legs: [{amount: 2.00, debit_balance: "~."}]}
        - {post_payment: {payment: {id: $new, ledger: EUR, amount: 4.00, pay: *gift}, dry_run: true}}
        - {post_payment: {payment: {id: $new, ledger: EUR, amount: 99.00, pay: *sale}}, expect: {outcome: INSUFFICIENT_FUNDS}}
        - {post_payment: {payment: {id: $new, ledger: EUR, amount: 0.00, pay: *gift}}, expect: {error: invalid}}
        - {post_payment: {payment: {id: $same, ledger: EUR, amount: 0.50, pay: *gift}}, expect: {id: $same, outcome: POSTED}}
      copies: 12
    - balances: {$shop: 36.50, $alice: 30.00}

- name: a basket is committed, released and refunded per destination
  steps:
    - *fund
    - post_payment:
        payment: &basket
          id: $basket
          ledger: EUR
          pay:
            sources: [$alice]
            destinations: [{account: $shop, amount: 20.00, fees: [{account: $bank, percent: 2.9, fixed: 0.25}]}, {account: $empty, amount: 5.00}]
            reserve: true
      expect: {amount: 25.00, legs: [{amount: 19.17}, {amount: 0.83}, {amount: 5.00}]}
    - {post_payment: {payment: *basket}, expect: {status: RESERVED}, only: [go, java, typescript]}
    - post_payment: {payment: {id: $new, commit: {payment: $basket, destinations: [{account: $shop, amount: all}]}}}
      expect: {amount: 20.00}
    - post_payment: {payment: {id: $new, partial_release: {payment: $basket, destinations: [{account: $empty, amount: all}]}}}
      expect: {amount: 5.00}
    - post_payment: {payment: {id: $new, refund: {payment: $basket, destinations: [{account: $shop, amount: 4.00, keep_fees: true}]}}}
    - get_payment: {id: $basket}
      expect: {destinations: [{account: $shop, posted: 20.00, refundable: 16.00}, {account: $empty, released: 5.00}]}
    - balances: {$shop: 15.17, $alice: [14.00, 14.00]}
