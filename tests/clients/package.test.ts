// Tests the installed TypeScript package against real nodes. `run` prepares the working directory.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { CallError, Client, type ClientOptions } from "hovercraft-client";
import type * as Book from "./book.js";
import type * as Counter from "./counter.js";
import type * as Exchange from "./exchange.js";
import type * as Kv from "./kv.js";
import type * as Locks from "./locks.js";
import type * as Older from "./older.js";

const START = { after: { number: 0, hash: 0 } };
const processes = new Map<string, ChildProcess>();
let name: string;

beforeEach(() => void (name = crypto.randomUUID().slice(0, 13)));
afterEach(async () => {
  await Promise.all(processes.keys().map((url) => kill(url)));
});

async function start(command: string, ...words: string[]): Promise<string> {
  const child = spawn(command, words, { stdio: ["ignore", "pipe", "inherit"] });
  const [line] = await once(createInterface(child.stdout), "line");
  const url = line.split(" ").at(-1);
  processes.set(url, child);
  return url;
}

async function kill(url: string): Promise<void> {
  const child = processes.get(url);
  processes.delete(url);
  if (child?.kill("SIGKILL")) await once(child, "exit");
}

const server = (app: string, ...options: string[]) => start(`./${app}.http`, ...options);
const servers = (app: string, length: number) => Array.fromAsync({ length }, () => server(app));
const proxy = async (app: string, ...faults: string[]) =>
  start("python3", "proxy.py", await server(app), ...faults);
const keys = async (url: string) => (await (await fetch(`${url}/keys`)).json()) as unknown[];

type Urls = string | string[];
const book = (urls: Urls, options?: ClientOptions) => new Client<Book.paths>(urls, options);
const exchange = (urls: Urls, options?: ClientOptions) => new Client<Exchange.paths>(urls, options);
const kv = (urls: Urls) => new Client<Kv.paths, Kv.components["schemas"]["Event"]>(urls);
const oneMore = () => ({ item: name, count: 1 });
const increment = () => ({ Incr: { key: name, delta: 1 } });
const next = async <T>(stream: AsyncIterator<T, void>) => (await stream.next()).value as T;

async function trade(client: Client<Exchange.paths>, price: number): Promise<void> {
  for (const side of ["Buy", "Sell"] as const) {
    await client.call("order", { market: name, side, price, quantity: 1 });
  }
}

/** Only compiled. */
export async function types(client: Client<Book.paths>, venue: Client<Exchange.paths>) {
  (await client.call("take", oneMore())) satisfies number;
  (await next(venue.follow("trades", START))).event.price satisfies number;
  // @ts-expect-error: no such method.
  await client.call("remove", oneMore());
  // @ts-expect-error: an argument is missing.
  await client.call("take", { item: "" });
  // @ts-expect-error: the arguments are missing.
  await client.call("take");
  // @ts-expect-error: a write can't be watched.
  client.watch("take", oneMore());
  // @ts-expect-error: this isn't a feed.
  venue.follow("top_of_book", { market: "" });
  // @ts-expect-error: it may be a bigint.
  (await client.withBigInts().call("take", oneMore())) satisfies number;
}

test("no write is lost or doubled when servers are killed", async () => {
  const urls = await servers("book", 4);
  const client = book(urls);
  const totals: number[] = [];
  let sent = 0;
  const write = async () => {
    while (sent < 800) {
      if (++sent % 200 === 0 && sent < 800) await kill(urls[sent / 200 - 1]);
      totals.push(await client.call("add", oneMore()));
    }
  };
  await Promise.all(Array.from({ length: 16 }, write));
  const expected = Array.from({ length: 800 }, (_, index) => index + 1);
  assert.deepEqual(
    totals.toSorted((a, b) => a - b),
    expected,
  );
  assert.equal((await client.call("show"))[name], 800);
});

test("a write is retried under one key", async () => {
  const url = await proxy("book", "drop", "html", "504:perhaps", "502:yes", "503:no");
  for (const total of [1, 2]) assert.equal(await book(url).call("add", oneMore()), total);
  const sent = await keys(url);
  assert.deepEqual(
    sent.map((key) => key === sent[0]),
    [...Array(6).fill(true), false],
  );
});

test("a frozen server is left", async () => {
  const urls = await servers("book", 2);
  const client = book(urls, { attemptTimeoutMs: 1000 });
  await client.call("show");
  processes.get(urls[0])!.kill("SIGSTOP");
  assert.equal(await client.call("add", oneMore()), 1);
});

test("an error covers all attempts", async () => {
  for (const [executed, ...faults] of [
    ["no", "409:no"],
    ["perhaps", "drop", "409:no"],
    ["yes", "502:yes", "drop", "409:no"],
    ["yes", "502:yes", "502:yes"],
  ]) {
    const call = book(await proxy("book", ...faults)).call("add", oneMore());
    await assert.rejects(call, { executed, status: parseInt(faults.at(-1)!) });
  }
  const read = book(await proxy("book", "drop", "409:no")).call("show");
  await assert.rejects(read, { executed: "no" });
});

test("a refused connection executes nothing", async () => {
  const url = await proxy("book");
  const client = book(url, { timeoutMs: 2000 });
  await client.call("show");
  await kill(url);
  await assert.rejects(client.call("add", oneMore()), { executed: "no", status: undefined });
});

test("an aborted write may have been executed", async () => {
  const url = await server("book");
  const client = book(url);
  await client.call("show");
  const early = client.call("add", oneMore(), { signal: AbortSignal.abort() });
  await assert.rejects(early, { executed: "no" });
  processes.get(url)!.kill("SIGSTOP");
  const late = client.call("add", oneMore(), { signal: AbortSignal.timeout(100) });
  await assert.rejects(late, { executed: "perhaps" });
});

test("retries end within the lifetime of a key", async ({ mock }) => {
  const url = await proxy("book", "drop");
  assert.throws(() => book(url, { timeoutMs: 90_001 }), RangeError);
  const client = book(url, { timeoutMs: 90_000 });

  // The machine is suspended for an hour during the first attempt.
  const [realFetch, later] = [fetch, Date.now() + 3_600_000];
  mock.method(globalThis, "fetch", (to: string, init: RequestInit) => {
    if (init.method === "POST") mock.method(Date, "now", () => later);
    return realFetch(to, init);
  });
  const error = await client.call("add", oneMore()).catch((it: unknown) => it);
  assert(error instanceof CallError);
  mock.restoreAll();
  assert.deepEqual([error.executed, (await keys(url)).length], ["perhaps", 1]);
  assert.equal(await client.call("add", oneMore(), { idempotencyKey: error.idempotencyKey }), 1);
});

test("without keys, a write of unknown outcome is not retried", async () => {
  const url = await proxy("kv", "drop", "504:perhaps", "503:no");
  const store = kv(url);
  await assert.rejects(store.request(increment()), { executed: "perhaps" });
  await assert.rejects(store.request(increment()), { executed: "perhaps" });
  assert.deepEqual(await store.request(increment()), { Number: 2 });
  assert.deepEqual(await keys(url), Array(4).fill(null));
  await assert.rejects(store.request(increment(), { idempotencyKey: "mine" }), { status: 400 });

  const client = book(await proxy("book", "drop", "drop"), { idempotencyKeys: false });
  await assert.rejects(client.call("add", oneMore()), { executed: "perhaps" });
  assert.equal((await client.call("show"))[name], 1);
});

test("without keys, an unsent write fails over", async () => {
  // The proxy keeps no connection open, on which a write could still be sent.
  const urls = [await proxy("kv"), await server("kv")];
  const store = kv(urls);
  await store.request(increment());
  await kill(urls[0]);
  assert.deepEqual(await store.request(increment()), { Number: 2 });
});

test("the error of a method is typed", async () => {
  const client = book(await server("book"));
  const error = await client.call("take", oneMore()).catch((it: unknown) => it);
  assert(client.isError(error, "take"));
  assert.deepEqual([error.error.left, error.executed], [0, "yes"]);
});

test("a token is sent", async () => {
  const url = await server("book", "--tokens", "tokens");
  await assert.rejects(book(url).call("show"), { status: 401 });
  assert.equal(await book(url, { token: "0123456789abcdef" }).call("add", oneMore()), 1);
});

test("a large integer is exact, or an error", async () => {
  const counter = new Client<Counter.paths>(await server("counter"));
  const exact = counter.withBigInts();
  const before = BigInt(await exact.request("Get"));
  assert.equal(await exact.request({ Add: 2n ** 60n + 1n }), before + 2n ** 60n + 1n);
  await assert.rejects(counter.request({ Add: 1 }), { executed: "yes", message: /withBigInts/ });
  for (const Add of [2 ** 53, NaN]) {
    await assert.rejects(exact.request({ Add }), { executed: "no", status: 400 });
  }
  assert.equal(await exact.request("Get"), before + 2n ** 60n + 2n);

  const edges = '{"a":9007199254740991,"b":-9007199254740992,"c":9007199254740994.0,"d":1e300}';
  const client = book(await proxy("book", `stream:event: message\ndata: ${edges}\n\n`));
  const expected = { a: 2 ** 53 - 1, b: -(2n ** 53n), c: 2 ** 53 + 2, d: 1e300 };
  assert.deepEqual(await next(client.withBigInts().watch("show")), expected);
});

test("a watch survives a killed and a frozen server, and ends with its signal", async () => {
  const urls = await servers("exchange", 3);
  const stop = new AbortController();
  const watcher = exchange(urls, { attemptTimeoutMs: 1000 });
  const tops = watcher.watch("top_of_book", { market: name }, { signal: stop.signal });
  assert.equal((await next(tops)).bid, null);
  for (const [price, fault] of (["SIGKILL", "SIGSTOP"] as const).entries()) {
    processes.get(urls[price])!.kill(fault);
    await exchange(urls[2]).call("order", { market: name, side: "Buy", price, quantity: 1 });
    assert.equal((await next(tops)).bid, price);
  }
  const last = tops.next();
  stop.abort();
  assert((await last).done);
});

test("a feed resumes without a gap or a repeat", async () => {
  const urls = await servers("exchange", 3);
  const writer = exchange(urls[2]);
  let price = 0;
  await trade(writer, price);
  for await (const { event } of exchange(urls).follow("trades", START)) {
    if (event.market !== name) continue;
    assert.equal(event.price, price);
    if (price === 1) await kill(urls[0]);
    if (price === 3) processes.get(urls[1])!.kill("SIGTERM");
    if (price === 5) break;
    await trade(writer, ++price);
  }
  assert.equal(price, 5);
});

test("a foreign cursor ends a feed", async () => {
  const after = { number: 1e9, hash: 1 };
  const entries = exchange(await server("exchange")).follow("trades", { after });
  await assert.rejects(entries.next(), { name: "FeedError", kind: "Diverged" });
});

test("the error of a watched read is thrown or handled", async () => {
  const stream = 'stream:event: failed\nid: a\ndata: "Closed"\n\nevent: message\ndata: {}\n\n';
  const client = book(await proxy("book", stream, stream));
  await assert.rejects(client.watch("show").next(), { name: "MethodError", error: "Closed" });
  const errors: unknown[] = [];
  const results = client.watch("show", undefined, { onError: (it) => errors.push(it.error) });
  assert.deepEqual([await next(results), errors], [{}, ["Closed"]]);
});

test("an older client accepts a new field", async () => {
  const url = await server("exchange");
  await trade(exchange(url), 7);
  const { event } = await next(new Client<Older.paths>(url).follow("trades", START));
  // @ts-expect-error: its types don't have the field.
  assert(event.price >= 0 && event.quantity > 0);
});

test("a session outlasts its expiry until it is closed", async () => {
  const session = await book(await server("book")).session({ expiryMs: 2000 });
  await sleep(3000);
  assert.deepEqual([session.isAlive, await session.call("add", oneMore())], [true, 1]);
  const waiting = Array.fromAsync(session.events());
  await session.close();
  await assert.rejects(session.call("add", oneMore()), { name: "SessionEnded", executed: "no" });
  assert.deepEqual(await waiting, []);
});

test("closing a session releases its lock", async () => {
  const locks = new Client<Locks.paths>(await server("locks"));
  const Claim = { name, owner: "me", lease: { secs: 2, nanos: 0 }, wait: false };
  {
    await using first = await locks.session();
    while (!("Held" in Object(await first.request({ Claim })))) await sleep(100);
  }
  await using second = await locks.session();
  assert("Held" in Object(await second.request({ Claim })));
});

test("events continue where they stopped, until the session ends with its server", async () => {
  const url = await server("kv");
  await using session = await kv(url).session({ expiryMs: 2000 });
  await session.request({ Watch: { prefix: name } });
  for (const value of "12") {
    await session.request(increment());
    const events = session.events();
    assert.deepEqual(await next(events), { type: "event", event: { Set: { key: name, value } } });
    await events.return();
  }
  await kill(url);
  await assert.rejects(session.events().next(), { name: "SessionEnded" });
  assert(!session.isAlive && session.signal.aborted);
});

test("a listener subscribes again on another server", async () => {
  const urls = await servers("kv", 2);
  const store = kv(urls);
  const notices = store.listen((it) => it.request({ Watch: { prefix: name } }), { expiryMs: 2000 });
  for (const value of "12") {
    assert.deepEqual(await next(notices), { type: "opened" });
    await store.request(increment());
    assert.deepEqual(await next(notices), { type: "event", event: { Set: { key: name, value } } });
    await kill(urls[0]);
  }
  await notices.return();
});

test("it works in a browser", async () => {
  const { promise: result, resolve, reject } = Promise.withResolvers<string>();
  await using site = createServer(async (request, response) => {
    const { pathname } = new URL(request.url!, "http://localhost");
    if (pathname === "/kill") await kill(await text(request));
    if (pathname === "/result") resolve(await text(request));
    response.setHeader("Content-Type", pathname.endsWith(".js") ? "text/javascript" : "text/html");
    response.end(await readFile(`.${pathname}`).catch(() => ""));
  }).listen(0, "127.0.0.1");
  await once(site, "listening");
  const origin = `http://127.0.0.1:${(site.address() as AddressInfo).port}`;
  const query = new URLSearchParams({ name });
  for (const app of ["book", "book", "counter", "kv"]) {
    const tokens = app === "book" ? ["--tokens", "tokens"] : [];
    query.append(app, await server(app, "--allow-origin", origin, ...tokens));
  }

  const flags = ["--headless", "--disable-gpu", "--no-first-run", "--user-data-dir=chromium"];
  flags.push("--disable-background-networking", "--disable-component-update", "--disable-sync");
  if (process.getuid?.() === 0) flags.push("--no-sandbox");
  const browser = spawn("chromium", [...flags, `${origin}/page.html?${query}`], {
    stdio: "ignore",
  });
  const exited = once(browser, "exit").then(() => reject(new Error("chromium exited")), reject);
  try {
    assert.deepEqual(JSON.parse(await result), {
      totals: [1, 2],
      watched: [1, 2],
      error: { left: 2 },
      added: "1152921504606846977",
      event: { Set: { key: name, value: "1" } },
    });
  } finally {
    browser.kill();
    await exited;
  }
});
