- name: a payment from several sources drains them in order
  steps:
    - &fund
      - {create_account: {id: $promo, no_overdraft: true}, by: reference}
      - {create_account: {id: $empty, no_overdraft: true}, by: reference}
      - {batch: {transfers: [[$new, $bank, $promo, 3.00], [$new, $bank, $alice, 10.00]]}, by: reference}
    - post_from: {sources: &sources [$promo, $empty, $alice], transfer: [$new, $promo, $shop, 13.01]}
      cause: INSUFFICIENT_FUNDS
    - {post_from: {sources: [], transfer: [$pay, $promo, $shop, 5.00, {reference: A-1}]}, expect: {error: invalid}}
    - {post_from: {sources: [$promo, $promo], transfer: $pay}, expect: {error: invalid}}
    - &payment {post_from: {sources: *sources, transfer: $pay}, parts: [3.00, 0.00, 2.00]}
    - post: {transfer: [$new, $bank, $promo, 9.00]}
    - {<<: *payment, replayed: true}
    - {<<: *payment, replayed: true, by: reference}
    - balances: {$shop: 5.00}

- name: a hold on several sources ends in one call
  cases:
    - {op: commit_from, amount: null, parts: [3.00, 0.00, 5.00], paid: 8.00, left: 5.00}
    - {op: commit_from, amount: 4.00, parts: [3.00, 0.00, 1.00], paid: 4.00, left: 9.00}
    - {op: commit_from, amount: 2.00, parts: [2.00, 0.00, 5.00], paid: 2.00, left: 10.00}
    - {op: release_from, amount: null, parts: [3.00, 0.00, 5.00], paid: 0.00, left: 10.00}
  steps:
    - *fund
    - &reserve {reserve_from: {sources: *sources, transfer: [$hold, $promo, $shop, 8.00]}, parts: [3.00, 0.00, 5.00]}
    - &end {$op: {id: $end, hold: $hold, amount: $amount}, parts: $parts, retry: true}
    - balances: {$shop: $paid, $alice: [$left, $left]}
    - &ended {lookup_chain: {id: $hold}, expect: {transfers: [{remaining: 0.00}, {remaining: 0.00}, {remaining: 0.00}]}}

- name: a hold on several sources can end after one reservation has changed
  cases:
    - &capture {change: release, leg: ["${hold/source:1}", $empty, $shop, 8.00], by: null, keep_rest: null,
                op: commit_from, amount: null, parts: [3.00, 5.00], paid: 8.00, state: COMMITTED}
    - {<<: *capture, leg: $hold, op: release_from, parts: [0.00, 5.00], paid: 0.00, state: RELEASED}
    - {<<: *capture, leg: $hold, change: commit, amount: 4.00, parts: [0.00, 4.00], paid: 7.00}
    - {<<: *capture, leg: $hold, change: commit, by: 1.00, keep_rest: true, amount: 4.00, parts: [2.00, 0.00, 2.00], paid: 5.00}
    - {<<: *capture, leg: $hold, change: adjust, by: 1.00, amount: 4.00, parts: [1.00, 0.00, 3.00], paid: 4.00}
  steps:
    - &hold [*fund, {<<: *reserve, by: reference}]
    - {$change: {id: $new, original: $leg, amount: $by, keep_rest: $keep_rest}, by: reference}
    - *end
    - {commit_from: {id: $end, hold: $hold, amount: 0.50}, cause: ~ID_REUSED}
    - {$op: {id: $new, hold: $hold, amount: $amount}, cause: RESERVATION_ALREADY_$state}
    - balances: {$shop: $paid}
    - *ended

- name: a capture above the hold stays refused after the hold changes
  steps:
    - *hold
    - &large {commit_from: {id: $large, hold: $hold, amount: 8.01}, cause: AMOUNT_EXCEEDS_RESERVATION}
    - {adjust: {id: $new, original: $hold, amount: 1.00}, by: reference}
    - *large
    - {release: {id: $new, original: $hold}, by: reference}
    - {commit_from: {id: $new, hold: $hold}, cause: RESERVATION_ALREADY_RELEASED}
    - balances: {$shop: 0.00}

- name: a capture that is retried with another amount conflicts on the amount
  cases:
    - {amount: 4.00, paid: 4.00, other: 0.50}
    - {amount: 4.00, paid: 4.00, other: 3.00}
    - {amount: 4.00, paid: 4.00, other: 9.00}
    - {amount: 4.00, paid: 4.00, other: null}
    - {amount: 2.00, paid: 2.00, other: 4.00}
    - {amount: null, paid: 8.00, other: 8.00}
  steps:
    - *hold
    - &commit {commit_from: {id: $capture, hold: $hold, amount: $amount}, cause: POSTED}
    - {commit_from: {id: $capture, hold: $hold, amount: $other}, cause: ID_REUSED_WITH_DIFFERENT_AMOUNT}
    - *commit
    - balances: {$shop: $paid}

- name: a hold inside a larger chain ends without the other legs
  steps:
    - *fund
    - chain:
        transfers:
          - [$fee, $bank, $shop, 0.10]
          - [$hold, $promo, $shop, 5.00, {kind: RESERVE, flags: [BALANCING_DEBIT]}]
          - [$second, $alice, $shop, 5.00, {kind: RESERVE, flags: [REMAINDER]}]
          - [$other, $bank, $shop, 7.00, {kind: RESERVE}]
      by: reference
    - {commit_from: {id: $new, hold: $fee}, expect: {error: invalid}}
    - {commit_from: {id: $capture, hold: $hold}, parts: [3.00, 2.00]}
    - {commit_from: {id: $capture, hold: $second}, parts: [3.00, 2.00], replayed: true, except: [http]}
    # The server compares the request, and not its legs.
    - {commit_from: {id: $capture, hold: $second}, cause: ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID, only: [http]}
    - {release_from: {id: $new, hold: $other}, parts: [7.00]}
    - balances: {$shop: 5.10}

- name: one refund id cannot reverse two sources in turn
  steps:
    - *hold
    - {commit_from: {id: $capture, hold: $hold, amount: 6.00}, by: reference, cause: POSTED}
    - {refund: {id: $refund, leg: $capture, amount: 0.01, refunded_before: "0"}, parts: [0.01]}
    - {refund: {id: $refund, leg: $capture, amount: 0.01, refunded_before: 0.01}, cause: ~ID_REUSED, except: [http]}
    # The server ignores the stated total.
    - {refund: {id: $refund, leg: $capture, amount: 0.01, refunded_before: 0.01}, parts: [0.01], replayed: true, only: [http]}
    - balances: {$shop: 5.99}

- name: the end of a hold stores metadata and returns balances
  cases:
    - {op: commit_from, amount: null, first: 0.00, last: 5.00}
    - {op: commit_from, amount: 4.00, first: 0.00, last: 9.00}
    - {op: release_from, amount: null, first: 3.00, last: 10.00}
  steps:
    - *hold
    - $op: &ending {id: $end, hold: $hold, amount: $amount, balances: true, metadata: {order: $shop}}
      expect: {results: [{debit_balance: $first}, {debit_balance: 0.00}, {debit_balance: $last}]}
      retry: true
    - {search: &order {metadata: {order: $shop}}, by: reference, expect: &legs {transfers: [*order, *order, *order]}}
    - {lookup_chain: {id: $end}, by: reference, expect: *legs}
    - {$op: {<<: *ending, metadata: {order: another}}, cause: ID_REUSED_WITH_DIFFERENT_REFERENCE}

- name: one refund covers a capture and its later payout
  steps:
    - *hold
    - {commit_from: {id: $capture, hold: $hold}, by: reference, cause: POSTED}
    - &sellers [{create_account: {id: $ann}}, {create_account: {id: $ben}}]
    - {chain: {transfers: [[$share, $shop, $ann, 6.00], [$new, $shop, $ben, 2.00]]}, by: reference}
    - refund: {<<: *order, id: $new, leg: $capture, amount: 2.00, refunded_before: "0", other_chains: [$share]}
      expect: {results: [{moved: 0.50}, {moved: 1.50}, {moved: 1.25}, {moved: 0.75}]}
      retry: true
    - {balances: {$shop: 0.00, $ann: 4.50, $ben: 1.50}, by: reference}
    - {search: *order, by: reference, expect: {transfers: [*order, *order, *order, *order]}}

- name: the rest of a split payment can be refunded after one leg was reversed
  steps:
    - *sellers
    - chain:
        transfers: [[$first, $bank, $ann, 6.00], [$second, $bank, $ben, 4.00], [$new, $ann, $shop, 0.60], [$new, $ben, $shop, 0.40]]
    - {reverse: {id: $new, original: $second}, by: reference}
    - refund: &part {id: $part, leg: $first, amount: 1.00, refunded_before: 4.00}
      expect: {results: [{moved: 0.10}, {moved: 1.00}]}
    - {refund: *part, expect: {}} # This retry may fail, but must not refund again.
    - balances: {$bank: -5.00}
    - refund: &rest {id: $rest, leg: $first, amount: 5.00, refunded_before: "0", finds_attempt: true}
      expect: {results: [{moved: 0.50}, {moved: 5.00}]}
      retry: true
    - {refund: {<<: *rest, amount: 4.00}, cause: ~ID_REUSED}
    - {balances: {$bank: 0.00, $ann: 0.00, $ben: -0.40, $shop: 0.40}, by: reference}

- name: a reversal by the id of a payment with several parts is ambiguous
  cases: [{leg: "${order/1}"}, {leg: "${order/share:2}"}, {leg: "${order/source:1}"}, {leg: "${order/$alice}"}]
  steps:
    - {chain: {transfers: [[$order, $bank, $shop, 6.00], [$leg, $bank, $alice, 2.00]]}, by: reference}
    - {reverse: {id: $new, original: $order}, expect: {error: invalid}}
    - balances: {$bank: -8.00}

- name: a reversal by the id of a payment from two sources refunds nothing
  steps:
    - *fund
    - {post_from: {sources: [$promo, $alice], transfer: [$pay, $promo, $shop, 12.00]}, parts: [3.00, 9.00]}
    - {reverse: {id: $refund, original: $pay}, expect: {error: invalid}}
    - {reverse: {id: $refund, original: $pay, amount: 1.00}, expect: {error: invalid}}
    - balances: {$shop: 12.00}
    - {refund: {id: $refund, leg: $pay, amount: 12.00, refunded_before: "0"}, expect: {results: [{moved: 9.00}, {moved: 3.00}]}}
    - balances: {$shop: 0.00}

- name: the first leg of another chain can be reversed
  steps:
    - chain: {transfers: [[$order, $bank, $shop, 6.00], ["${order/unrelated}", $bank, $alice, 2.00]]}
    - reverse: {id: $new, original: $order}

- name: a refund that names a chain twice never refunds a leg twice
  steps:
    - chain: {transfers: [[$first, $bank, $shop, 6.00], [$second, $bank, $alice, 2.00]]}
    - refund: &twice {id: $new, leg: $first, amount: 4.00, refunded_before: "0", other_chains: [$first]}
      expect: {error: invalid}
      except: [http]
    - {balances: {$shop: 6.00}}
    # The server reads the chains, and drops repeats.
    - {refund: *twice, expect: {results: [{moved: 1.00}, {moved: 3.00}]}, only: [http]}
    - {balances: {$shop: 3.00}, only: [http]}
