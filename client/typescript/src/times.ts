// Times are `Date` objects in the client's API, and nanoseconds in protobuf messages.

import { types } from "node:util";

/** The latest time, in the year 2262. Later dates are capped to it, because they would overflow into the past. */
const TIME_NS_MAX = (1n << 63n) - 1n;

/** Encodes a time as nanoseconds, or "0" for undefined. Throws a TypeError that names the field if it is invalid. */
export function nanoseconds(time: Date | undefined, field: string): string {
  if (time === undefined) {
    return "0";
  }
  // `instanceof` would reject a Date from another context, such as one from outside of jest's sandbox.
  if (!types.isDate(time) || !(time.getTime() >= 0)) {
    throw new TypeError(`${field} is ${JSON.stringify(time)}; it must be a Date from 1970 on`);
  }
  const timeNs = BigInt(time.getTime()) * 1_000_000n;
  return String(timeNs < TIME_NS_MAX ? timeNs : TIME_NS_MAX);
}

/**
 * Encodes an optional value date. Throws a RangeError if the engine would store another date: zero stands for the
 * booking time, and the latest time is in 2262.
 */
export function valueDateNanoseconds(time: Date | undefined, field: string): string {
  const timeNs = nanoseconds(time, field);
  if (time !== undefined && (timeNs === "0" || BigInt(timeNs) === TIME_NS_MAX)) {
    throw new RangeError(`${field} is ${time.toISOString()}; it must be after 1970-01-01T00:00:00Z and before 2262-04-12`);
  }
  return timeNs;
}

/** Decodes a time in nanoseconds, truncated to milliseconds. */
export function dateOf(time: string | bigint): Date {
  return new Date(Number(BigInt(time) / 1_000_000n));
}
