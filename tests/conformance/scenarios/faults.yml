- name: a client uses the next router if the first is down
  steps:
    - connect: {servers: [$closed_port, $router]}
    - post: {transfer: [$new, $bank, $shop, 1.00]}
    - balances: {$shop: 1.00}

- name: a lost response is retried with the same id
  steps:
    - connect: {servers: [$proxy]}
    - proxy: {losses_left: 1}
    - {post: {transfer: [$pay, $bank, $shop, 10.00]}, replayed: true}
    - proxy: {losses_left: 1}
    - {reverse: {id: $new, original: $pay, amount: 4.00}, replayed: true}
    - proxy: {losses_left: 1}
    - {chain: {transfers: [[$new, $bank, $alice, 1.00], [$new, $alice, $shop, 1.00]]}, replayed: true}
    - proxy: {losses_left: 6}
    - {copies: 20, together: [{post: {transfer: [$new, $bank, $shop, 1.00]}, cause: POSTED}]}
    - balances: {$shop: 27.00}

- name: an unknown outcome reports the id, with which a retry posts once
  steps:
    - connect: {servers: [$proxy], timeout_ms: 3000}
    - proxy: {losses_left: 1000000}
    - {post: {transfer: [$pay, $bank, $shop, 10.00]}, expect: {error: unknown_outcome, ids: [$pay]}}
    - connect: {servers: [$router]}
    - {post: {transfer: $pay}, replayed: true}
    - balances: {$shop: 10.00}

- name: an annotation whose response is lost applies once
  steps:
    - post: {transfer: [$pay, $bank, $shop, 10.00]}
    - connect: {servers: [$proxy]}
    - proxy: {losses_left: 1}
    - {annotate: {id: $new, original: $pay, set: {dispute: open}}, replayed: true}
    - connect: {servers: [$proxy], timeout_ms: 3000}
    - proxy: {losses_left: 1000000}
    - {annotate: &won {id: $won, original: $pay, set: {dispute: won}}, expect: {error: unknown_outcome, ids: [$won]}}
    - connect: {servers: [$router]}
    - {annotate: *won, expect: {outcome: APPLIED, replayed: true, version: 2}}

- name: a client refuses a list of accounts that a node could not filter
  steps:
    - proxy: {ignores_state_filters: true}
    - connect: {servers: [$proxy]}
    - {find_accounts: {overdrawn: true}, expect: {error: "~", message: ~connect to a router}}
    - {copies: 12, together: [{statement: {account: $shop}, expect: {entries: []}}]}
