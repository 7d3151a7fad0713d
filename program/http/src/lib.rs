//! The server of the command `http`: a replicated service as JSON over HTTP.
//!
//! | request | does |
//! |---|---|
//! | `POST /call` | sends the request in its body to the service, and returns the reply |
//! | `GET /events?request=…` | sends a request in a session of its own, and streams what the service sends to it |
//! | `GET /openapi.json` | describes all of this for tools |
//!
//! The server keeps no state that a client depends on. Any number of them can run, and a client may
//! repeat a request at another one: the group itself remembers idempotency keys.

mod answer;
mod api;
mod events;
mod openapi;
mod server;
mod state;

pub use self::api::{Api, Codec};
pub use self::server::Server;
