// Finds the group of an id. The Python client's sending/routes.py has the same hashes, and its wire package gives the
// format of the headers.

import type { Metadata } from "@grpc/grpc-js";

import { bytesOf, hasPlacementKey, idOf, newId, newIdWithoutPlacement } from "./ids.js";

const SLOTS = 4096;
const SLOT_SHIFT = 52n;
/** Bounds the search for an id in a group with very few slots. */
const ID_ATTEMPTS_MAX = 256;
const AGE_MS_MAX = 30_000;
const [MIX_1, MIX_2, MIX_3, MIX_4] = [0x9e3779b97f4a7c15n, 0xc2b2ae3d27d4eb4fn, 0xa0761d6478bd642fn, 0xe7037ed1a0b428dbn];
const KEY_MARKER = 0x2aceb1;
const HEADER = /^\S+ \d+ (\d+) ([12]) (.+)$/;

/** Returns the position of an id's group in the header. */
type Locate = (id: Buffer) => number;

/** Holds the placement that a router announces in the headers of a posting stream. */
export class PlacementCache {
  /** Undefined if the placement is unknown. If the cluster claims no ids, all ids are in one group. */
  #locate: Locate | undefined;
  #expiresAtMs = 0;
  #firstRead: Promise<void> | undefined;
  #hasWarned = false;

  /** Reads the placement again if it has expired. All callers wait for the first read, and only one for a later read. */
  async refresh(readHeaders: () => Promise<Metadata | undefined>): Promise<void> {
    if (performance.now() >= this.#expiresAtMs) {
      this.#expiresAtMs = performance.now() + AGE_MS_MAX;
      const read = readHeaders().then((headers) => {
        this.#locate = headers === undefined ? this.#locate : parsePlacement(headers);
      });
      this.#firstRead ??= read.catch(() => undefined);
      await read;
    }
    await this.#firstRead;
  }

  /** Emits a warning, once, if `generateId` can only return an ordinary id for this account. */
  warnIfUnknown(debit: string): void {
    if (this.#locate === undefined && !this.#hasWarned && !hasPlacementKey(idOf(bytesOf(debit, "debit")))) {
      this.#hasWarned = true;
      process.emitWarning("newIdFor returns ordinary ids, which may need another group, until a router reports the placement of accounts");
    }
  }

  /** Returns a new time-ordered id that hashes to an account's group. It tries one id per group on average. */
  generateId(debit: string): string {
    const [account, locate] = [bytesOf(debit, "debit"), this.#locate];
    if (locate === undefined) {
      return newIdWithoutPlacement(debit);
    }
    const group = locate(account);
    let id = newId();
    for (let attempt = 0; attempt < ID_ATTEMPTS_MAX && locate(bytesOf(id, "id")) !== group; attempt++) {
      id = newId();
    }
    return id;
  }
}

function parsePlacement(headers: Metadata): Locate | undefined {
  if (headers.get("postingengine-claim-routes").length === 0) {
    return () => 0;
  }
  const [, seedText, hashVersion, entries] = HEADER.exec(String(headers.get("postingengine-claim-routes")[0])) ?? [];
  if (entries === undefined) {
    return undefined;
  }
  const groupOfSlot = new Uint16Array(SLOTS);
  entries.split(" ").forEach((entry, group) => {
    for (const range of entry.split("/")[1]?.split(",") ?? []) {
      const [first, last] = range.split("-").map(Number);
      groupOfSlot.fill(group, first, last! + 1);
    }
  });
  const [seed, hash] = [BigInt(seedText!), hashVersion === "1" ? firstHash : secondHash];
  const hasKeys = headers.get("postingengine-placement-keys").length > 0;
  return (id) => {
    const [low, high] = [id.readBigUInt64LE(0), id.readBigUInt64LE(8)];
    const hasKey = hasKeys && id.readUIntBE(6, 3) === KEY_MARKER;
    return groupOfSlot[Number((hasKey ? hash(low >> 32n, high & 0xffn, seed) : hash(low, high, seed)) >> SLOT_SHIFT)]!;
  };
}

function firstHash(low: bigint, high: bigint, seed: bigint): bigint {
  let hash = multiply(low ^ seed ^ multiply(high ^ (seed >> 32n), MIX_2), MIX_1);
  hash = multiply(hash ^ (hash >> 32n), MIX_2);
  return multiply(hash ^ (hash >> 29n), MIX_1);
}

function secondHash(low: bigint, high: bigint, seed: bigint): bigint {
  return multiplyAndFold(multiplyAndFold(low ^ seed ^ MIX_3, high ^ multiply(seed, MIX_1) ^ MIX_4) ^ seed, MIX_2);
}

function multiply(first: bigint, second: bigint): bigint {
  return BigInt.asUintN(64, first * second);
}

function multiplyAndFold(first: bigint, second: bigint): bigint {
  return multiply(first, second) ^ ((first * second) >> 64n);
}
