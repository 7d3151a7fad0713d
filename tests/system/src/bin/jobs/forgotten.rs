//! The `first` job queue with a changed `apply`, which accepts only three jobs, but no `VERSION`
//! bump.
//!
//! This has to be a separate executable because nodes tell builds apart by their build id.

mod first;

use std::process::ExitCode;

use hovercraft::{App, Program};

fn main() -> ExitCode {
    Program::new("jobs")
        .app(App::new("jobs", first::Jobs::<3>::default))
        .run()
}
