//! The `http` command, which serves a replicated service as JSON over HTTP.
//!
//! | Request | Purpose |
//! |---|---|
//! | `POST /call/NAME` | Calls a method outside any session, and returns its result |
//! | `POST /call` | Sends the body as a whole request, and returns the whole reply |
//! | `POST /sessions` | Opens a session and returns its secret |
//! | `POST /sessions/…/call/NAME`, `POST /sessions/…/call` | Do the same in that session |
//! | `POST /sessions/…/keep-alive` | Renews the session |
//! | `GET /sessions/…/events` | Streams the session's events, resuming after `Last-Event-ID` |
//! | `DELETE /sessions/…` | Closes the session |
//! | `POST /events` | Sends a request in a new session and streams its events |
//! | `GET /events?request=…` | Does the same for a read |
//! | `GET /limits` | Reports the server's limits and current usage |
//! | `GET /livez`, `GET /readyz` | Unauthenticated health probes |
//! | `GET /openapi.json` | Describes this API |
//!
//! A session is tied to the process that opened it, so that no other process uses its sequence
//! numbers. Otherwise the server is stateless: the cluster remembers idempotency keys, so a call
//! can be retried on any server.

#![forbid(unsafe_code)]

mod backlog;
mod call;
mod caller;
mod command;
mod components;
mod connections;
mod events;
mod health;
mod limits;
mod openapi;
mod problem;
mod response;
mod routes;
mod secret;
mod server;
mod session;
mod sessions;
mod sites;
mod sse;
mod state;
mod sync;
mod tokens;
mod watch;

pub use self::command::command;
