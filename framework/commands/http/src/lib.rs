//! The command `http` and its server: a replicated service as JSON over HTTP.
//!
//! | request | does |
//! |---|---|
//! | `POST /call` | sends the request in its body without a client, and returns the reply |
//! | `POST /sessions` | opens a session, and returns its secret |
//! | `POST /sessions/…/call` | sends a request in that session |
//! | `POST /sessions/…/keep-alive` | keeps it alive |
//! | `GET /sessions/…/events` | streams the messages to it, from `Last-Event-ID` on |
//! | `DELETE /sessions/…` | closes it |
//! | `POST /events` | sends a request in a new session, and streams its messages |
//! | `GET /events?request=…` | the same for a read |
//! | `GET /limits` | returns the limits of the server, and their use |
//! | `GET /livez`, `GET /readyz` | tell anyone whether the server runs, and the cluster serves |
//! | `GET /openapi.json` | describes all of this for tools |
//!
//! A session lives in the process that has opened it, so no other process uses its sequence
//! numbers. The server keeps no other state that a caller depends on. A caller may repeat a call at
//! another process, because the group itself remembers idempotency keys.

#![forbid(unsafe_code)]

mod backlog;
mod call;
mod caller;
mod command;
mod components;
mod connections;
mod events;
mod health;
mod inspect;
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

pub use self::command::command;
