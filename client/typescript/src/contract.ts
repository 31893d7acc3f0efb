// Encodes and decodes the messages in proto/postingengine/v1. 64-bit integers are represented as strings.

import protobuf from "protobufjs/light";

import schema from "./schema.json";

const root = protobuf.Root.fromJSON(schema as protobuf.INamespace);

/** Serializes a message of the named type. */
export function encode(name: string, message: object): Buffer {
  const type = root.lookupType(name);
  return Buffer.from(type.encode(type.fromObject(message)).finish());
}

/** Parses a message of the named type, filling in defaults for omitted fields. */
export function decode<Message>(name: string, data: Uint8Array): Message {
  const type = root.lookupType(name);
  const options = { longs: String, enums: String, bytes: Buffer, defaults: true, oneofs: true };
  return type.toObject(type.decode(data), options) as Message;
}

/** Returns a decoded enum value without its prefix, or its number as a string if a newer engine added it. */
export function memberOf(value: string | number, prefix: string): string {
  return String(value).replace(prefix, "");
}

/** Returns whether an outcome means that the request took effect. Success is always 1 to 9, also for newer engines. */
export function tookEffect(outcome: string | number): boolean {
  const number = typeof outcome === "number" ? outcome : root.lookupEnum("postingengine.v1.Outcome").values[outcome];
  return number !== undefined && number >= 1 && number <= 9;
}

/** Returns the name of an enum's member without its prefix, or the number of one that a newer engine has. */
export function nameOf(type: string, number: number): string {
  const prefix = `${type.replace(/([a-z])([A-Z])/g, "$1_$2").toUpperCase()}_`;
  return root.lookupEnum(`postingengine.v1.${type}`).valuesById[number]?.replace(prefix, "") ?? String(number);
}
