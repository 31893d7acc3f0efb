// Value dates, reservation states, chains and lookups, against a running cluster (see engine.ts).

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { Metadata, status } from "@grpc/grpc-js";

import { encode } from "../src/contract.js";
import { Fault, formatAmount, type Found, minorUnits, newId, PostingClient } from "../src/index.js";
import { accounts, client, serve } from "./engine.js";

async function collect<Item>(items: AsyncIterable<Item>): Promise<Item[]> {
  const collected = [];
  for await (const item of items) {
    collected.push(item);
  }
  return collected;
}

test("every kind of transfer keeps its value date, and every read shows it", async () => {
  const [bank, alice] = await accounts();
  const dates = [1, 2, 3, 4].map((day) => new Date(Date.UTC(2031, 2, day, 12, 0, 0, 345)));
  const payment = { id: newId(), debit: bank, credit: alice, amount: 9n, ledger: 1, effectiveAt: dates[0]! };
  const reservation = { ...payment, id: newId(), effectiveAt: dates[1]! };
  await client.post(payment);
  await client.reserve(reservation);
  await client.commit(reservation, { amount: 4n, keepRest: true, effectiveAt: dates[2]!, flags: ["LATE"] });
  await client.reverse(payment, { effectiveAt: dates[3]! });
  await client.release(reservation);
  const valueDates = (items: { effectiveAt?: Date }[]): unknown[] => items.map(({ effectiveAt }) => effectiveAt);
  assert.deepEqual(valueDates(await collect(client.findTransfers({ account: alice }))), [...dates, undefined]);
  assert.deepEqual(valueDates(await collect(client.statement(alice))), [dates[0], dates[2], dates[3]]);
  assert.deepEqual((await client.history(payment.id)).transfer.effectiveAt, dates[0]);
  const commits = client.events({ from: new Date(0), accounts: [alice], kinds: ["COMMIT"] });
  const { effectiveAt, flags } = (await commits.next()).value!;
  await commits.return();
  assert.deepEqual([effectiveAt, flags], [dates[2], ["KEEP_REST", "LATE"]]);
  assert.equal((await client.post({ ...payment, effectiveAt: dates[1]! })).outcome, "ID_REUSED_WITH_DIFFERENT_EFFECTIVE_AT");
});

test("a value date that would not be stored as given is rejected", async () => {
  const payment = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  for (const effectiveAt of [new Date(0), new Date("2600-01-01"), new Date(-1), new Date(NaN), "2031-03-01", 1e12]) {
    await assert.rejects(client.post({ ...payment, effectiveAt: effectiveAt as Date }), /Error: effectiveAt is .*; it must be/);
  }
});

test("a reservation shows its state and where its amount went", async () => {
  const [bank, alice] = await accounts();
  const reserve = async (timeoutS = 0) => {
    const reservation = { id: newId(), debit: bank, credit: alice, amount: 100n, ledger: 1, timeoutS };
    await client.reserve(reservation);
    return reservation;
  };
  await client.commit(await reserve(), { amount: 30n, keepRest: true });
  await client.commit(await reserve(), { amount: 40n });
  await client.release(await reserve());
  const expiries = client.events({ from: new Date(0), accounts: [alice], kinds: ["EXPIRE"] });
  await reserve(1);
  await expiries.next();
  await expiries.return();
  const found = await collect(client.findTransfers({ account: alice, kinds: ["RESERVE"] }));
  const summary = (item?: Found): unknown[] => [item?.reservationState, item?.remaining, item?.committed, item?.released];
  const expected = [["OPEN", 70n, 30n, undefined], ["COMMITTED", 0n, 40n, 60n], ["RELEASED", 0n, 0n, 100n], ["EXPIRED", 0n, 0n, 100n]];
  assert.deepEqual(found.map(summary), expected);
  assert.deepEqual((await client.transfers(found.map(({ id }) => id))).map(summary), expected);
});

test("a lookup keeps the order of its ids, and shows the amount reversed", async () => {
  const [bank, alice] = await accounts();
  const payment = { id: newId(), debit: bank, credit: alice, amount: 9n, ledger: 1 };
  await client.post(payment);
  await client.reverse(payment, { amount: 4n });
  const [unknown, found] = await client.transfers([newId(), payment.id]);
  assert.deepEqual([unknown, found?.moved, found?.reversed, found?.reservationState], [undefined, 9n, 4n, undefined]);
});

test("a chain with an invalid leg throws that leg's fault and posts nothing", async () => {
  const [bank, alice] = await accounts();
  const leg = { debit: bank, credit: alice, amount: 9n, ledger: 1 };
  await assert.rejects(client.postChain([leg, { ...leg, amount: 0n }, leg]), { reason: "AMOUNT_ZERO", outcomeUnknown: false });
  await assert.rejects(client.postChain([leg, { ...leg, flags: ["LINKED"] }]), { reason: "CHAIN_OPEN" });
  assert.equal((await client.balances([alice]))[0]?.posted, 0n);
});

test("amounts are formatted exactly", () => {
  assert.deepEqual([formatAmount(-7n, 2), formatAmount(0n, 3), formatAmount(1250n, 0)], ["-0.07", "0.000", "1250"]);
  assert.equal(minorUnits(formatAmount(2n ** 128n - 1n, 18), 18), 2n ** 128n - 1n);
  assert.throws(() => formatAmount(12.5 as never, 2), /must be a bigint/);
  assert.throws(() => formatAmount(1n, undefined as never), /scale is undefined/);
});

test("one leg of a payment from two sources is reversed only on request", async () => {
  const [[bank, promo], [, shop], id] = [await accounts(), await accounts(), newId()];
  await client.post({ debit: bank, credit: promo, amount: 5n, ledger: 1 });
  await client.postFrom([promo, bank], { id, credit: shop, amount: 12n, ledger: 1 });
  const [firstLeg, secondLeg] = await client.chain(id);
  await assert.rejects(client.reverse({ ...firstLeg!, id: id.toUpperCase() }), /several sources or parts/);
  assert.equal((await client.reverse(firstLeg!, { onlyThisLeg: true })).moved, 5n);
  assert.equal((await client.reverse(secondLeg!)).moved, 7n);
});

test("a caller that may post but not read can still reverse a transfer", async () => {
  const denial = { code: status.PERMISSION_DENIED, details: "the role read is missing", metadata: new Metadata() };
  const posted = encode("postingengine.v1.PostTransfersResponse", { results: [{ outcome: "OUTCOME_POSTED" }] });
  const port = await serve("PostTransfers", (_, answer) => answer!(null, posted), { GetTransfers: (_, answer) => answer!(denial) });
  const poster = new PostingClient(`127.0.0.1:${port}`);
  after(() => poster.close());
  const payment = { id: newId(), debit: newId(), credit: newId(), ledger: 1 };
  assert.ok((await poster.reverse(payment)).posted);
  const firstLeg = { ...payment, flags: ["LINKED"] };
  await assert.rejects(poster.reverse(firstLeg), Fault);
});
