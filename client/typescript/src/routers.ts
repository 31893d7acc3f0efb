// Holds one gRPC channel per router, and chooses the router for the next call.

import { isIP } from "node:net";
import { inspect } from "node:util";

import { type ChannelCredentials, Client, connectivityState, status } from "@grpc/grpc-js";

import type { Told } from "./faults.js";
import { callUnary, isShutDown } from "./transport.js";

/** Matches a gRPC target such as "ipv4:10.0.0.1:7000,10.0.0.2:7000", whose commas gRPC interprets itself. */
const GRPC_TARGET = /^(dns|ipv4|ipv6|unix):/;

const CHANNEL_OPTIONS = {
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 3000,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_retries": 0,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 500,
  "grpc.dns_min_time_between_resolutions_ms": 1000, // A restarted router may have a new address.
  "grpc.max_receive_message_length": 16 << 20,
};

/** How long a router may let attempts time out. One shorter timeout shows only that a caller had a short deadline. */
const UNRESPONSIVE_MS_MAX = 1000;
/** How long a channel to a host name is kept in each state, counted from its creation. Other states have no limit. */
const CHANNEL_AGE_MS_MAX: Partial<Record<connectivityState, number>> = {
  [connectivityState.IDLE]: 500,
  [connectivityState.TRANSIENT_FAILURE]: 500,
  [connectivityState.CONNECTING]: 3000,
};
const PROBE_INTERVAL_FIRST_MS = 2000;
const PROBE_INTERVAL_MS_MAX = 32_000;
/** The reasons that concern the server itself. A failed connection has no reason. */
const FAILURE_REASONS = ["", "ROUTER_CUT_OFF", "STOPPING", "STANDBY", "NOT_LEADER"];

/** The routers of a client in the order of preference. A channel connects on its first call. */
export class Routers {
  readonly #addresses: readonly string[];
  readonly #credentials: ChannelCredentials;
  readonly #clients: Client[];
  /** For each router, when its channel was created. It is Infinity for an IP address, which needs no new channel. */
  readonly #createdAtMs: number[] = [];
  /** For each channel, the start of the first attempt that timed out after its last response. */
  readonly #unresponsiveSinceMs = new WeakMap<Client, number>();
  #index = 0;
  #probeAtMs = 0;
  #probeIntervalMs = PROBE_INTERVAL_FIRST_MS;
  #returnedAtMs = -Infinity;

  /** Throws a TypeError if there is no address, or if an address is not a string. */
  constructor(addresses: string | readonly string[], credentials: ChannelCredentials) {
    this.#addresses = parseAddresses(addresses);
    this.#credentials = credentials;
    this.#clients = this.#addresses.map((_, router) => this.#createChannel(router));
  }

  get count(): number {
    return this.#clients.length;
  }

  get isSecure(): boolean {
    return this.#credentials._isSecure();
  }

  /** The index of the router for new calls. */
  get current(): number {
    return this.#index;
  }

  /**
   * Returns the channel for the next call to a router.
   *
   * A channel without a connection is renewed, so that the host name is resolved again. gRPC would dial a restarted
   * router's old address without a timeout, and that address may drop all packets.
   */
  channel(router: number): Client {
    const client = this.#clients[router]!;
    const ageMsMax = CHANNEL_AGE_MS_MAX[client.getChannel().getConnectivityState(false)] ?? Infinity;
    if (performance.now() - this.#createdAtMs[router]! > ageMsMax) {
      client.close(); // Calls in flight can still complete.
      this.#clients[router] = this.#createChannel(router);
    }
    return this.#clients[router]!;
  }

  #createChannel(router: number): Client {
    const address = this.#addresses[router]!;
    const hasName = !GRPC_TARGET.test(address) && !isIP(address.replace(/^\[|\]?:\d+$/g, ""));
    this.#createdAtMs[router] = hasName || address.startsWith("dns:") ? performance.now() : Infinity;
    return new Client(address, this.#credentials, CHANNEL_OPTIONS);
  }

  /** Notes a response, and from time to time checks in the background whether a preferred router is back. */
  recordSuccess(client: Client, token: string | undefined): void {
    this.#unresponsiveSinceMs.delete(client);
    if (this.#index > 0 && performance.now() > this.#probeAtMs && !isShutDown(client)) {
      this.#probeAtMs = performance.now() + this.#probeIntervalMs;
      for (let router = 0; router < this.#index; router++) {
        void this.#probe(router, token);
      }
    }
  }

  async #probe(router: number, token: string | undefined): Promise<void> {
    const attempt = { client: this.channel(router), token, method: "ListLedgers", request: { pageSize: 1 }, timeoutMs: UNRESPONSIVE_MS_MAX };
    if ((await callUnary(attempt)).response && router < this.#index) {
      [this.#index, this.#returnedAtMs] = [router, performance.now()];
    }
  }

  /** Leaves the router if a transient failure shows that it has failed. Returns the router for the retry. */
  recordFailure(router: number, client: Client, { code, reason }: Told, startedMs: number): number {
    if (code === status.RESOURCE_EXHAUSTED || reason === "FATE_UNKNOWN") {
      return router; // The router may still be working on the request.
    }
    if (code === status.DEADLINE_EXCEEDED && reason === "") {
      const sinceMs = Math.min(this.#unresponsiveSinceMs.get(client) ?? Infinity, startedMs);
      this.#unresponsiveSinceMs.set(client, sinceMs);
      if (performance.now() - sinceMs >= UNRESPONSIVE_MS_MAX) {
        this.replace(router, client);
      }
    } else if (FAILURE_REASONS.includes(reason) && !isShutDown(client)) {
      this.leave(router);
    }
    return (router + 1) % this.count;
  }

  /** Moves new calls to the next router. Concurrent calls that failed at the same router move on only once. */
  leave(router: number): void {
    if (router === this.#index) {
      // The interval grows while a router passes probes, but fails calls.
      const isFlapping = performance.now() - this.#returnedAtMs < PROBE_INTERVAL_MS_MAX;
      this.#probeIntervalMs = isFlapping ? Math.min(2 * this.#probeIntervalMs, PROBE_INTERVAL_MS_MAX) : PROBE_INTERVAL_FIRST_MS;
      this.#probeAtMs = performance.now() + this.#probeIntervalMs;
      this.#index = (router + 1) % this.count;
    }
  }

  /** Leaves a router and replaces its channel, which a NAT may have dropped silently. Only the first call counts. */
  replace(router: number, stalled: Client): void {
    if (!isShutDown(stalled)) {
      stalled.close(); // Calls in flight can still complete.
      this.#clients[router] = this.#createChannel(router);
      this.leave(router);
    }
  }

  close(): void {
    this.#clients.forEach((client) => client.close());
  }
}

function parseAddresses(addresses: string | readonly string[]): string[] {
  const list = typeof addresses === "string" ? (GRPC_TARGET.test(addresses) ? [addresses] : addresses.split(",")) : addresses;
  const isStrings = Array.isArray(list) && list.every((address) => typeof address === "string");
  const parsed = isStrings ? list.map((address) => address.trim()).filter((address) => address !== "") : [];
  if (parsed.length === 0) {
    throw new TypeError(`addresses is ${inspect(addresses)}; it must be a host:port such as "127.0.0.1:7000", or a list of them`);
  }
  return parsed;
}
