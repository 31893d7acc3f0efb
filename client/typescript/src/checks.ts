// Validates request fields, with errors that name the invalid field.

export const KINDS = ["POST", "RESERVE", "COMMIT", "RELEASE", "REVERSE", "ADJUST"] as const;

/** The operation that a transfer performs. */
export type Kind = (typeof KINDS)[number];

/** Throws a TypeError if `unknown` has any field, because protobufjs would silently drop misspelled fields. */
export function refuse(unknown: object, what: string): void {
  const [name] = Object.keys(unknown);
  if (name !== undefined) {
    throw new TypeError(`${what} has no field ${name}`);
  }
}

/** Returns `name` if it is one of `names`. Otherwise throws a TypeError that lists them. */
export function oneOf<Name extends string>(names: readonly Name[], name: Name, field: string): Name {
  if (!names.includes(name)) {
    throw new TypeError(`${field} has ${JSON.stringify(name)}; it must be one of ${names.join(", ")}`);
  }
  return name;
}

/** Returns `value` if it is an integer from 0 to `most`. Otherwise throws a TypeError. */
export function whole(value: number, field: string, most: number): number {
  if (!Number.isInteger(value) || value < 0 || value > most) {
    throw new TypeError(`${field} is ${JSON.stringify(value)}; it must be a whole number from 0 to ${most}`);
  }
  return value;
}

const NO_TEXT = /[\p{Cc}\p{Cs}\p{Zl}\p{Zp}]/u;

/** Returns `value` if it is one line of at most `bytesMax` bytes. Otherwise throws a TypeError. */
export function line(value: string | null | undefined, field: string, bytesMax: number): string {
  if (value === undefined) {
    return "";
  }
  if (typeof value !== "string" || NO_TEXT.test(value) || Buffer.byteLength(value) > bytesMax) {
    const what = `one line of text of up to ${bytesMax} bytes, without control characters`;
    throw new TypeError(`${field} is ${JSON.stringify(value)}; it must be ${what}`);
  }
  return value;
}

/** Returns the name of an owner or a caller. Throws a TypeError for an empty name, which would mean none or any. */
export function requireName(name: string, field: string, bytesMax: number): string {
  if (line(name, field, bytesMax) === "") {
    throw new TypeError(`${field} has ${JSON.stringify(name)}; it must be a name`);
  }
  return name;
}

/** Validates the owners of a search. */
export function ownersMessage(owners: readonly string[] = []): string[] {
  if (!Array.isArray(owners)) {
    throw new TypeError(`owners is ${JSON.stringify(owners)}; it must be a list of names, such as ["cards"]`);
  }
  return owners.map((owner) => requireName(owner, "owners", 64));
}

/** Pairs of strings. A key has up to 40 bytes and no "=", and a value has up to 500 bytes. */
export type Metadata = Readonly<Record<string, string>>;

/** Returns a copy of the pairs, or throws a TypeError if any is not text. The engine checks the remaining limits. */
export function metadataMessage(metadata: Metadata = {}, field = "metadata"): Metadata {
  // A Map has no enumerable properties, so its pairs would be dropped silently.
  if (Object.prototype.toString.call(metadata) !== "[object Object]") {
    throw new TypeError(`${field} must be an object of strings, such as { order: "17" }`);
  }
  const pairs = Object.entries(metadata);
  if (pairs.some(([key]) => key === "__proto__")) {
    throw new TypeError(`${field} must not have the key __proto__, because JavaScript cannot encode it`);
  }
  return Object.fromEntries(pairs.map(([key, value]) => [line(key, `a key of ${field}`, 40), line(value ?? null, `${field}.${key}`, 500)]));
}

/** The text fields of a transfer or account. */
export interface Texts {
  /** A searchable business key of up to 64 bytes, instead of `reference`. */
  referenceText?: string;
  /** Free text without personal data, up to 256 bytes. */
  description?: string;
  /** Your own searchable pairs of strings, such as `{ order: "17" }`: up to 20 pairs and 1024 bytes in all. */
  metadata?: Metadata;
}

/** Validates and encodes the text fields. */
export function textsMessage(referenceText: string | undefined, description: string | undefined, metadata: Metadata | undefined): Required<Texts> {
  return {
    referenceText: line(referenceText, "referenceText", 64),
    description: line(description, "description", 256),
    metadata: metadataMessage(metadata),
  };
}

/** Decodes the text fields of a response, omitting those that are empty. */
export function textsOf({ referenceText, description, metadata = {} }: Texts): Texts {
  const hasMetadata = Object.keys(metadata).length > 0;
  return { ...(referenceText && { referenceText }), ...(description && { description }), ...(hasMetadata && { metadata }) };
}
