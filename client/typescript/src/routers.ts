// Holds one gRPC channel per router, and chooses the router for the next call.

import { inspect } from "node:util";

import { type ChannelCredentials, Client } from "@grpc/grpc-js";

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
  "grpc.max_receive_message_length": 16 << 20,
};

/**
 * The routers of a client. All calls use the current router until it fails, and then the next router in the list. A
 * channel connects on its first call.
 */
export class Routers {
  readonly #addresses: readonly string[];
  readonly #credentials: ChannelCredentials;
  readonly #clients: Client[];
  #index = 0;

  /** Throws a TypeError if there is no address, or if an address is not a string. */
  constructor(addresses: string | readonly string[], credentials: ChannelCredentials) {
    this.#addresses = parseAddresses(addresses);
    this.#credentials = credentials;
    this.#clients = this.#addresses.map((address) => new Client(address, credentials, CHANNEL_OPTIONS));
  }

  get count(): number {
    return this.#clients.length;
  }

  get current(): Client {
    return this.#clients[this.#index]!;
  }

  /** Moves to the next router if `failed` is still current, so that concurrent failures do not skip a healthy router. */
  failOver(failed: Client): void {
    if (failed === this.current) {
      this.#index = (this.#index + 1) % this.count;
    }
  }

  /** Replaces a channel with a new channel to the same router. Returns false if it has already been replaced. */
  replace(stalled: Client): boolean {
    const index = this.#clients.indexOf(stalled);
    if (index >= 0) {
      stalled.close(); // Calls in flight can still complete.
      this.#clients[index] = new Client(this.#addresses[index]!, this.#credentials, CHANNEL_OPTIONS);
    }
    return index >= 0;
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
