# Without `refunded_before`, a driver passes no earlier attempt, and posts the reversals unchanged.
- name: the retry of a backward refund that reads its chain again is replayed
  steps:
    - {create_account: {id: $promo}, by: reference}
    - {create_account: {id: $empty}, by: reference}
    - chain: {transfers: [[$sale, $promo, $shop, 10.00], [$new, $empty, $shop, 10.00], [$new, $bank, $shop, 10.00]]}
    - refund: &unaided {id: $first, leg: $sale, amount: 15.00, backwards: true}
      expect: {results: [{moved: 10.00}, {moved: 5.00}]}
      retry: true
    - {refund: {<<: *unaided, id: $second, amount: 7.00}, expect: {results: [{moved: 5.00}, {moved: 2.00}]}, retry: true}
    - {refund: *unaided, cause: POSTED, replayed: true}
    - {refund: {<<: *unaided, id: $second, amount: 6.00}, select: [results, 0], expect: {outcome: ~ID_REUSED}, except: [http]}
    - balances: {$shop: 8.00}
