- name: a forced commit exceeds its reservation and stays linked to it
  steps:
    - post: {transfer: [$new, $bank, $alice, 50.00]}
    - reserve: {transfer: [$hold, $alice, $shop, 40.00]}
    - {commit: {id: $new, original: $hold, amount: 55.00}, outcome: AMOUNT_EXCEEDS_RESERVATION}
    - {follow: {id: $new, original: $hold, kind: COMMIT, amount: 55.00, flags: [FORCE]}, retry: true}
    - balances: {$alice: [-5.00, -5.00], $shop: 55.00}
    - {lookup: {id: $hold}, expect: {transfer: {state: COMMITTED, committed: 55.00, remaining: 0.00}}}

- name: the second of two increments from one total is refused
  steps:
    - post: {transfer: [$new, $bank, $alice, 50.00]}
    - reserve: {transfer: [$hold, $alice, $shop, 40.00]}
    - {follow: {id: $new, original: $hold, kind: ADJUST, amount: 45.00, expected_total: 40.00, flags: []}, retry: true}
    - {follow: {id: $new, original: $hold, kind: ADJUST, amount: 47.00, expected_total: 40.00, flags: []}, outcome: TOTAL_DIFFERS}
    - follow: {id: $new, original: $hold, kind: ADJUST, amount: 52.00, expected_total: 45.00, flags: [FORCE]}
      expect: {outcome: POSTED, moved: 52.00}
    - balances: {$alice: [50.00, -2.00]}

- name: a release that arrives first prevents its reservation
  steps:
    - {reserve: {transfer: [$hold, $bank, $shop, 0.00]}, expect: {error: invalid}}  # This only names the accounts.
    - {follow: {id: $new, original: $hold, kind: RELEASE, flags: [OR_PREVENT]}, outcome: RESERVATION_PREVENTED}
    - {reserve: {transfer: [$hold, $bank, $shop, 40.00]}, outcome: RESERVATION_ALREADY_RELEASED}
    - balances: {$bank: [0.00, 0.00]}

- name: a release with the option to prevent frees a reservation that has arrived
  steps:
    - reserve: {transfer: [$hold, $bank, $shop, 40.00]}
    - {follow: {id: $new, original: $hold, kind: RELEASE, flags: [OR_PREVENT]}, retry: true}
    - {events: {account: $shop, count: 1, kind: RELEASE}, expect: {events: [{amount: 40.00, flags: [OR_PREVENT]}]}}

- name: a recall takes what is left
  steps:
    - post: {transfer: [$pay, $bank, $alice, 50.00]}
    - post: {transfer: [$new, $alice, $shop, 38.00]}
    - &recall {follow: {id: $recall, original: $pay, kind: REVERSE, amount: 50.00, flags: [UP_TO_AVAILABLE]}, expect: {moved: 12.00}}
    - post: {transfer: [$new, $bank, $alice, 1.00]}
    - *recall
    - balances: {$alice: 1.00}
    - {events: {account: $alice, count: 1, kind: REVERSE}, expect: {events: [{amount: 12.00, flags: [UP_TO_AVAILABLE]}]}}
