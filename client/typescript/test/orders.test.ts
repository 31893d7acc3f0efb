// The checks of arguments that only JavaScript callers can get wrong. The conformance suite covers the results.

import assert from "node:assert/strict";
import { test } from "node:test";

import { legId, type Metadata, newId, splitByShares } from "../src/index.js";
import { accounts, client } from "./engine.js";

test("inexact shares, repeated keys and blank labels are rejected", () => {
  assert.deepEqual([...splitByShares(10n, [["a", 1], ["b", 2n]])], [["a", 3n], ["b", 7n]]);
  for (const share of [2.9, 2 ** 53, NaN, "1e3"]) {
    assert.throws(() => splitByShares(10n, [["a", share]]), TypeError);
  }
  assert.throws(() => splitByShares(10n, [["a", 1], ["a", 1]]), /each key once/);
  assert.throws(() => legId(newId(), " fee"), /label/);
});

test("metadata that would be changed or dropped silently is rejected", async () => {
  const payment = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  for (const metadata of [new Map([["a", "b"]]), ["a"], { a: 17 }, { a: undefined }, JSON.parse('{"__proto__": "a"}')]) {
    await assert.rejects(client.post({ ...payment, metadata: metadata as Metadata }), /metadata/);
  }
});

test("a result with the amount moved can still be written as JSON", async () => {
  const [debit, credit] = await accounts();
  const result = await client.post({ debit, credit, amount: 5n, ledger: 1 });
  assert.equal(result.moved, 5n);
  assert.deepEqual(JSON.parse(JSON.stringify(result)), result);
});
