//! Random requests for a service, which `demo`, `bench`, `sim` and `record` send.

use std::sync::Arc;

use bytes::Bytes;
use hovercraft_runtime::client::Class;
use rand::rngs::SmallRng;

use crate::output::Failure;

/// Draws a random request for the client with the given number.
pub type Draw = Arc<dyn Fn(&mut SmallRng, u64) -> (Class, Bytes) + Send + Sync>;

/// Returns the error for a `command` that needs random requests, in a program that defines no
/// generator for them.
pub fn missing_requests(command: &str) -> Failure {
    Failure::usage(format!(
        "`hovercraft {command}` needs requests to send, and this program draws none"
    ))
    .means("Only the author of a service knows which requests make sense.")
    .todo(
        "Give the service's `App` a generator: `hovercraft::App::new(name, new).requests(|rng, \
         client| …)`. `hovercraft::main(name, new)` is short for `App::new(name, new).run()`.",
    )
}
