# `$hold` and the other ids of these scenarios have a placement key, because `with_key` lists them.
- name: keyed legs have the key of their first id in every client
  with_key: [pay, hold, end, refund, split]
  steps:
    - &fund
      - {create_account: {id: $promo, no_overdraft: true}, by: reference}
      - {batch: {transfers: [[$new, $bank, $promo, 3.00], [$new, $bank, $alice, 20.00]]}, by: reference}
    - post_from: {sources: &sources [$promo, $alice], transfer: [$pay, $promo, $shop, 5.00], keyed_legs: true}
      expect: {results: [{id: $pay, moved: 3.00}, {id: "${pay~1}", moved: 2.00}]}
      retry: true
    - {reverse: {id: $new, original: $pay}, expect: {error: invalid}}
    - refund: {id: $refund, leg: $pay, amount: 2.50, refunded_before: "0", keyed_legs: true}
      expect: {results: [{id: $refund, moved: 1.00}, {id: "${refund~1}", moved: 1.50}]}
      retry: true
    - reserve_from: {sources: *sources, transfer: [$hold, $promo, $shop, 5.00], keyed_legs: true}
      expect: {results: [{id: $hold, moved: 1.50}, {id: "${hold~1}", moved: 3.50}]}
    - commit_from: {id: $end, hold: $hold, amount: 4.00, keyed_legs: true}
      expect: {results: [{id: $end, moved: 1.50}, {id: "${end~1}", moved: 2.50}]}
      retry: true
    - split: {id: $split, debit: $alice, amount: 2.00, ledger: EUR, by: shares, keyed_legs: true,
              parts: [{credit: $shop, share: "1"}, {credit: $bank, share: "1"}]}
      expect: {results: [{id: $split, moved: 1.00}, {id: "${split~1}", moved: 1.00}]}
      retry: true
    - balances: {$shop: 7.50}

- name: a retry that changes the option for keyed legs moves nothing
  with_key: [pay]
  cases: [{first: true, second: null}, {first: null, second: true}]
  steps:
    - *fund
    - &pay {post_from: {sources: *sources, transfer: [$pay, $promo, $shop, 5.00], keyed_legs: $first}, cause: POSTED}
    - {post_from: {sources: *sources, transfer: $pay, keyed_legs: $second}, cause: ~ID_REUSED}
    - {<<: *pay, replayed: true}
    - balances: {$shop: 5.00}

- name: keyed legs need an id with a key
  steps:
    - *fund
    - post_from: {sources: *sources, transfer: [$new, $promo, $shop, 5.00], keyed_legs: true}
      expect: {error: invalid}
    - balances: {$shop: 0.00}
