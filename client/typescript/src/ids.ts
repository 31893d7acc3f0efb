// An id is a UUID, name:NAME or key:KEY~NAME in a request, a UUID in a result, and 16 bytes in protobuf messages.

import { randomBytes } from "node:crypto";

import { blake2b } from "@noble/hashes/blake2.js";

const UUID = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/i;
const NAME_PERSON = Buffer.from("posting-engine\0\0");
const NAMED_ID = /^(?:name:|key:([^~]*)~)(.*)$/s;
const KEY_MARKER = "2ace-b1";
const ZERO_UUID = "00000000-0000-0000-0000-000000000000";

/** Returns a new time-ordered UUID (version 7). Store it before you post, so that you can retry with the same id. */
export function newId(): string {
  const bytes = randomBytes(16);
  bytes.writeUIntBE(Date.now(), 0, 6);
  bytes[6] = (bytes[6]! & 0x0f) | 0x70;
  bytes[8] = (bytes[8]! & 0x3f) | 0x80;
  return idOf(bytes);
}

/** Returns the id that the command line calls name:NAME. The same name always gives the same id. */
export function idOfName(name: string): string {
  if (typeof name !== "string" || name.trim() === "" || name !== name.trim() || name.startsWith("name:")) {
    const what = "some text, without blanks around it and without the command line's prefix";
    throw new TypeError(`the name is ${JSON.stringify(name)}; it must be ${what}, such as alice`);
  }
  const bytes = Buffer.from(name.normalize("NFC"));
  return idOf(markAsVersion8(blake2b(bytes, { dkLen: 16, personalization: NAME_PERSON })));
}

/**
 * Returns the id that the command line calls key:KEY~NAME. Accounts whose ids have the same placement key, such as a
 * customer's number, are in the same group.
 */
export function idOfKeyedName(key: string, name: string): string {
  if (typeof key !== "string" || key === "" || key !== key.trim() || key.includes("~")) {
    throw new TypeError(`a placement key must be text without "~" or blanks around it; got ${JSON.stringify(key)}`);
  }
  idOfName(name); // Throws if the name is invalid.
  const unmarked = idOfName(`${key}~${name}`);
  return `${unmarked.slice(0, 9)}${idOfName(key).slice(9, 14)}${KEY_MARKER}${unmarked.slice(21)}`;
}

/** Returns the UUID of name:NAME or key:KEY~NAME, and any other value unchanged. Throws a TypeError for an invalid name. */
export function resolveId(id: string): string {
  const [, key, name] = (typeof id === "string" && NAMED_ID.exec(id)) || [];
  return name === undefined ? id : key === undefined ? idOfName(name) : idOfKeyedName(key, name);
}

/** Returns the NAME of name:NAME or key:KEY~NAME, or undefined for any other id. */
export function nameInId(id: string): string | undefined {
  return NAMED_ID.exec(id)?.[2]?.normalize("NFC");
}

/** Returns the id of the leg of an order that `label` names, such as "fee", in every client. It has no placement key. */
export function legId(order: string, label: string): string {
  if (typeof label !== "string" || label === "" || label !== label.trim()) {
    throw new TypeError(`a leg's label must not be empty or have surrounding whitespace; got ${JSON.stringify(label)}`);
  }
  return idOfName(`${idOf(bytesOf(order, "order"))}/${label}`);
}

/**
 * Returns the permanent id that `label` names within `parent`, with the placement key of `parent`. Use
 * `idFor(payer, "order-17")` for a payment, and `idFor(payment, "fee")` for its further legs. The payer's group can
 * check such ids without another group. Throws a TypeError if `parent` has no placement key.
 */
export function idFor(parent: string, label: string): string {
  return copyPlacementKey(requirePlacementKey(parent, "parent"), legId(parent, label));
}

/**
 * Returns a chain's legs with the placement key of the first id: leg `k` gets the id `idFor(first id, "k")`. Use it on
 * the result of `refundInProportion`. A retry must use it too, or it gets a conflict. Throws a TypeError if there are
 * several legs and the first id has no placement key.
 */
export function keyLegs<Leg extends { id?: string | undefined }>(legs: readonly Leg[]): Leg[] {
  return legs.map((leg, index) => (index === 0 ? leg : { ...leg, id: idFor(requirePlacementKey(legs[0]!.id!, "id"), String(index)) }));
}

export function hasPlacementKey(id: string): boolean {
  return resolveId(id).slice(14, 21).toLowerCase() === KEY_MARKER;
}

/** Returns a random id with an account's placement key, or a time-ordered id if the account has no key. */
export function newIdWithoutPlacement(account: string): string {
  return hasPlacementKey(account) ? copyPlacementKey(account, idOf(randomBytes(16))) : newId();
}

function requirePlacementKey(id: string, field: string): string {
  if (!hasPlacementKey(idOf(bytesOf(id, field)))) {
    throw new TypeError(`${field} must have a placement key, as the result of idOfKeyedName has, to pass it on; got ${id}`);
  }
  return id;
}

function copyPlacementKey(keyedId: string, digest: string): string {
  return `${digest.slice(0, 9)}${resolveId(keyedId).slice(9, 21).toLowerCase()}${digest.slice(21)}`;
}

/** Marks 16 bytes as a UUID of version 8. */
function markAsVersion8(digest: Uint8Array): Buffer {
  const bytes = Buffer.from(digest);
  bytes[6] = (bytes[6]! & 0x0f) | 0x80;
  bytes[8] = (bytes[8]! & 0x3f) | 0x80;
  return bytes;
}

/** Returns the 16 bytes of an id. Throws a TypeError that names the field. */
export function bytesOf(id: string, field: string): Buffer {
  return uuidBytes(resolveId(id), field, ", or name:NAME or key:KEY~NAME");
}

function uuidBytes(id: string, field: string, orElse: string): Buffer {
  if (typeof id !== "string" || !UUID.test(id) || id === ZERO_UUID) {
    throw new TypeError(`${field} is ${JSON.stringify(id)}; it must be a UUID as text, and not all zeros${orElse}`);
  }
  return Buffer.from(id.replaceAll("-", ""), "hex");
}

/** Returns the 16 bytes of an optional reference. Throws a TypeError if it is not a UUID. */
export function referenceBytes(reference: string | undefined): Buffer | undefined {
  return reference === undefined ? undefined : uuidBytes(reference, "reference", ": any other text is a referenceText");
}

/** Returns the UUID of 16 bytes. */
export function idOf(bytes: Uint8Array): string {
  const digits = Buffer.from(bytes).toString("hex");
  return [digits.slice(0, 8), digits.slice(8, 12), digits.slice(12, 16), digits.slice(16, 20), digits.slice(20)].join("-");
}

/** Returns the UUID of 16 bytes, or undefined if they are all zeros. */
export function idIfAny(bytes: Uint8Array): string | undefined {
  const id = idOf(bytes);
  return id === ZERO_UUID ? undefined : id;
}
