// Encodes and decodes the messages in proto/postingengine/v1. 64-bit integers are represented as strings.

import protobuf from "protobufjs/light";

import { metadataMessage, whole } from "./checks.js";
import schema from "./schema.json";

const root = protobuf.Root.fromJSON(schema as protobuf.INamespace);

/** Serializes a message of the named type. */
export function encode(name: string, message: object): Buffer {
  const type = root.lookupType(name);
  return Buffer.from(type.encode(type.fromObject(message)).finish());
}

/**
 * Returns a copy of a caller's message, or throws a TypeError. `encode` alone would drop a misspelled field or a null,
 * and would convert a value of the wrong type, such as a rounded number to an amount. It supports the field types of
 * payments, and the caller must check the names of enum values.
 */
export function copyChecked(name: string, message: object, path = ""): object {
  if (Object.prototype.toString.call(message) !== "[object Object]") {
    throw new TypeError(`${path} must be an object; got ${describeType(message)}`);
  }
  const type = root.lookupType(name);
  const copy: Record<string, unknown> = {};
  for (const [key, value] of Object.entries(message).filter(([, value]) => value !== undefined)) {
    const field = type.fieldsArray.find((field) => field.name === key);
    if (field === undefined) {
      throw new TypeError(`${path} has no field ${key}`);
    }
    const alternative = field.partOf?.oneof.find((other) => other in copy);
    if (alternative !== undefined) {
      throw new TypeError(`${path} must not have both ${alternative} and ${key}`);
    }
    const fieldPath = path ? `${path}.${key}` : key;
    if (field.repeated && !Array.isArray(value)) {
      throw new TypeError(`${fieldPath} must be a list; got ${describeType(value)}`);
    }
    copy[key] = field.repeated ? Array.from(value, (item, index) => copyValue(field, item, `${fieldPath}[${index}]`)) : copyValue(field, value, fieldPath);
  }
  return copy;
}

function copyValue(field: protobuf.Field, value: unknown, path: string): unknown {
  const { resolvedType } = field.resolve();
  if (field.map) {
    return metadataMessage(value as Record<string, string>, path);
  } else if (resolvedType instanceof protobuf.Type) {
    return copyChecked(resolvedType.fullName, value as object, path);
  } else if (field.type === "uint32") {
    return whole(value as number, path, 2 ** 32 - 1);
  }
  const expected = field.type === "bool" ? "boolean" : "string";
  if (typeof value !== expected) {
    throw new TypeError(`${path} must be a ${expected}; got ${describeType(value)}`);
  }
  return value;
}

function describeType(value: unknown): string {
  return value == null ? String(value) : `a value of the type ${typeof value}`;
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
