// Calls three services through openapi-fetch, with types from openapi-typescript. `run` starts it
// after check.py.

import assert from "node:assert/strict";
import { isSafeNumber, parse } from "lossless-json";
import createClient from "openapi-fetch";
import type * as Counter from "./counter.js";
import type * as Kv from "./kv.js";
import type * as Locks from "./locks.js";

const counter = createClient<Counter.paths>({ baseUrl: process.argv[2] });
const locks = createClient<Locks.paths>({ baseUrl: process.argv[3] });
const kv = createClient<Kv.paths>({ baseUrl: process.argv[4] });

// JavaScript rounds the sum that check.py left behind, unless we use a lossless parser.
assert.equal((await counter.POST("/call", { body: "Get" })).data, 2 ** 53);
const { data: text } = await counter.POST("/call", { body: { Add: 2 }, parseAs: "text" });
assert.equal(parse(text!, null, (digits) => (isSafeNumber(digits) ? Number(digits) : BigInt(digits))), 2n ** 53n + 3n);
// @ts-expect-error: the types know the variants.
assert.equal((await counter.POST("/call", { body: { Remove: 1 } })).error?.executed, "no");

const opened = await locks.POST("/sessions", { body: { expiry: 60 } });
const params = { path: { session: opened.data!.session } };
const Claim = { name: "node", owner: "me", lease: { secs: 2, nanos: 0 }, wait: false };
const { data: held } = await locks.POST("/sessions/{session}/call", { params, body: { Claim } });
assert(typeof held === "object" && "Held" in held && Number.isSafeInteger(held.Held.token));
assert.equal((await locks.DELETE("/sessions/{session}", { params })).response.status, 204);

const { data: stream } = await kv.POST("/events", { body: { Watch: { prefix: "ts" } }, parseAs: "stream" });
assert.equal((await kv.POST("/call", { body: { Set: { key: "ts", value: [255] } } })).data, "Stored");
const change: Kv.components["schemas"]["Event"] = { Set: { key: "ts", value: [255] } };
const reader = stream!.pipeThrough(new TextDecoderStream()).getReader();
for (let events = ""; !events.includes(`data: ${JSON.stringify(change)}\n`); ) {
  events += (await reader.read()).value ?? assert.fail(events);
}
await reader.cancel();
// @ts-expect-error: the types know the fields.
assert.equal((await kv.POST("/call", { body: { Get: { name: "ts" } } })).error?.status, 400);
