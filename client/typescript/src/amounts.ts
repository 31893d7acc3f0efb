// Amounts are bigints of minor units (cents), because a number loses precision above 2^53.

import { whole } from "./checks.js";

const SCALE_MAX = 38;
const AMOUNT_MAX = (1n << 128n) - 1n;
/** As the amount of a COMMIT or REVERSE, this means the entire remaining amount. */
export const AMOUNT_ALL = AMOUNT_MAX;
const SWAP = "to move money back, swap debit and credit account";
const MASK_64 = (1n << 64n) - 1n;
const SIGN_BIT = 1n << 127n;

/** The protobuf form of a 128-bit number: two fixed64 halves, as decimal strings. */
export interface Halves {
  low: string;
  high: string;
}

/**
 * Converts a decimal string such as "12.50" to minor units for a ledger with `scale` decimal places. Throws a TypeError
 * if it is malformed, and a RangeError if it is negative, too large or has too many decimal places.
 */
export function minorUnits(text: string, scale: number): bigint {
  // JavaScript callers may pass a number.
  const parts = typeof text === "string" ? /^([0-9]+)(?:\.([0-9]+))?$/.exec(text) : null;
  if (parts === null && /^-[0-9.]+$/.test(text)) {
    throw new RangeError(`${text} is not an amount, because it is below zero: ${SWAP}`);
  }
  if (parts === null) {
    throw new TypeError(`${JSON.stringify(text)} is not an amount: write digits, and a point before decimals, such as 1000.50`);
  }
  whole(scale, "scale", SCALE_MAX); // JavaScript callers may omit the scale, which would turn "12.50" into 1.25.
  const decimals = (parts[2] ?? "").replace(/0+$/, "");
  if (decimals.length > scale) {
    throw new RangeError(`${text} is not exact: its ledger has ${scale} decimal places`);
  }
  const minor = BigInt(parts[1] + decimals.padEnd(scale, "0"));
  if (minor > AMOUNT_MAX) {
    throw new RangeError(`${text} is out of range: 0 to 2^128-1 minor units`);
  }
  return minor;
}

/** Formats minor units as a decimal string with `scale` decimal places: `formatAmount(-1250n, 2)` is "-12.50". */
export function formatAmount(minor: bigint, scale: number): string {
  if (typeof minor !== "bigint") {
    throw new TypeError(`the amount is ${JSON.stringify(minor)}; it must be a bigint of minor units, such as 1250n`);
  }
  whole(scale, "scale", SCALE_MAX);
  const digits = String(minor < 0n ? -minor : minor).padStart(scale + 1, "0");
  const unsignedText = scale === 0 ? digits : `${digits.slice(0, -scale)}.${digits.slice(-scale)}`;
  return minor < 0n ? `-${unsignedText}` : unsignedText;
}

/** Encodes an amount. Throws an error that names the field if the amount is invalid. */
export function halvesOf(amount: bigint, field: string): Halves {
  if (typeof amount !== "bigint") {
    throw new TypeError(`${field} is ${JSON.stringify(amount)}; it must be a bigint of minor units, such as 1250n`);
  }
  if (amount < 0n) {
    throw new RangeError(`${field} is ${amount}, below zero${field === "amount" ? `: ${SWAP}` : ""}`);
  }
  if (amount > AMOUNT_MAX) {
    throw new RangeError(`${field} is ${amount}; it must be from 0 to 2^128-1`);
  }
  return { low: String(amount & MASK_64), high: String(amount >> 64n) };
}

/** Encodes a balance, which may be negative, in two's complement. Throws an error that names an invalid field. */
export function signedHalvesOf(balance: bigint, field: string): Halves {
  if (typeof balance === "bigint" && (balance < -SIGN_BIT || balance >= SIGN_BIT)) {
    throw new RangeError(`${field} is ${balance}; it must be from -2^127 to 2^127-1`);
  }
  return halvesOf(typeof balance === "bigint" ? BigInt.asUintN(128, balance) : balance, field);
}

/** Decodes a protobuf `Uint128`. */
export function unsigned(halves: Halves | null | undefined): bigint {
  return halves ? (BigInt(halves.high) << 64n) | BigInt(halves.low) : 0n;
}

/** Decodes a protobuf `Int128` from two's complement. */
export function signed(halves: Halves | null | undefined): bigint {
  const value = unsigned(halves);
  return value & SIGN_BIT ? value - (1n << 128n) : value;
}
