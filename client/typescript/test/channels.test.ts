// The renewal of channels that have no connection. These tests connect to nothing.

import assert from "node:assert/strict";
import { test } from "node:test";

import { credentials } from "@grpc/grpc-js";

import { Routers } from "../src/routers.js";

test("an idle channel is renewed only if its host name may have a new address, and not after close", (context) => {
  let nowMs = 0;
  context.mock.method(performance, "now", () => nowMs);
  const addresses = ["router.test:7000", "dns:///router.test:7000", "127.0.0.1:7000", "[::1]:7000"];
  const routers = new Routers(addresses, credentials.createInsecure());
  const listRenewalsAfter = (pauseMs: number): boolean[] => {
    const channels = addresses.map((_, router) => routers.channel(router));
    nowMs += pauseMs;
    return channels.map((channel, router) => channel !== routers.channel(router));
  };
  assert.deepEqual(listRenewalsAfter(100), [false, false, false, false]);
  assert.deepEqual(listRenewalsAfter(1000), [true, true, false, false]);
  routers.close();
  assert.deepEqual(listRenewalsAfter(1000), [false, false, false, false]);
});
