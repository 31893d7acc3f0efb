- name: a payment fills debts in order, and the last account receives the rest
  steps:
    - &debts
      - {create_account: {id: $promo}, by: reference}
      - {create_account: {id: $empty}, by: reference}
      - {create_account: {id: $savings}, by: reference}
      - {create_account: {id: $fees}, by: reference}
      - batch: {transfers: [[$new, $promo, $bank, 3.00], [$new, $empty, $bank, 4.00], [$new, $bank, $alice, 20.00]]}
        by: reference
    - post_to: {destinations: &loan [{credit: $promo}, {credit: $empty}, {credit: $shop}], transfer: [$new, $alice, $shop, 20.01]}
      cause: INSUFFICIENT_FUNDS
    - post_to: &first {destinations: *loan, transfer: [$pay, $alice, $shop, 5.00]}
      expect: &parts {results: [{id: $pay, moved: 3.00}, {id: "${pay/1}", moved: 2.00}, {id: "${pay/2}", moved: 0.00}]}
      retry: true
    - post_to: {destinations: *loan, transfer: [$new, $alice, $shop, 6.00]}
      expect: {results: [{moved: 0.00}, {moved: 2.00}, {moved: 4.00}]}
    - {post_to: *first, expect: *parts, replayed: true, by: reference}
    - {post_to: {destinations: *loan, transfer: [$pay, $alice, $shop, 1.00]}, cause: ~ID_REUSED}
    - {reverse: {id: $new, original: $pay}, expect: {error: invalid}}
    - balances: {$promo: 0.00, $empty: 0.00, $shop: 4.00, $alice: 9.00}

- name: caps and debts can come in any order, and a backward refund undoes the last of them
  cases:
    - {amount: 0.50, refund: 0.25, a: 0.50, b: -3.00, c: 0.00, d: -4.00, e: 0.00, a2: 0.25, b2: -3.00, c2: 0.00}
    - {amount: 3.50, refund: 3.00, a: 1.00, b: -0.50, c: 0.00, d: -4.00, e: 0.00, a2: 0.50, b2: -3.00, c2: 0.00}
    - {amount: 5.00, refund: 1.50, a: 1.00, b: 0.00, c: 1.00, d: -4.00, e: 0.00, a2: 1.00, b2: -0.50, c2: 0.00}
    - {amount: 12.00, refund: 6.50, a: 1.00, b: 0.00, c: 2.00, d: 0.00, e: 2.00, a2: 1.00, b2: 0.00, c2: 1.50}
  steps:
    - *debts
    - post_to: &mixed
        destinations: [{credit: $fees, cap: 1.00}, {credit: $promo}, {credit: $savings, cap: 2.00}, {credit: $empty}, {credit: $shop}]
        transfer: [$pay, $alice, $shop, $amount]
      cause: POSTED
    - {post_to: *mixed, cause: POSTED, replayed: true, by: reference}
    - balances: {$fees: $a, $promo: $b, $savings: $c, $empty: $d, $shop: $e}
    - {refund: &back {id: $back, leg: $pay, amount: $refund, refunded_before: "0", backwards: true}, cause: POSTED, retry: true}
    - {refund: {<<: *back, finds_attempt: true}, cause: POSTED, replayed: true, by: reference}
    - balances: {$fees: $a2, $promo: $b2, $savings: $c2, $empty: -4.00, $shop: 0.00}

- name: an account with a maximum balance needs a cap, but a retry is replayed
  steps:
    - *debts
    - {post_to: *first, expect: *parts}
    - {update_account: {account: $promo, balance_max: 50.00}, by: reference}
    - {post_to: *first, expect: *parts, replayed: true}
    - {post_to: {destinations: *loan, transfer: [$new, $alice, $shop, 6.00]}, expect: {error: invalid}}
    - post_to: {destinations: [{credit: $promo, cap: 1.00}, {credit: $shop}], transfer: [$new, $alice, $shop, 6.00]}
      cause: POSTED
    - balances: {$promo: 1.00, $shop: 5.00}

- name: invalid destinations are rejected
  cases:
    - {destinations: []}
    - {destinations: [{credit: $shop}, {credit: $shop}]}
    - {destinations: [{credit: $bank}, {credit: $shop}]}
    - {destinations: [{credit: $alice}, {credit: $shop, cap: 1.00}]}
    - {destinations: [{credit: $alice, cap: 0.001}, {credit: $shop}]}
  steps:
    - {post_to: {destinations: $destinations, transfer: [$new, $bank, $shop, 5.00]}, expect: {error: invalid}}
    - balances: {$bank: 0.00}

- name: a purchase in instalments is refunded from the last instalment, and never beyond its price
  steps:
    - *debts
    - chain: {transfers: [[$sale, $promo, $shop, 5.00], [$new, $empty, $shop, 5.00], [$new, $shop, $fees, 0.60]]}
    - refund: &refund {id: $new, leg: $sale, amount: 6.00, refunded_before: "0", backwards: true, finds_attempt: true}
      expect: {results: [{moved: 5.00}, {moved: 1.00}]}
      retry: true
    - {refund: {<<: *refund, amount: 10.01}, expect: {error: invalid}}
    - {refund: {<<: *refund, amount: 4.01}, cause: AMOUNT_EXCEEDS_ORIGINAL}
    - {refund: {<<: *refund, amount: 4.00}, expect: {results: [{moved: 0.60}, {moved: 4.00}]}, retry: true}
    - balances: {$promo: -3.00, $empty: -4.00, $shop: 0.00, $fees: 0.00}

- name: partial refunds end like one refund of their sum
  cases:
    - {backwards: true, amount: 1.00, left: 0.00, passed: 7.00, buyer: 13.00}
    - {backwards: true, amount: 0.40, left: 0.00, passed: 8.80, buyer: 11.20}
    - {backwards: false, amount: 0.04, left: 0.99, passed: 8.89, buyer: 10.12}
  steps:
    - *debts
    - chain: {transfers: [[$sale, $alice, $shop, 10.00], [$new, $shop, $fees, 9.00]]}
    - refund: &part {id: $first, leg: $sale, amount: $amount, refunded_before: "0", backwards: $backwards, finds_attempt: true}
      cause: POSTED
    - {refund: {<<: *part, id: $second}, cause: POSTED, retry: true}
    - {refund: {<<: *part, id: $third}, cause: POSTED}
    - {refund: *part, cause: POSTED, replayed: true}
    - balances: {$shop: $left, $fees: $passed, $alice: $buyer}

- name: a payment to several destinations can have keyed legs
  with_key: [pay]
  steps:
    - *debts
    - post_to: {<<: *first, keyed_legs: true}
      expect: {results: [{id: $pay}, {id: "${pay~1}"}, {id: "${pay~2}"}]}
