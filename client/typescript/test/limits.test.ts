// Time zones of limits and the LIMIT_EXEMPT flag, against a running cluster (see engine.ts).

import assert from "node:assert/strict";
import { test } from "node:test";

import { newId } from "../src/index.js";
import { client } from "./engine.js";

test("limits count days in the account's time zone, from when they were set", async () => {
  const id = newId();
  await client.createAccount({ id, ledger: 1, debitLimits: { dayMax: 70n }, limitsTimeZone: "Asia/Tokyo" });
  const card = await client.account(id);
  const { nextDayAt, countsFrom } = card.balance.debitAllowance!;
  assert.deepEqual([card.limitsTimeZone, nextDayAt.getUTCHours()], ["Asia/Tokyo", 15]);
  assert.ok(countsFrom! < nextDayAt);
  await client.updateAccount(card, { limitsTimeZone: "business" });
  assert.equal((await client.account(id)).limitsTimeZone, "business");
});

test("limits neither check nor count an exempt transfer", async () => {
  const [card, income] = [newId(), newId()];
  await client.createAccounts([{ id: card, ledger: 1, debitLimits: { dayMax: 70n } }, { id: income, ledger: 1 }]);
  const fee = await client.post({ debit: card, credit: income, amount: 250n, ledger: 1, flags: ["LIMIT_EXEMPT"] });
  assert.deepEqual([fee.posted, (await client.account(card)).balance.debitAllowance!.spentToday], [true, 0n]);
});
