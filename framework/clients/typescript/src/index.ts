/**
 * Calls a HovercRaft service over HTTP, with the types that `openapi-typescript` generates.
 *
 * ```ts
 * import { Client } from "hovercraft-client";
 * import type { paths } from "./book.js";
 *
 * const book = new Client<paths>(["http://a:8080", "http://b:8080"]);
 * console.log(await book.call("add", { item: "bolt", count: 3 }));
 * ```
 *
 * The guide is docs/guide/python-typescript.md in the source repository.
 * @module
 */

export { Client, type Session } from "./client.js";
export { CallError, type Executed, FeedError, MethodError, SessionEnded } from "./errors.js";
export type { CallOptions, ClientOptions, Notice, WatchOptions } from "./types.js";
