// Times are `Date` objects in the client's API, and nanoseconds in protobuf messages.

/** The latest time, in the year 2262. Later dates are capped to it, because they would overflow into the past. */
const TIME_NS_MAX = (1n << 63n) - 1n;

/** Encodes a time as nanoseconds, or "0" for undefined. Throws a TypeError that names the field if it is invalid. */
export function nanoseconds(time: Date | undefined, field: string): string {
  if (time === undefined) {
    return "0";
  }
  if (!(time instanceof Date) || !(time.getTime() >= 0)) {
    throw new TypeError(`${field} is ${JSON.stringify(time)}; it must be a Date from 1970 on`);
  }
  const timeNs = BigInt(time.getTime()) * 1_000_000n;
  return String(timeNs < TIME_NS_MAX ? timeNs : TIME_NS_MAX);
}

/** Decodes a time in nanoseconds, truncated to milliseconds. */
export function dateOf(time: string | bigint): Date {
  return new Date(Number(BigInt(time) / 1_000_000n));
}
