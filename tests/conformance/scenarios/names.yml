# `$run` makes the names unique. The Go and Java drivers parse each name with their client's parser.
- name: every call takes names and ledger codes
  steps:
    - {create_account: {id: &wallet "name:wallet-$run"}, expect: {outcome: ACCOUNT_CREATED}, save: {wallet: [id]}}
    - {create_account: {id: &savings "key:$run~savings"}, expect: {outcome: ACCOUNT_CREATED}, save: {savings: [id]}}
    - {post: {transfer: [&deposit "name:deposit-$run", $bank, *wallet, 9.00]}, expect: {outcome: POSTED}, save: {deposit: [id]}}
    - {lookup: {id: $deposit}, expect: {transfer: {credit: $wallet, moved: 9.00}}, by: reference}
    - {lookup: {id: *deposit}, expect: {transfer: {id: $deposit}}}
    - {lookup_chain: {id: *deposit}, expect: {transfers: [{id: $deposit}]}}
    - {reserve: {transfer: [&hold "name:hold-$run", *wallet, *savings, 3.00]}, expect: {outcome: POSTED}}
    - {commit: {id: "name:commit-$run", original: *hold, amount: 2.00}, expect: {outcome: POSTED}, retry: true}
    - {reverse: {id: "name:reversal-$run", original: *deposit, amount: 1.00}, expect: {outcome: POSTED}}
    - {annotate: {id: "name:note-$run", original: *deposit, set: {case: "7"}}, expect: {outcome: APPLIED}}
    - update_account: {account: *savings, description: for later}
    - {balances: {*wallet : 6.00, *savings : 2.00, $wallet: 6.00, $savings: 2.00}}
    - {statement: {account: *savings}, expect: {entries: [{amount: 2.00}]}}
    - {search: {account: *savings}, expect: {transfers: [{kind: RESERVE}, {kind: COMMIT}]}}
    - {events: {account: *wallet, count: 1}, expect: {events: [{id: $deposit}]}}
    - {account_history: {account: *savings}, expect: {revisions: [{version: 1}, {version: 2}]}}

- name: the legs of a named payment have the same ids in every client
  steps:
    - {create_account: {id: *wallet}, expect: {outcome: ACCOUNT_CREATED}}
    - reserve_from: &sources {sources: [$alice, *wallet], transfer: [*hold, $alice, $shop, 3.00]}
      cause: POSTED
    - {reserve_from: *sources, cause: POSTED, replayed: true, by: reference}
    - {commit_from: {id: "name:commit-$run", hold: *hold, amount: 2.00}, cause: POSTED, retry: true}
    - post_if: &conditional
        conditions: [{account: *wallet, at_most: 0.00}]
        transfers: [["key:$run~pay", $bank, *wallet, 5.00]]
      cause: POSTED
    - {post_if: *conditional, cause: POSTED, replayed: true, by: reference}
    - {balances: {*wallet : 3.00, $shop: 2.00}}

- name: an account whose id is passed as a name has that name
  except: [go, java]  # Their ids do not carry a name.
  steps:
    - {create_account: {id: "name:wallet-$run"}, expect: {outcome: ACCOUNT_CREATED}}
    - {find_accounts: {name: "wallet-$run", ledger: EUR}, expect: {accounts: [{name: "wallet-$run"}]}}
