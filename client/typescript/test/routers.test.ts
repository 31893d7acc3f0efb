// Failover between routers, with fake routers in front of a running cluster (see engine.ts).

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { test, type TestContext } from "node:test";

import { Metadata, status } from "@grpc/grpc-js";

import { decode, encode } from "../src/contract.js";
import { idOf } from "../src/ids.js";
import { type Fault, newId, type Options, PostingClient } from "../src/index.js";
import { accounts, client, closedAddress, serve, shown } from "./engine.js";

const POSTED = encode("postingengine.v1.PostTransfersResponse", { results: [{ outcome: "OUTCOME_POSTED" }] });
const PAYMENT = { debit: newId(), credit: newId(), amount: 1n, ledger: 1 };

function connect(context: TestContext, addresses: string | string[], options: Options = {}): PostingClient {
  const caller = new PostingClient(addresses, options);
  context.after(() => caller.close());
  return caller;
}

/** Starts a router that fails posts with the given codes and then accepts them. `ids` records each request's id. */
async function fakeRouter(...codes: number[]): Promise<{ address: string; ids: string[] }> {
  const ids: string[] = [];
  const port = await serve("PostTransfers", (call, respond) => {
    const { transfers } = decode<{ transfers: { id: Buffer }[] }>("postingengine.v1.PostTransfersRequest", call.request);
    const code = codes[ids.push(idOf(transfers[0]!.id)) - 1];
    respond!(code === undefined ? null : { code, details: "failed", metadata: new Metadata() }, POSTED);
  });
  return { address: `127.0.0.1:${port}`, ids };
}

test("posts, reads and events skip routers that are down", async (context) => {
  const [bank, alice] = await accounts();
  const addresses = [await closedAddress(), await closedAddress(), process.env["POSTING_ENGINE"]!];
  const payment = { id: newId(), debit: bank, credit: alice, amount: 5n, ledger: 1 };
  assert.ok((await connect(context, addresses, shown).post(payment)).posted);
  assert.equal((await connect(context, addresses.join(", "), shown).balances([alice]))[0]?.posted, 5n);
  const events = connect(context, addresses, shown).events({ from: new Date(0), accounts: [alice], kinds: ["POST"] });
  assert.equal((await events.next()).value?.id, payment.id);
  await events.return();
  assert.equal((await client.balances([alice]))[0]?.posted, 5n);
});

test("a failed post goes to the next router with the same id, and later posts stay there", async (context) => {
  const [first, second] = [await fakeRouter(status.UNAVAILABLE), await fakeRouter()];
  const caller = connect(context, [first.address, second.address]);
  const ids = [(await caller.post(PAYMENT)).id, (await caller.post(PAYMENT)).id];
  assert.deepEqual([first.ids, second.ids], [[ids[0]], ids]);
});

test("concurrent failures move on by only one router", async (context) => {
  const routers = [await fakeRouter(status.UNAVAILABLE, status.UNAVAILABLE), await fakeRouter(), await fakeRouter()];
  const caller = connect(context, routers.map(({ address }) => address));
  await Promise.all([caller.post(PAYMENT), caller.post(PAYMENT)]);
  assert.deepEqual(routers.map(({ ids }) => ids.length), [2, 2, 0]);
});

test("the first router is used again after the last one fails", async (context) => {
  const routers = [await fakeRouter(status.UNAVAILABLE), await fakeRouter(status.UNAVAILABLE)];
  await connect(context, routers.map(({ address }) => address)).post(PAYMENT);
  assert.deepEqual(routers.map(({ ids }) => ids.length), [2, 1]);
});

test("an unresponsive router leaves time for the next one", async (context) => {
  const sockets: Socket[] = [];
  const unresponsive = createServer((socket) => sockets.push(socket.on("error", () => undefined)));
  await once(unresponsive.listen(0, "127.0.0.1"), "listening");
  context.after(() => (sockets.forEach((socket) => socket.destroy()), unresponsive.close()));
  const addresses = [`127.0.0.1:${(unresponsive.address() as AddressInfo).port}`, (await fakeRouter()).address];
  assert.ok((await connect(context, addresses, { timeoutMs: 3000 }).post(PAYMENT)).posted);
});

test("an outcome stays unknown if the next router is down", async (context) => {
  const first = await fakeRouter(...Array<number>(100).fill(status.UNAVAILABLE));
  const caller = connect(context, [first.address, await closedAddress()], { timeoutMs: 3000 });
  await assert.rejects(caller.post(PAYMENT), (fault: Fault) => fault.outcomeUnknown && fault.ids[0] === first.ids[0]);
});

test("a gRPC target with commas is passed on unchanged", async (context) => {
  const target = `ipv4:${await closedAddress()},${(await fakeRouter()).address}`;
  assert.ok((await connect(context, target).post(PAYMENT)).posted);
});

test("a missing address is rejected", () => {
  for (const addresses of [[], "", " , ", undefined, [7000]]) {
    assert.throws(() => new PostingClient(addresses as never), /^TypeError: addresses is .*; it must be a host:port/);
  }
});
