- name: a chain reports what it moved, and counts money that is passed on once
  steps:
    - &fund
      - {create_account: {id: $empty, no_overdraft: true}, by: reference}
      - {post: {transfer: [$new, $bank, $alice, 50.00]}, by: reference}
    - &pay {post_from: {sources: [$empty, $alice], transfer: [$pay, $empty, $shop, 40.00]}, parts: [0.00, 40.00]}
    - {amounts_moved: {id: $pay}, expect: {amounts: [40.00]}}
    - chain: {transfers: [[$sale, $alice, $shop, 6.00], [$new, $shop, $bank, 0.50], [$new, $alice, $bank, 1.00]]}
    - {amounts_moved: {id: $sale}, expect: {amounts: [7.00]}}
    - {refund: {id: $refund, leg: $sale, amount: 3.50, refunded_before: "0"}, cause: POSTED}
    - {amounts_moved: {id: $refund}, expect: {amounts: [3.50]}}

- name: a hold and a refused chain move nothing
  steps:
    - *fund
    - {reserve_from: {sources: [$empty, $alice], transfer: [$hold, $empty, $shop, 8.00]}, parts: [0.00, 8.00]}
    - {amounts_moved: {id: $hold}, expect: {amounts: []}}
    - {commit_from: {id: $capture, hold: $hold, amount: 5.00}, cause: POSTED}
    - {amounts_moved: {id: $capture}, expect: {amounts: [5.00]}}
    - {post_from: {sources: [$empty, $alice], transfer: [$large, $empty, $shop, 99.00]}, cause: INSUFFICIENT_FUNDS}
    - {amounts_moved: {id: $large}, expect: {amounts: []}}

- name: a statement omits the legs that moved nothing on request
  steps:
    - *fund
    - *pay
    - {statement: {account: $shop}, expect: {entries: [{amount: 0.00}, {amount: 40.00}]}}
    - {statement: {account: $shop, omit_zero: true}, expect: {entries: [{amount: 40.00, balance: 40.00}]}}
    - {statement: {account: $empty, omit_zero: true}, expect: {entries: []}}
