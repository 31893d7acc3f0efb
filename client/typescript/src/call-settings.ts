// The settings that a client and each of its views apply to their calls.

import { inspect } from "node:util";

import { status } from "@grpc/grpc-js";

import { clientStatus, type Told } from "./faults.js";

/** The options of `with`. The client's constructor takes them too. */
export interface CallSettings {
  /** The time limit of a call in milliseconds, including retries. The default is 10,000. */
  timeoutMs?: number;
  /** Ends calls with a `Fault` when it aborts. A post that was already sent then has an unknown outcome. */
  signal?: AbortSignal;
  /** A bearer token, which requires TLS. A function is called for each attempt, so it should cache the token. */
  token?: string | (() => string | Promise<string>);
  /** Whether a call ends at once if it needs a group that is known to be down. By default, it waits for the group. */
  failFast?: boolean;
}

/** Throws a TypeError for an invalid setting. */
export function checkSettings({ timeoutMs, token }: CallSettings, isSecure: boolean): void {
  if (typeof (timeoutMs ?? 0) !== "number" || Number.isNaN(timeoutMs)) {
    throw new TypeError(`timeoutMs is ${inspect(timeoutMs)}; it must be a number of milliseconds`);
  }
  if (token !== undefined && !isSecure) {
    throw new TypeError("token requires TLS, because it would be sent unencrypted: give ca too");
  }
}

/** Returns the current token, or the failure if there is no valid token within the time limit. */
export async function fetchToken(source: NonNullable<CallSettings["token"]>, timeoutMs: number): Promise<string | Told> {
  let timer: NodeJS.Timeout | undefined;
  try {
    const expiry = new Promise((_, reject) => (timer = setTimeout(reject, Math.min(timeoutMs, 2 ** 31 - 1), "the time limit has passed")));
    const token = await Promise.race([typeof source === "function" ? source() : source, expiry]);
    if (typeof token !== "string" || !/^[!-~]+$/.test(token)) {
      throw new TypeError("a token must be a string of printable ASCII characters without spaces or line breaks");
    }
    return token;
  } catch (error) {
    return clientStatus(status.UNAUTHENTICATED, `cannot get a token: ${String(error)}`);
  } finally {
    clearTimeout(timer);
  }
}
