// JSON that never rounds an integer.

const isUnsafe = (value: unknown): value is number =>
  Number.isInteger(value) && !Number.isSafeInteger(value);

export function encode(body: unknown): string | undefined {
  return JSON.stringify(body, (_, value: unknown) => {
    if (typeof value === "bigint") return JSON.rawJSON(value.toString());
    // This is either a float, or an integer that may already have been rounded. Only the server
    // knows which, and it refuses an exponent in an integer.
    if (isUnsafe(value)) return JSON.rawJSON(value.toExponential());
    // These would become `null`, which is a valid `Option`.
    if (typeof value === "number" && !Number.isFinite(value)) return value.toString();
    return value;
  });
}

/** Throws if an integer doesn't fit a `number`, unless it may become a `bigint`. */
export function decode(text: string, useBigInts: boolean): unknown {
  // A reviver makes parsing several times slower, and 2^53 has 16 digits.
  if (!/\d{16}/.test(text)) return JSON.parse(text);

  return JSON.parse(text, (_, value: unknown, context?: { source?: string }) => {
    if (!isUnsafe(value)) return value;
    const digits = context?.source;
    if (digits === undefined) throw new RangeError(`this runtime cannot read ${value} exactly`);
    // The server writes every float with a fraction or an exponent.
    if (/[.e]/i.test(digits)) return value;
    if (useBigInts) return BigInt(digits);
    throw new RangeError(`${digits} does not fit a number; use withBigInts()`);
  });
}
