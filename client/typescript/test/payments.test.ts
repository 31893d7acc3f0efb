import assert from "node:assert/strict";
import { test } from "node:test";

import { encodePayments, type PaymentRequest } from "../src/payments.js";

const pay = { sources: ["name:alice"], destinations: [{ account: "name:shop" }] };
const payment: PaymentRequest = { id: "name:order", ledger: "EUR", amount: "1.00", pay };

test("a payment is rejected if its encoding would drop or convert a field", () => {
  const mistakes: [object, RegExp][] = [
    [{ pay: { ...pay, reserved: true } }, /payments\[0\]\.pay has no field reserved/],
    [{ pay: { ...pay, reserve: "false" } }, /pay\.reserve must be a boolean/],
    [{ pay: { ...pay, sources: "name:alice" } }, /pay\.sources must be a list/],
    [{ pay: { ...pay, destinations: ["name:shop"] } }, /destinations\[0\] must be an object/],
    [{ pay: { ...pay, destinations: [{ account: "name:shop", cap: null }] } }, /cap must be a string; got null/],
    [{ amount: 100n }, /amount must be a string/],
    [{ refund: { payment: "name:sale" } }, /must not have both pay and refund/],
    [{ code: -1 }, /code is -1/],
    [{ flags: ["LINKED"] }, /flags has "LINKED"/],
    [{ metadata: new Map([["order", "17"]]) }, /metadata must be an object of strings/],
  ];
  for (const [mistake, message] of mistakes) {
    assert.throws(() => encodePayments([{ ...payment, ...mistake }], {}), { name: "TypeError", message });
  }
});

test("a misspelled dry run is rejected, because it would move money", () => {
  assert.throws(() => encodePayments([payment], { dry_run: true } as never), /has no field dry_run/);
});

test("a later change of a payment does not affect its retries", () => {
  const metadata = { order: "17" };
  const request = encodePayments([{ ...payment, metadata }], { dryRun: true });
  metadata.order = "18";
  assert.deepEqual(request, { payments: [{ ...payment, metadata: { order: "17" } }], dryRun: true });
});
