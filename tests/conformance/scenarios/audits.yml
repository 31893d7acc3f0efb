- name: accounts are listed and added up by owner
  steps:
    - {create_account: {id: $card, owner: cards-$code}, retry: true}
    - create_account: {id: $loan, owner: loans-$code}
    - post: {transfer: [$new, $bank, $card, 2.00]}
    - post: {transfer: [$new, $bank, $loan, 3.00]}
    - {find_accounts: {owners: [cards-$code]}, expect: {accounts: [&card {id: $card, owner: cards-$code}]}}
    - {find_accounts: {owners: &both [loans-$code, cards-$code]}, expect: {accounts: [*card, {id: $loan, owner: loans-$code}]}}
    - {find_accounts: {owners: [nobody-$code]}, expect: {accounts: []}}
    - {totals: {owners: [loans-$code]}, expect: {ledgers: [{accounts: 1, balance: 3.00}]}}
    - {totals: {owners: *both}, expect: {ledgers: [{accounts: 2, balance: 5.00}]}}
    - {find_accounts: {owners: [""]}, expect: {error: invalid}}
    - {create_account: {id: $new, owner: two words}, expect: {error: invalid}}

- name: events and searches for transfers select by owner
  steps:
    - create_account: {id: $card, owner: cards-$code}
    - create_account: {id: $loan, owner: loans-$code}
    - post: {transfer: [$lent, $bank, $loan, 3.00]}
    - post: {transfer: [$loaded, $bank, $card, 2.00]}
    - {search: {owners: [cards-$code]}, expect: {transfers: [{id: $loaded}]}}
    - {search: {account: $bank, owners: [loans-$code]}, expect: {transfers: [{id: $lent}]}}
    - {events: {owners: [cards-$code], count: 1}, expect: {events: [{id: $loaded, owner: ""}]}}
    - events: {owners: [loans-$code], kind: CREATE_ACCOUNT, count: 1}
      expect: {events: [{id: $loan, owner: loans-$code}]}
    - {events: {owners: [two words], count: 1}, expect: {error: invalid}}

- name: an account gets an owner once
  steps:
    - update_account: {account: $shop, owner: cards-$code}
    - {update_account: {account: $shop, owner: loans-$code}, expect: &differs {error: "~", message: ~another owner}}
    - {create_account: {id: $shop, owner: loans-$code}, expect: *differs}
    - update_account: {account: $shop, description: Keeps its owner}
    - {find_accounts: {owners: [cards-$code, loans-$code]}, expect: {accounts: [{id: $shop, owner: cards-$code}]}}
    - account_history: {account: $shop}
      expect: {revisions: [{changed: []}, {changed: [owner]}, {changed: [description]}]}

- name: a search finds overrides by flag and caller, and events show them
  steps:
    - post: {transfer: [$plain, $bank, $alice, 1.00]}
    - post: {transfer: [$forced, $alice, $bank, 5.00, {flags: [FORCE]}]}
    - post: {transfer: [$exempt, $bank, $alice, 2.00, {flags: [LIMIT_EXEMPT]}]}
    - post: {transfer: [$across, $bank, $shop, 2.00, {flags: [FORCE, LIMIT_EXEMPT]}]}
    - {search: {account: $alice, flags: [FORCE]}, expect: {transfers: [{id: $forced, caller: ~127.}]}}
    - {search: {account: $alice, flags: [FORCE, LIMIT_EXEMPT]}, expect: {transfers: [{id: $forced}, {id: $exempt}]}}
    - {search: {flags: [LIMIT_EXEMPT]}, select: [transfers, -1], expect: {id: $across}}
    - {search: {account: $shop, flags: [FORCE]}, save: {caller: [transfers, 0, caller]}}
    - {search: {account: $shop, caller: $caller}, expect: {transfers: [{id: $across, caller: ~127.}]}}
    - {search: {account: $alice, caller: client/nobody}, expect: {transfers: []}}
    - events: {account: $alice, count: 3}
      expect: {events: [{flags: []}, {flags: [FORCE], caller: ~127.}, {flags: [LIMIT_EXEMPT]}]}

- name: every client gives an event or entry the same id, also in a redelivery
  steps:
    - batch: {transfers: [[$new, $bank, $alice, 1.00], [$new, $bank, $alice, 2.00]]}
    - events: {account: $alice, count: 2}
      by: reference
      save: {first: [events, 0, event_id], second: [events, 1, event_id]}
    - events: {account: $alice, count: 2}
      expect: {events: [{event_id: $first}, {event_id: $second}]}
      save: {cursor: [events, 0, cursor]}
    - {events: {account: $alice, count: 1, cursor: $cursor}, expect: {events: [{event_id: $second}]}}
    - entries: {sources: [$bank, $alice], count: 4}
      by: reference
      save: {debit: [entries, 2, event_id], credit: [entries, 3, event_id]}
    - entries: {sources: [$bank, $alice], count: 4}
      expect: {entries: [{}, {}, {event_id: $debit}, {event_id: $credit}]}
      save: {cursor: [entries, 2, cursor]}
    - entries: {sources: [$bank, $alice], count: 2, cursor: $cursor}
      expect: {entries: [{event_id: $debit}, {event_id: $credit}]}
