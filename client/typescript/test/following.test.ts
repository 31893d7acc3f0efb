// What happens, as it is told: against a running cluster, see engine.ts.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";

import { Metadata } from "@grpc/grpc-js";

import { decode, encode } from "../src/contract.js";
import { type Event, Fault, type Following, newId, PostingClient, type Result } from "../src/index.js";
import type { PlaceMessage } from "../src/places.js";
import { accounts, type Answer, type Call, client, serve, shown } from "./engine.js";

test("what happens is told as it happens, and again from behind any event", async () => {
  const from = new Date();
  const [bank, alice] = await accounts();
  const told: Event[] = [];
  const texts = { referenceText: `order ${alice}`, description: "Müllers Miete 💶" };
  const hold = await client.post({ debit: bank, credit: alice, amount: 50n, ledger: 1, kind: "RESERVE", code: 7, ...texts });
  const follower = { debit: bank, credit: alice, ledger: 1, followed: hold.id };
  const part = await client.post({ ...follower, amount: 20n, kind: "COMMIT", flags: ["KEEP_REST"] });
  for await (const event of client.events({ from, accounts: [alice] })) {
    told.push(event);
    if (told.length === 3) {
      await client.post({ ...follower, amount: 0n, kind: "RELEASE" });
    } else if (told.length === 4) {
      break;
    }
  }
  assert.deepEqual(
    told.map(({ kind, amount, flags }) => [kind, amount, flags]),
    [
      ["CREATE_ACCOUNT", 0n, ["DEBITS_MUST_NOT_EXCEED_CREDITS"]],
      ["RESERVE", 50n, []],
      ["COMMIT", 20n, ["KEEP_REST"]],
      ["RELEASE", 30n, []],
    ],
  );
  const [created, held, committed] = told as [Event, Event, Event];
  assert.deepEqual([created.account, created.debit], [alice, undefined]);
  assert.deepEqual([held.id, held.debit, held.credit, held.code, held.posted], [hold.id, bank, alice, 7, true]);
  assert.deepEqual([held.referenceText, held.description], [texts.referenceText, texts.description]);
  assert.deepEqual([committed.id, committed.followed], [part.id, hold.id]);
  assert.ok(held.askedBy !== "" && held.bookedAt >= from);
  for await (const event of client.events({ from: held.cursor, accounts: [alice] })) {
    assert.deepEqual(event, committed);
    break;
  }
  await assert.rejects(client.events({ from: "yesterday" }).next(), /from is "yesterday"; it must be the cursor/);
  await assert.rejects(client.events({ kind: "POST" } as Following).next(), /no field kind/);
});

/** Returns an answer with one event of group 3. */
function eventAt(position: bigint): object {
  const packed = Buffer.alloc(128, 1).fill(0, 96, 112);
  packed[122] = 1;
  const positions = Buffer.alloc(8);
  positions.writeBigUInt64LE(position);
  return { group: 3, packed, positions, callers: ["me"] };
}

test("whoever follows goes on after a failure behind what was told, and ends with the client", { timeout: 30_000 }, async () => {
  const asked: { begin: object[]; fromTime?: string }[] = [];
  const answers = [{ next: [{ group: 3, position: "7", time: "5" }] }, eventAt(0n)];
  const port = await serve("Subscribe", (call) => {
    asked.push(decode("postingengine.v1.SubscribeRequest", call.request));
    answers.splice(0, 2).forEach((answer) => call.write(encode("postingengine.v1.SubscribeResponse", answer)));
    if (asked.length === 1) {
      call.emit("error", { code: 14, details: "restarting" });
    }
  });
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const events = caller.events({ from: new Date(1) });
  const first = await events.next();
  assert.equal(first.value?.cursor, "3:1:0");
  const ended = assert.rejects(events.next(), /the client is closed/);
  while (asked.length < 2) {
    await pause(5);
  }
  caller.close();
  await ended;
  assert.deepEqual(asked.map(({ begin }) => begin), [[], [{ group: 3, position: "7", time: "5" }]]);
});

/** Makes an account that was paid so often: 1, 2, 3 and so on. */
async function paid(times: number): Promise<{ alice: string; pay: (amount: bigint) => Promise<unknown> }> {
  const [bank, alice] = await accounts();
  const pay = (amount: bigint): Promise<Result> => client.post({ debit: bank, credit: alice, amount, ledger: 1 });
  const amounts = Array.from({ length: times }, (_, at) => BigInt(at + 1));
  const payments = amounts.map((amount) => ({ debit: bank, credit: alice, amount, ledger: 1 }));
  assert.ok((await client.postAll(payments)).every((one) => !(one instanceof Fault) && one.posted));
  return { alice, pay };
}

test("a subscription goes on behind what was worked on, in one instance at a time", { timeout: 30_000 }, async () => {
  const { alice, pay } = await paid(4);
  const name = `books ${alice}`;
  const following: Following = { from: new Date(0), accounts: [alice], kinds: ["POST"], subscription: name };
  const seen: bigint[] = [];
  let waiting: Promise<IteratorResult<Event, void>> | undefined;
  const next = client.events({ accounts: [alice], kinds: ["POST"], subscription: name });
  for await (const event of client.events(following)) {
    seen.push(event.amount);
    if (seen.length === 3) {
      await assert.rejects(client.events({ ...following, waitMs: 0 }).next(), (fault: Fault) => {
        assert.equal(fault.reason, "SUBSCRIPTION_TAKEN");
        return true;
      });
      waiting = next.next();
      break;
    }
  }
  seen.push((await waiting!).value!.amount, (await next.next()).value!.amount);
  const coming = next.next();
  await pay(5n);
  seen.push((await coming).value!.amount);
  await next.return();
  assert.deepEqual(seen, [1n, 2n, 3n, 3n, 4n, 5n]);
});

test("a client that is closed leaves its subscriptions to the next instance", { timeout: 30_000 }, async () => {
  const { alice, pay } = await paid(2);
  const following: Following = { from: new Date(0), accounts: [alice], kinds: ["POST"], subscription: `mail ${alice}` };
  const first = (): PostingClient => new PostingClient(process.env["POSTING_ENGINE"]!, shown);
  const working = first();
  const events = working.events(following);
  assert.equal((await events.next()).value!.amount, 1n);
  working.close(); // while that is worked on
  await assert.rejects(events.next(), /the client is closed/);
  const waiting = first();
  const others = waiting.events({ ...following, waitMs: 0 });
  assert.equal((await others.next()).value!.amount, 2n);
  const ended = assert.rejects(others.next(), /the client is closed/);
  await pause(100); // so that it waits for what happens
  waiting.close();
  await ended;
  await pay(3n);
  const last = client.events({ ...following, waitMs: 0 });
  assert.equal((await last.next()).value!.amount, 3n);
  await last.return();
});

test("whoever lost a subscription stands by, and goes on where that is left", { timeout: 30_000 }, async () => {
  interface Kept {
    action: string;
    instance: Buffer;
    places: PlaceMessage[];
  }
  const [begin, behind] = [{ group: 3, position: "0", time: "5" }, { group: 3, position: "8", time: "9" }];
  const lacking = { group: 4, position: "6", time: "5" }; // the other instance ended before it heard of this group
  const kept: Kept[] = [];
  const asked: { begin: PlaceMessage[]; groups: number[]; fromTime?: string }[] = [];
  const info = { reason: "SUBSCRIPTION_TAKEN", domain: "postingengine", metadata: { logged: "no" } };
  const value = encode("google.rpc.ErrorInfo", info);
  const details = [{ type_url: "type.googleapis.com/google.rpc.ErrorInfo", value }];
  const metadata = new Metadata();
  metadata.set("grpc-status-details-bin", encode("google.rpc.Status", { code: 9, message: "taken", details }));
  const keep = (call: Call, answer?: Answer): void => {
    const one = decode<Kept>("postingengine.v1.KeepPlaceRequest", call.request);
    kept.push(one);
    const isLost = one.action.endsWith("_KEEP") && one.places.some(({ position }) => position === "2");
    const isSecond = !one.instance.equals(kept[0]!.instance);
    const places = isSecond ? [behind] : one.places;
    const found = encode("postingengine.v1.KeepPlaceResponse", { places });
    answer!(isLost ? { code: 9, details: "taken", metadata } : null, found);
  };
  const port = await serve(
    "Subscribe",
    (call) => {
      const one = decode<(typeof asked)[0]>("postingengine.v1.SubscribeRequest", call.request);
      asked.push(one);
      const tell = (answer: object): unknown => call.write(encode("postingengine.v1.SubscribeResponse", answer));
      const next = asked.length === 1 ? [begin] : one.begin.length === 2 ? one.begin : [behind, lacking];
      tell({ next });
      const position = BigInt(next[0]!.position) + 1n;
      tell({ ...eventAt(position), next: [{ group: 3, position: String(position + 1n), time: "5" }] });
      const lives = setInterval(() => tell({}), 100);
      call.on("cancelled", () => clearInterval(lives));
    },
    { KeepPlace: keep },
  );
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const events = caller.events({ from: new Date(1), subscription: "books" });
  const told = [(await events.next()).value!.position, (await events.next()).value!.position];
  assert.deepEqual(told, [1n, 9n]);
  await events.return();
  caller.close();
  const now = asked.map(({ begin, fromTime }) => [begin, fromTime]);
  assert.deepEqual(now, [[[], "1000000"], [[behind], undefined], [[], "1000000"], [[behind, lacking], undefined]]);
  assert.deepEqual(kept.at(0)!.action, "SUBSCRIPTION_ACTION_TAKE");
  assert.deepEqual(kept.at(-1)!.action, "SUBSCRIPTION_ACTION_LEAVE");
});

test("a group that a subscription has no place in tells what came since the others did", { timeout: 30_000 }, async () => {
  const kept = { group: 3, position: "8", time: "9000000" };
  const [now, then] = [{ group: 4, position: "6", time: "20000000" }, { group: 4, position: "2", time: "9000000" }];
  const asked: { begin: PlaceMessage[]; fromTime?: string }[] = [];
  const place = encode("postingengine.v1.KeepPlaceResponse", { places: [kept] });
  const port = await serve(
    "Subscribe",
    (call) => {
      const one = decode<(typeof asked)[0]>("postingengine.v1.SubscribeRequest", call.request);
      asked.push(one);
      const next = one.begin.length === 2 ? one.begin : [kept, one.fromTime === kept.time ? then : now];
      [{ next }, eventAt(9n)].forEach((answer) => call.write(encode("postingengine.v1.SubscribeResponse", answer)));
    },
    { KeepPlace: (_, answer) => answer!(null, place) },
  );
  const caller = new PostingClient(`127.0.0.1:${port}`);
  const events = caller.events({ subscription: "books" });
  await events.next();
  await events.return();
  caller.close();
  assert.deepEqual(asked.at(-1)!.begin, [kept, then]);
});

test("whoever was answered once waits for a server that is away, at each step of a subscription", async (context) => {
  const now = performance.now.bind(performance);
  let passedMs = 0;
  context.mock.method(performance, "now", () => now() + passedMs);
  const value = encode("google.rpc.ErrorInfo", { reason: "SUBSCRIPTION_TAKEN", domain: "postingengine" });
  const metadata = new Metadata();
  const details = [{ type_url: "type.googleapis.com/google.rpc.ErrorInfo", value }];
  metadata.set("grpc-status-details-bin", encode("google.rpc.Status", { code: 9, message: "taken", details }));
  const away = (): Parameters<Answer>[0] => {
    passedMs += 60_000;
    return { code: 14, details: "away", metadata: new Metadata() };
  };
  const script = [() => ({ code: 9, details: "taken", metadata }), away, () => null, away];
  let streams = 0;
  const port = await serve(
    "Subscribe",
    (call) => {
      if (streams++ === 0) {
        return void call.emit("error", away());
      }
      const next = [{ group: 3, position: "7", time: "5" }];
      [{ next }, eventAt(7n)].forEach((answer) => call.write(encode("postingengine.v1.SubscribeResponse", answer)));
    },
    { KeepPlace: (_, answer) => answer!(script.shift()?.() ?? null, Buffer.alloc(0)) },
  );
  const caller = new PostingClient(`127.0.0.1:${port}`);
  context.after(() => caller.close());
  const events = caller.events({ subscription: "books" });
  assert.equal((await events.next()).value!.position, 7n);
  await events.return();
});

test("transfers come with what both accounts held after each, if that is asked for", { timeout: 30_000 }, async () => {
  const { alice, pay } = await paid(70); // more than wait for each other
  const back = { debit: alice, credit: newId(), amount: 1n, ledger: 1 };
  assert.equal((await client.post(back)).outcome, "CREDIT_ACCOUNT_UNKNOWN");
  const asked: Following = { from: new Date(0), accounts: [alice], refusals: true, balances: true };
  const following = { ...asked, subscription: `held ${alice}` };
  const told: (bigint | undefined)[][] = [];
  for await (const { kind, debitBalance, creditBalance } of client.events(following)) {
    told.push([debitBalance, creditBalance]);
    if (told.length === 1) {
      assert.equal(kind, "CREATE_ACCOUNT");
    } else if (told.length === 72) {
      await pay(5n);
    } else if (told.length === 73) {
      break;
    }
  }
  const sums = Array.from({ length: 70 }, (_, at) => BigInt(((at + 1) * (at + 2)) / 2));
  const held = sums.map((sum) => [-sum, sum]);
  assert.deepEqual(told, [[undefined, undefined], ...held, [2485n, undefined], [-2490n, 2490n]]);
  for await (const event of client.events({ ...asked, balances: false, kinds: ["POST"] })) {
    assert.ok(!("debitBalance" in event));
    break;
  }
});
