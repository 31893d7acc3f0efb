// Against a running cluster, see engine.ts.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import { mock, test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";

import { type ChannelCredentials, Metadata } from "@grpc/grpc-js";

import { decode, encode } from "../src/contract.js";
import {
  type Account,
  type Balance,
  type Entry,
  Fault,
  type FoundAccount,
  idOfName,
  minorUnits,
  newId,
  NO_LIMIT,
  type Period,
  PostingClient,
  type Search,
  type Transfer,
} from "../src/index.js";
import { accounts, client, closedAddress, outcomes, serve } from "./engine.js";

test("what is held is committed, released or reversed, by default all that is left", async () => {
  const [bank, alice] = await accounts();
  const ledger = [...(await client.ledgers()).values()].find(({ ledger }) => ledger === 1)!;
  assert.deepEqual([ledger.scale, typeof ledger.code], [2, "string"]);
  const transfer = { debit: bank, credit: alice, amount: minorUnits("9.00", ledger.scale), ledger: 1 };
  const [hold, other] = [{ ...transfer, id: newId() }, { ...transfer, id: newId() }];
  const held = await client.reserve(hold);
  assert.deepEqual([held.posted, held.reserved], [true, true]);
  const part = await client.commit(hold, { amount: 400n, keepRest: true });
  assert.deepEqual([part.posted, part.reserved], [true, false]);
  assert.ok((await client.commit(hold)).posted);
  await client.reserve(other);
  assert.ok((await client.release(other)).posted);
  assert.equal((await client.balances([alice]))[0]?.posted, 900n);
  for await (const found of client.findTransfers({ account: alice, kinds: ["COMMIT"] })) {
    assert.ok((await client.reverse(found)).posted);
  }
  assert.deepEqual((await client.balances([bank, alice])).map((one) => one?.posted), [0n, 0n]);
});

test("an account may have the id of a name, which is the command line's", async () => {
  assert.equal(idOfName("alice"), "a6d7c987-4b9c-8022-8912-50fd349ace59");
  assert.equal(idOfName("Zoe\u0308"), idOfName("Zo\u00eb"));
  assert.throws(() => idOfName("name:alice"), /without the command line's prefix/);
  assert.equal((await client.createAccount({ id: idOfName(newId()), ledger: 1 })).outcome, "ACCOUNT_CREATED");
  await assert.rejects(client.createAccount({ id: newId(), ledger: 0 }), (fault: Fault) => !fault.retryable);
});

test("credentials of another copy of gRPC are refused in one sentence", () => {
  const foreign = { _isSecure: () => true } as unknown as ChannelCredentials;
  assert.throws(() => new PostingClient("127.0.0.1:1", { credentials: foreign }), /another copy .*: give ca, cert and key$/);
  assert.throws(() => new PostingClient("127.0.0.1:1", { cert: "client.pem" }), /must be used together/);
});

test("where nobody listens nothing was sent, and it may be tried again", async () => {
  const caller = new PostingClient(await closedAddress(), { timeoutMs: 200 });
  await assert.rejects(caller.post({ debit: newId(), credit: newId(), amount: 1n, ledger: 1 }), (fault: Fault) => {
    assert.deepEqual([fault.outcomeUnknown, fault.retryable], [false, true], fault.message);
    return true;
  });
  caller.close();
});

test("ids of accounts that are to live together are made, each another one", async () => {
  const [bank] = await accounts();
  const made = await client.idsNear(bank!, 3);
  assert.equal(new Set([bank, ...made]).size, 4);
});

test("transfers are found by reference and account, holds while they are open", async () => {
  const [bank, alice] = await accounts();
  const reference = newId();
  for (const amount of [1n, 2n, 3n]) {
    await client.post({ debit: bank, credit: alice, amount, ledger: 1, reference });
  }
  const hold = await client.post({ debit: alice, credit: bank, amount: 4n, ledger: 1, kind: "RESERVE" });
  await client.post({ debit: alice, credit: bank, amount: 9n, ledger: 1, reference });
  const moved = async (search: Search): Promise<bigint[]> => {
    const found: bigint[] = [];
    for await (const one of client.findTransfers(search)) {
      found.push(one.moved);
    }
    return found;
  };
  assert.deepEqual(await moved({ reference }), [1n, 2n, 3n]);
  assert.deepEqual(await moved({ reference, refusals: true, newestFirst: true }), [0n, 3n, 2n, 1n]);
  assert.deepEqual(await moved({ account: alice, side: "CREDIT", amountMin: 2n }), [2n, 3n]);
  assert.deepEqual(await moved({ account: alice, to: new Date(0) }), [1n, 2n, 3n, 4n]);
  assert.deepEqual(await moved({ reference, to: new Date("2600-01-01") }), [1n, 2n, 3n]);
  assert.deepEqual(await moved({ reference, stale: true }), [1n, 2n, 3n]);
  const open = [];
  for await (const one of client.holds(alice)) {
    open.push([one.id, one.remaining, one.kind]);
  }
  assert.deepEqual(open, [[hold.id, 4n, "RESERVE"]]);
  const customer = newId();
  await client.createAccounts([{ id: customer, ledger: 1, reference, code: 5 }]);
  const named = [];
  for await (const [id, balance] of client.findAccounts({ reference, codes: [5] })) {
    named.push([id, balance.posted]);
  }
  assert.deepEqual(named, [[customer, 0n]]);
  await assert.rejects(moved({}), /name an account or a reference/);
  await assert.rejects(moved({ referense: reference } as Search), /no field referense/);
});

test("texts come back as they were given, and find what they were given to", async () => {
  const [bank, alice] = await accounts();
  const texts = { referenceText: `invoice ${alice}`, description: "Müllers Miete 💶" };
  await client.post({ debit: bank, credit: alice, amount: 1n, ledger: 1, ...texts });
  const found = [];
  for await (const one of client.findTransfers({ referenceText: texts.referenceText })) {
    found.push([one.referenceText, one.description]);
  }
  assert.deepEqual(found, [[texts.referenceText, texts.description]]);
  const customer = { id: newId(), ledger: 1, referenceText: `customer ${alice}`, description: "Zoë" };
  assert.deepEqual(outcomes(await client.createAccounts([customer])), ["ACCOUNT_CREATED"]);
  const named = [];
  for await (const [id] of client.findAccounts({ referenceText: customer.referenceText })) {
    named.push(id);
  }
  assert.deepEqual(named, [customer.id]);
});

test("accounts are found whole, also by programs that take an id and a balance", async () => {
  const reference = newId();
  const limited: Account = {
    ...{ id: newId(), ledger: 1, code: 5, reference, description: "Zoë", overdraftLimit: (1n << 100n) + 1n },
    flags: ["DEBITS_MUST_NOT_EXCEED_CREDITS", "FROZEN"],
  };
  const plain: Account = { id: newId(), ledger: 2, reference };
  assert.deepEqual(outcomes(await client.createAccounts([limited, plain])), ["ACCOUNT_CREATED", "ACCOUNT_CREATED"]);
  const [found, pairs]: [FoundAccount[], [string, Balance][]] = [[], []];
  for await (const one of client.findAccounts({ reference })) {
    const [id, , account] = one;
    assert.equal(account.id, id);
    found.push(account);
    pairs.push(one);
  }
  const whole = [limited, { code: 0, flags: [], overdraftLimit: 0n, ...plain }];
  assert.deepEqual(found.sort((one, other) => one.ledger - other.ledger), whole);
  assert.deepEqual(new Map(pairs).get(plain.id)?.posted, 0n);
});

test("limits over time refuse, and tell what is left", async () => {
  const card: Account = { id: newId(), ledger: 1, reference: newId(), debitLimits: { paymentMax: 50n, dayMax: 70n } };
  const shop: Account = { id: newId(), ledger: 1, creditLimits: { monthMax: 1000n } };
  await client.createAccounts([card, shop]);
  const pay = (amount: bigint) => ({ id: newId(), debit: card.id, credit: shop.id, amount, ledger: 1 });
  const told = outcomes(await client.postAll([pay(51n), pay(50n), pay(21n)]));
  assert.deepEqual(told, ["DEBIT_PAYMENT_MAX_EXCEEDED", "POSTED", "DEBIT_DAY_MAX_EXCEEDED"]);
  const [paid, got] = await client.balances([card.id, shop.id]);
  const { nextDayAt, nextMonthAt, ...left } = paid!.debitAllowance!;
  assert.deepEqual(left, { leftToday: 20n, spentToday: 50n, spentThisMonth: 50n });
  assert.ok(nextDayAt <= nextMonthAt && got!.creditAllowance!.leftThisMonth === 950n && !got!.debitAllowance);
  for await (const [, , account] of client.findAccounts({ reference: card.reference! })) {
    assert.deepEqual([account.debitLimits, account.creditLimits], [card.debitLimits, undefined]);
  }
  await assert.rejects(client.createAccounts([{ ...card, debitLimits: { daily: 1n } as object }]), /no field daily/);
});

test("a refusal by the month tells what the month leaves", async () => {
  const [card, shop] = [newId(), newId()];
  await client.createAccounts([{ id: card, ledger: 1, debitLimits: { dayMax: 60n, monthMax: 90n } }, { id: shop, ledger: 1 }]);
  const pay = { debit: card, credit: shop, amount: 50n, ledger: 1 };
  await client.post(pay);
  const { account, limit, left, freeAt } = (await client.whatIsLeft(await client.post(pay), pay))!;
  assert.deepEqual([limit, left, freeAt], ["monthMax", 40n, account.balance.debitAllowance!.nextMonthAt]);
});

test("a refusal tells what is left, and an update changes only what it names", async () => {
  const [card, shop] = [newId(), newId()];
  await client.createAccounts([{ id: card, ledger: 1, name: "Zoe", debitLimits: { dayMax: 70n } }, { id: shop, ledger: 1 }]);
  const pay = { debit: card, credit: shop, amount: 50n, ledger: 1 };
  assert.equal(await client.whatIsLeft(await client.post(pay), pay), undefined);
  const refused = await client.post(pay);
  const { nextDayAt, nextMonthAt } = (await client.balances([card]))[0]!.debitAllowance!;
  const { account, ...left } = (await client.whatIsLeft(refused, pay))!;
  assert.deepEqual(left, { side: "debit", limit: "dayMax", most: 70n, left: 20n, freeAt: nextDayAt });
  assert.ok((await client.updateAccount(account, { frozen: true, debitLimits: { monthMax: 70n } })).posted);
  assert.deepEqual((await client.whatIsLeft(refused, pay))!.freeAt, nextMonthAt);
  assert.ok(!(await client.updateAccount(account, { frozen: false })).posted, "it has changed since");
  await client.updateAccount(await client.account(card), { debitLimits: { dayMax: NO_LIMIT } });
  const { flags, name, debitLimits, version } = await client.account(card);
  assert.deepEqual([flags, name, debitLimits, version], [["FROZEN"], "Zoe", { monthMax: 70n }, 3]);
  const named = [];
  for await (const event of client.events({ from: new Date(1), accounts: [card], kinds: ["CREATE_ACCOUNT", "UPDATE_ACCOUNT"] })) {
    if (named.push(event.debitLimits) === 3) break;
  }
  assert.deepEqual(named, [{ dayMax: 70n }, { monthMax: 70n }, { dayMax: NO_LIMIT }]);
  await assert.rejects(client.account(newId()), { reason: "ACCOUNT_NOT_FOUND" });
  await assert.rejects(client.updateAccount(card as never, {}), /needs the account's version/);
  await assert.rejects(client.updateAccount(account, { frozen: "no" as never }), /true or false/);
});

test("the life of a transfer has every step, and who asked", async () => {
  const [bank, alice] = await accounts();
  const payment = { id: newId(), debit: bank, credit: alice, amount: 9n, ledger: 1 };
  await client.post(payment);
  const back = await client.post({ ...payment, id: newId(), amount: 4n, kind: "REVERSE", followed: payment.id });
  await client.post(payment);
  const { transfer, steps, waitsFor, missing } = await client.history(payment.id);
  assert.deepEqual([transfer.id, transfer.moved, waitsFor, missing], [payment.id, 9n, [], []]);
  assert.deepEqual(
    steps.map(({ id, kind, step, outcome, amount, creditBalance }) => [id, kind, step, outcome, amount, creditBalance]),
    [
      [payment.id, "POST", "JUDGED", "POSTED", 9n, 9n],
      [back.id, "REVERSE", "JUDGED", "POSTED", 4n, 5n],
      [payment.id, "POST", "REPEATED", "POSTED", 9n, undefined],
    ],
  );
  assert.ok(steps[0]!.askedBy !== "" && /^[0-9]+:[0-9a-f]{64}$/.test(steps[0]!.proof!));
  await assert.rejects(client.history(newId()), (fault: Fault) => fault.reason === "TRANSFER_NOT_FOUND");
});

test("a statement has the balance after each entry, whatever the size of its pages", async () => {
  const [bank, alice] = await accounts();
  const texts = { referenceText: `rent ${alice}`, description: "Müllers Miete 💶" };
  const first = await client.post({ debit: bank, credit: alice, amount: 9n, ledger: 1, code: 7, ...texts });
  const back = { debit: bank, credit: alice, amount: 4n, ledger: 1, kind: "REVERSE", followed: first.id } as const;
  assert.ok((await client.post(back)).posted);
  await client.post({ debit: alice, credit: bank, amount: 2n, ledger: 1 });
  const read = async (period: Period): Promise<Entry[]> => {
    const found: Entry[] = [];
    for await (const entry of client.statement(alice, period)) {
      found.push(entry);
    }
    return found;
  };
  const entries = await read({ pageEntries: 2 });
  assert.deepEqual(
    entries.map(({ kind, side, amount, balance, counterAccount }) => [kind, side, amount, balance, counterAccount]),
    [
      ["POST", "CREDIT", 9n, 9n, bank],
      ["REVERSE", "DEBIT", 4n, 5n, bank],
      ["POST", "DEBIT", 2n, 3n, bank],
    ],
  );
  const [paid, reversed] = entries;
  assert.deepEqual([paid!.id, paid!.code, paid!.referenceText, paid!.description], [first.id, 7, ...Object.values(texts)]);
  assert.deepEqual([reversed!.followed, paid!.effectiveAt], [first.id, paid!.bookedAt]);
  assert.deepEqual(await read({ basis: "VALUE", to: new Date("2600-01-01") }), entries);
  assert.deepEqual(await read({ from: new Date("2600-01-01") }), []);
  await assert.rejects(read({ until: new Date() } as Period), /a statement has no field until/);
  await assert.rejects(client.statement(newId()).next(), (fault: Fault) => fault.reason === "ACCOUNT_NOT_FOUND");
});

test("an invalid item of a batch leaves the others their outcomes", async () => {
  const [bank, alice] = await accounts();
  const item = { debit: bank, credit: alice, ledger: 1 };
  const answers = await client.postAll([{ ...item, amount: 0n }, { ...item, amount: 7n }]);
  assert.deepEqual(outcomes(answers), ["AMOUNT_ZERO", "POSTED"]);
});

test("what would be dropped or misread is refused by name", async () => {
  const good: Transfer = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  const wrong: [object, RegExp][] = [
    [{ amount: "1,000" }, /amount is "1,000"/],
    [{ amount: 1000 }, /amount is 1000; it must be a bigint/],
    [{ amount: -1n }, /amount is -1/],
    [{ flags: ["BALANCING_DEBTI"] }, /flags has "BALANCING_DEBTI"/],
    [{ kind: "post" }, /kind has "post"/],
    [{ flag: ["FORCE"] }, /no field flag/],
    [{ debit: "alice" }, /debit is "alice"; it must be a UUID/],
    [{ code: 70000 }, /code is 70000/],
    [{ description: "one\ntwo" }, /description is "one\\ntwo"; it must be one line of text/],
    [{ description: "half \ud83d" }, /one line of text/],
    [{ referenceText: "ü".repeat(33) }, /up to 64 bytes/],
  ];
  for (const [change, message] of wrong) {
    await assert.rejects(client.post({ ...good, ...change }), message);
  }
  const named = { reference: "Lohn März" };
  const everywhere = [
    () => client.post({ ...good, ...named }),
    () => client.createAccounts([{ id: newId(), ledger: 1, ...named }]),
    () => client.findTransfers(named).next(),
    () => client.findAccounts(named).next(),
  ];
  for (const call of everywhere) {
    await assert.rejects(call, /reference is "Lohn März"; it must be a UUID .*: any other text is a referenceText$/);
  }
  for (const text of ["1,000", "1e3", " 1", "-1", "", "0x10"]) {
    assert.throws(() => minorUnits(text, 2), /is not an amount/);
  }
  assert.throws(() => minorUnits(1.5 as unknown as string, 2), /is not an amount/);
  assert.throws(() => minorUnits("0.125", 2), /not exact/);
  assert.throws(() => minorUnits("-0.01", 2), /below zero: to move money back, swap debit and credit account$/);
  assert.throws(() => minorUnits("9".repeat(39), 0), /out of range/);
  assert.throws(() => minorUnits("12.50", undefined as unknown as number), /scale is undefined/);
  assert.deepEqual([minorUnits("1000", 2), minorUnits("0.5", 2), minorUnits("1.500", 1)], [100000n, 50n, 15n]);
});

test("a fault names the ids to ask again with only where the outcome is unknown", async () => {
  const [bank, alice] = await accounts();
  await assert.rejects(client.post({ debit: bank, credit: alice, amount: 0n, ledger: 1 }), (fault: Fault) => {
    assert.deepEqual([fault.reason, fault.outcomeUnknown, fault.ids], ["AMOUNT_ZERO", false, []]);
    return true;
  });
  const lost = { code: 14, details: "the connection was lost", metadata: new Metadata() };
  const port = await serve("PostTransfers", (_, answer) => answer!(lost));
  const nowhere = new PostingClient(`127.0.0.1:${port}`, { timeoutMs: 200 });
  await assert.rejects(nowhere.post({ debit: bank, credit: alice, amount: 1n, ledger: 1 }), (fault: Fault) => {
    assert.ok(fault.outcomeUnknown && fault.message.includes(`retry with the same id ${fault.ids[0]}`));
    return true;
  });
  nowhere.close();
});

test("a client that is closed says so, and of what may be logged that it may be", async () => {
  let came: () => void;
  const asked = new Promise<void>((resolve) => (came = resolve));
  const port = await serve("PostTransfers", () => came()); // and answers nothing
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const payment = { id: newId(), debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  const posting = caller.post(payment);
  await asked;
  caller.close();
  const calls = [() => posting, () => caller.post(payment), () => caller.events().next()];
  for (const [call, ids] of [[calls[0]!, [payment.id]], [calls[1]!, []], [calls[2]!, []]] as const) {
    await assert.rejects(call, (fault: Fault) => {
      assert.ok(fault.message.startsWith("the client is closed"), fault.message);
      assert.deepEqual(fault.ids, ids);
      return true;
    });
  }
});

test("a connection that fell silent is left once, however many calls notice", async () => {
  const attempts = new Map<string, number[]>(); // by connection
  let came: () => void;
  const asked = new Promise<void>((resolve) => (came = resolve));
  const port = await serve("PostTransfers", (call, answer) => {
    const from = call.getPeer();
    const { attempt } = decode<{ attempt: number }>("postingengine.v1.PostTransfersRequest", call.request);
    attempts.set(from, [...(attempts.get(from) ?? []), attempt]);
    if (attempts.size > 1) {
      answer!(null, encode("postingengine.v1.PostTransfersResponse", { results: [{ outcome: "OUTCOME_POSTED" }] }));
    }
    came();
  });
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const payment = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  const first = caller.post(payment);
  await asked;
  await pause(200); // so that the next one notices when the first has connected anew
  const results = await Promise.all([first, caller.post(payment)]);
  assert.deepEqual(results.map(({ posted }) => posted), [true, true]);
  assert.deepEqual([...attempts.values()], [[1, 1], [2, 2]]);
  caller.close();
});

test("nobody asks again before the time that the engine names", async () => {
  const info = { reason: "OVERLOADED", domain: "postingengine", metadata: { logged: "no" } };
  const details = [
    { type_url: "type.googleapis.com/google.rpc.ErrorInfo", value: encode("google.rpc.ErrorInfo", info) },
    { type_url: "type.googleapis.com/google.rpc.RetryInfo", value: encode("google.rpc.RetryInfo", { retryDelay: { seconds: 4 } }) },
  ];
  const metadata = new Metadata();
  metadata.set("grpc-status-details-bin", encode("google.rpc.Status", { code: 8, message: "busy", details }));
  let asked = 0;
  const port = await serve("PostTransfers", (_, answer) => {
    asked++;
    answer!({ code: 8, details: "busy", metadata });
  });
  const caller = new PostingClient(`127.0.0.1:${port}`, { timeoutMs: 3000 });
  const random = mock.method(Math, "random", () => 0);
  await assert.rejects(caller.post({ debit: newId(), credit: newId(), amount: 1n, ledger: 1 }), (fault: Fault) => {
    assert.deepEqual([fault.reason, fault.outcomeUnknown, asked], ["OVERLOADED", false, 1]);
    return true;
  });
  random.mock.restore();
  caller.close();
});

test("what was answered at once is no replay because others are asked again", async () => {
  const away = { code: 14, message: "group 1 does not answer" };
  const answers = [
    [{ outcome: "OUTCOME_POSTED" }, { fault: away }],
    [{ outcome: "OUTCOME_POSTED", replayed: true }, { outcome: "OUTCOME_POSTED" }],
  ];
  const port = await serve("PostTransfers", (_, answer) =>
    answer!(null, encode("postingengine.v1.PostTransfersResponse", { results: answers.shift() })),
  );
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const payment = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  const results = await caller.postAll([payment, payment]);
  assert.deepEqual(results.map((one) => !(one instanceof Fault) && [one.posted, one.replayed]), [[true, false], [true, false]]);
  caller.close();
});

test("no later attempt takes back what an earlier one was told, nor denies what that may have logged", async () => {
  const info = { reason: "ROLE_MISSING", domain: "postingengine", metadata: { logged: "no" } };
  const details = [{ type_url: "type.googleapis.com/google.rpc.ErrorInfo", value: encode("google.rpc.ErrorInfo", info) }];
  const [denied, busy, away] = [7, 8, 14].map((code) => ({ code, message: "no", details: code === 14 ? [] : details }));
  const posted = { outcome: "OUTCOME_POSTED" };
  const metadata = new Metadata();
  metadata.set("grpc-status-details-bin", encode("google.rpc.Status", denied!));
  const payment = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  for (const later of [undefined, [{ fault: denied }, { fault: denied }, { fault: denied }]]) {
    const answers = [[posted], [posted, { fault: busy }, { fault: away }], later];
    const port = await serve("PostTransfers", (_, answer) => {
      const results = answers.shift();
      if (results === undefined) {
        answer!({ code: 7, details: "no", metadata });
      } else {
        answer!(null, encode("postingengine.v1.PostTransfersResponse", { results }));
      }
    });
    const caller = new PostingClient(`127.0.0.1:${port}`);
    await caller.post(payment); // connects
    const told = await caller.postAll([payment, payment, payment]);
    assert.deepEqual(told.map((one) => (one instanceof Fault ? one.outcomeUnknown : one.outcome)), ["POSTED", false, true]);
    caller.close();
  }
});

test("a newer engine's outcomes are values too, and what an answer lacks is asked for again", async () => {
  const answers = [[{ outcome: 9 }], [{ outcome: 999 }, {}], [{ outcome: 999 }], [{ outcome: 999 }, { outcome: 1 }]];
  const port = await serve("PostTransfers", (_, answer) =>
    answer!(null, encode("postingengine.v1.PostTransfersResponse", { results: answers.shift() })),
  );
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const payment = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };
  const { outcome, posted } = await caller.post(payment);
  assert.deepEqual([outcome, posted], ["9", true]);
  const told = await caller.postAll([payment, payment]);
  assert.deepEqual(told.map((one) => !(one instanceof Fault) && [one.outcome, one.posted]), [["999", false], ["POSTED", true]]);
  caller.close();
});

test("an attempt that ran out of time is followed by a longer one", async (context) => {
  const now = performance.now.bind(performance);
  let passedMs = 0;
  context.mock.method(performance, "now", () => now() + passedMs);
  const givenS: number[] = [];
  const port = await serve("PostTransfers", (call, answer) => {
    givenS.push(Math.ceil((Number(call.getDeadline()) - Date.now()) / 3000 - 0.1) * 3);
    if (givenS.length === 3) {
      return answer!(null, encode("postingengine.v1.PostTransfersResponse", { results: [{ outcome: "OUTCOME_POSTED" }] }));
    }
    passedMs += givenS.at(-1)! * 1000;
    answer!({ code: 4, details: "too late", metadata: new Metadata() });
  });
  const caller = new PostingClient(`127.0.0.1:${port}`, { timeoutMs: 60_000 });
  await caller.post({ debit: newId(), credit: newId(), amount: 1n, ledger: 1 });
  caller.close();
  assert.deepEqual(givenS, [3, 6, 12]);
});

test("what is too large for a proxy is sent once, and told so", async (context) => {
  let asked = 0;
  const proxy = createServer().on("stream", (stream: ServerHttp2Stream) => {
    asked++;
    stream.respond({ ":status": 413 }, { endStream: true });
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const caller = new PostingClient(`127.0.0.1:${(proxy.address() as AddressInfo).port}`, { timeoutMs: 2000 });
  context.after(() => (caller.close(), proxy.close()));
  await assert.rejects(caller.post({ id: newId(), debit: newId(), credit: newId(), amount: 1n, ledger: 1 }), /send smaller batches/);
  assert.equal(asked, 1);
});

test("a request above gRPC's size limit is not retried as overload", async (context) => {
  let requests = 0;
  const server = createServer().on("stream", (stream: ServerHttp2Stream) => {
    requests++;
    const failure = { "grpc-status": "8", "grpc-message": "SERVER: Received message larger than max (90 vs. 64)" };
    stream.respond({ ":status": 200, "content-type": "application/grpc", ...failure }, { endStream: true });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const caller = new PostingClient(`127.0.0.1:${(server.address() as AddressInfo).port}`);
  context.after(() => (caller.close(), server.close()));
  const posting = caller.post({ id: newId(), debit: newId(), credit: newId(), amount: 1n, ledger: 1 });
  await assert.rejects(posting, { reason: "MESSAGE_TOO_LARGE", retryable: false, outcomeUnknown: false });
  assert.equal(requests, 1);
});

test("more items than a call takes, and a time that is no number, are refused before anything is sent", async () => {
  for (const timeoutMs of [NaN, "5000" as never]) {
    assert.throws(() => new PostingClient("127.0.0.1:1", { timeoutMs }), /timeoutMs is (NaN|'5000'); it must be a number/);
  }
  const closed = new PostingClient("127.0.0.1:1");
  closed.close();
  const many = Array.from({ length: 8191 }) as never[];
  for (const call of [() => closed.postAll(many), () => closed.createAccounts(many), () => closed.balances(many)]) {
    await assert.rejects(call, { reason: "BATCH_TOO_LARGE", retryable: false });
  }
});
