//! Random requests for `demo`, `bench`, `sim` and `record`.

use std::sync::Arc;

use bytes::Bytes;
use hovercraft_runtime::client::Class;
use rand::rngs::SmallRng;

use crate::output::Failure;

/// Generates a random request for the client with the given number.
pub type RequestGenerator = Arc<dyn Fn(&mut SmallRng, u64) -> (Class, Bytes) + Send + Sync>;

/// Returns the error for a `command` that needs a request generator when there is none.
pub fn missing_generator_failure(command: &str) -> Failure {
    Failure::usage(format!(
        "`hovercraft {command}` needs requests to send, but this application has no request \
         generator"
    ))
    .means("Only the service's author knows which requests make sense.")
    .todo(
        "Give the service's `App` a generator: `hovercraft::App::new(name, new).requests(|rng, \
         client| …)`. `hovercraft::main(name, new)` is short for `App::new(name, new).run()`.",
    )
}
