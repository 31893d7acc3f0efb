// The bound of the queue, and settings that must be rejected. tests/conformance covers shared calls.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, credentials } from "@grpc/grpc-js";

import { PostingClient } from "../src/index.js";
import { RequestQueues } from "../src/request-queues.js";
import { closedAddress } from "./engine.js";

test("a full queue rejects a request as not sent", async () => {
  const [client, queues] = [new Client(await closedAddress(), credentials.createInsecure()), new RequestQueues()];
  const transfers = Array.from({ length: 64 }, (_, index) => ({ flags: index < 63 ? ["TRANSFER_FLAG_LINKED"] : [] }));
  const attempt = { client, token: undefined, method: "PostTransfers", request: { transfers }, timeoutMs: 60_000 };
  const replies = Array.from({ length: 1025 }, () => queues.send(attempt));
  const { failure } = await replies.pop()!;
  assert.deepEqual([failure?.reason, failure?.mayBeLogged], ["QUEUE_FULL", false]);
  client.close();
  assert.ok((await Promise.all(replies)).every(({ wasQueued }) => wasQueued));
});

test("a token is never sent without TLS, or if it is malformed", async () => {
  const address = await closedAddress();
  assert.throws(() => new PostingClient(address).with({ token: "secret" }), /token requires TLS/);
  const caller = new PostingClient(address, { credentials: credentials.createSsl(), token: () => "secret\n" });
  await assert.rejects(caller.ledgers(), /cannot get a token/);
  caller.close();
});
