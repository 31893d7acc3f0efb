"""Scenarios that every client must pass. See docs/internals/conformance.md.

**Scenarios.** Each file in `scenarios/` is a list such as this::

    - name: a retried reversal refunds once
      steps:
        - post: {transfer: [$pay, $bank, $shop, 10.00]}
        - {reverse: {id: $new, original: $pay, amount: 4.00}, retry: true}
        - balances: {$shop: 6.00}

`$bank`, `$alice` and `$shop` are new accounts. Only `$alice` cannot overdraw, and only `$shop` is in group 1. `$new` is
another id each time, `${order/fee}` is a leg id, and `${order~1}` is a keyed leg id. Any other variable is one new id
unless `cases` sets it, and has a placement key if `with_key` lists it. A transfer lists its id, accounts, amount and
optional further fields. A step is a command that must succeed, unless it has these keys:

- `expect`, `without`: fields that the response, or its part at the path `select`, has or omits. `~text` matches part
  of a text.
- `outcome`, `replayed`, `cause`, `parts`: the outcome per leg, a replay, the outcome of a whole chain, or the amount
  per source.
- `retry`: sends the command again, and expects a replay.
- `save`: sets variables from paths in the response.
- `by: reference`, `by: gateway`: uses the test's own Python client, or the HTTP driver.
- `only`, `except`: selects clients.
- `together`, `copies`: runs copies of several steps concurrently.

**Values.**

- An id is a UUID, `name:TEXT` or `key:KEY~TEXT` in a command, and always a lowercase UUID in a response.
- A ledger is a code. The scenarios use `EUR`, which has 2 decimal places.
- An amount is a decimal string in major units. A response has exactly 2 decimal places, as in `"-5000.00"`.
- An enum is the protobuf name without its prefix, such as `POSTED`, `COMMIT` or `DEBIT`.
- A time is RFC 3339 in UTC with whole seconds, as in `2031-03-01T00:00:00Z`.

A refusal or a conflict is a result, even if the client reports it as an error. A successful reservation has the outcome
`POSTED`. The scenarios ignore additional fields in a response, but not additional pairs in `metadata`, `annotations` or
`set`.

**Commands.** The field `op` names the command. `tests/conformance/drivers/python/__main__.py` is the reference driver,
and defines the fields of each command and response. `connect` comes first, and a later `connect` replaces the client::

    > {"op": "balance", "account": "name:alice"}
    < {"balance": {"posted": "100.00", "available": "70.00"}}

If a call has no outcome, the response has `message` and one of these values in `error`:

- `invalid`: the client or the engine rejected the request, such as the amount `"0.001"`. No outcome is stored.
- `unknown_outcome`: the request may have taken effect. `ids` lists the ids to retry with.
- `failed`: any other error.
"""
