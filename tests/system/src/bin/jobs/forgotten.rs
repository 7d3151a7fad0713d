//! The first program of the job queue with a changed `apply` and the same `VERSION`: it accepts
//! only three jobs.
//!
//! It is an executable of its own, because nodes tell such programs apart by their build ids.

mod first;

use std::process::ExitCode;

use hovercraft::{App, Program};

fn main() -> ExitCode {
    Program::new("jobs")
        .app(App::new("jobs", first::Jobs::<3>::default))
        .run()
}
