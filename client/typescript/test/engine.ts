// Test fixtures: a client of a running cluster, and fake servers.
//
// POSTING_ENGINE is the router's address, and ledger 1 must have 2 decimal places. For a secure cluster,
// POSTING_ENGINE_CA, POSTING_ENGINE_CERT and POSTING_ENGINE_KEY name the client's PEM files. The TLS tests also need
// POSTING_ENGINE_ROUTER_CERT and POSTING_ENGINE_ROUTER_KEY.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { after } from "node:test";

import { type Metadata, Server, ServerCredentials, type ServerWritableStream } from "@grpc/grpc-js";

import { Fault, newId, PostingClient, type Result } from "../src/index.js";

const [ca, cert, key] = ["CA", "CERT", "KEY"].map((name) => process.env[`POSTING_ENGINE_${name}`]);
export const shown = ca && cert && key ? { ca, cert, key: readFileSync(key) } : {};
export const client = new PostingClient(process.env["POSTING_ENGINE"]!, shown);
after(() => client.close());

export type Call = ServerWritableStream<Buffer, Buffer>;
type Rpc = "Subscribe" | "PostTransfers" | "KeepPlace" | "CreateAccounts" | "UpdateAccounts" | "ListAccounts" | "GetTransfers";
export type Answer = (error: { code: number; details: string; metadata: Metadata } | null, data?: Buffer) => void;
type Handler = (call: Call, answer?: Answer) => void;

/** Serves one rpc in place of the engine until the tests end, or several; returns the port. */
export function serve(rpc: Rpc, handler: Handler, others: Partial<Record<Rpc, Handler>> = {}): Promise<number> {
  const handlers = { [rpc]: handler, ...others };
  const same = (bytes: Buffer): Buffer => bytes;
  const read = { requestDeserialize: same, responseDeserialize: same };
  const plain = { ...read, requestSerialize: same, responseSerialize: same };
  const ways = Object.keys(handlers).map((name) => {
    const path = `/postingengine.v1.PostingService/${name}`;
    return [name, { path, requestStream: false, responseStream: name === "Subscribe", ...plain }];
  });
  const server = new Server();
  server.addService(Object.fromEntries(ways), handlers);
  after(() => server.forceShutdown());
  return new Promise((resolve, reject) => {
    const unsafe = ServerCredentials.createInsecure();
    server.bindAsync("127.0.0.1:0", unsafe, (error, port) => (error === null ? resolve(port) : reject(error)));
  });
}

/** Returns a loopback address whose server has just been closed. */
export async function closedAddress(): Promise<string> {
  const server = createServer();
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}

export function outcomes(answers: (Result | Fault)[]): string[] {
  return answers.map((one) => (one instanceof Fault ? one.reason : one.outcome));
}

export async function accounts(): Promise<[string, string]> {
  const [bank, alice] = [newId(), newId()];
  const made = await client.createAccounts([
    { id: bank, ledger: 1 },
    { id: alice, ledger: 1, flags: ["DEBITS_MUST_NOT_EXCEED_CREDITS"] },
  ]);
  assert.deepEqual(outcomes(made), ["ACCOUNT_CREATED", "ACCOUNT_CREATED"]);
  return [bank, alice];
}
