# These scenarios run while group 1 is down. Before that, `bank` paid 1.00 to the split account `fees`.
- name: a group that is down fails only the calls that need it
  steps:
    - connect: {servers: [$router], fail_fast: true, timeout_ms: 600000}
    - copies: 8
      together:
        - {post: {transfer: [$new, $bank, $shop, 1.00]}, expect: &down {error: "~", message: ~group 1}}
        - post: {transfer: [$new, $bank, $alice, 1.00]}
        - {balance: {account: $shop}, expect: *down}
        - {balance: {account: $alice}, expect: {balance: {}}}
    - {balance: {account: $fees}, expect: *down}
    - {balance: {account: $fees, consistency: partial}, expect: {balance: {posted: 1.00, missing: [1]}}}
    - {balance: {account: $fees, consistency: stale}, expect: *down}
