// TLS to an IP address. These tests need the certificates of a secure cluster (see engine.ts).

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import type { AddressInfo } from "node:net";
import { test, type TestContext } from "node:test";
import { createServer } from "node:tls";

import { credentials, Metadata } from "@grpc/grpc-js";

import { type Options, PostingClient } from "../src/index.js";

const skip = process.env["POSTING_ENGINE_ROUTER_CERT"] === undefined && "the cluster does not use TLS";

function readPem(name: string): Buffer {
  return readFileSync(process.env[`POSTING_ENGINE_${name}`]!);
}

/** Starts a call to a TLS server with the router's certificate, and returns how the first handshake ended. */
async function handshake(context: TestContext, host: string, options: Options): Promise<unknown> {
  const server = createServer({ cert: readPem("ROUTER_CERT"), key: readPem("ROUTER_KEY"), ALPNProtocols: ["h2"] });
  await once(server.listen(0, host), "listening");
  const caller = new PostingClient(`${host}:${(server.address() as AddressInfo).port}`, { ...options, timeoutMs: 2000 });
  context.after(() => (caller.close(), server.close()));
  const accepted = new Promise((resolve) => {
    server.on("secureConnection", (socket) => {
      // The client sends data only after it has verified the certificate.
      socket.on("error", () => undefined).once("data", () => (resolve({ servername: socket.servername }), socket.destroy()));
    });
  });
  return Promise.race([accepted, caller.ledgers().catch((error: Error) => error.message)]);
}

test("an IP address is not sent as the server name, with any form of credentials", { skip }, async (context) => {
  const tls = credentials.createSsl(readPem("CA"));
  const token = credentials.createFromMetadataGenerator((_, respond) => respond(null, new Metadata()));
  const forms = [{ ca: readPem("CA") }, { ca: readPem("CA").toString() }, { credentials: tls }, { credentials: tls.compose(token) }];
  for (const options of forms) {
    assert.deepEqual(await handshake(context, "127.0.0.1", options), { servername: false });
  }
});

test("a host name is still sent as the server name", { skip }, async (context) => {
  assert.deepEqual(await handshake(context, "localhost", { ca: readPem("CA") }), { servername: "localhost" });
});

test("a certificate for another IP address is rejected", { skip }, async (context) => {
  assert.match(String(await handshake(context, "127.0.0.2", { ca: readPem("CA") })), /IP: 127\.0\.0\.2 is not in the cert's list/);
});
