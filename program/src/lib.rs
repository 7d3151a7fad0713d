//! The command line of a program that runs a replicated service.
//!
//! [`main`] makes a whole program of a service: it runs nodes and clusters, operates and measures
//! them, and sends requests. [`App`] and [`Program`] add what the commands cannot know: random
//! requests, checks, further services, and commands of your own. The program `hovercraft` is built
//! in the same way.
//!
//! Each command has a file of its own. They know a service only as a type-erased [`App`], so a
//! program compiles little more than its service.
//!
//! All texts call the program `hovercraft`. Module `words` replaces that by the name of the program
//! before a user reads them.

mod any_app;
mod app;
mod bench;
mod call;
mod catalog;
pub mod checked;
mod cluster;
pub mod command;
mod command_line;
mod demo;
mod doctor;
mod front_end;
mod health;
mod http;
mod key;
mod local;
mod logging;
mod node;
#[cfg(feature = "opentelemetry")]
mod otlp;
mod output;
mod place;
mod processes;
mod program;
mod roles;
mod runnable;
mod schema;
mod signals;
mod sim;
mod status;
mod top;
mod up;
mod watchdog;
mod words;
pub mod workload;

use std::process::ExitCode;

pub use self::any_app::CounterRequests;
pub use self::app::App;
pub use self::program::Program;
pub use self::runnable::Runnable;

/// Runs a program for one service: the `main` function of most programs.
///
/// `name` is the name of the executable file. `new` creates the initial state of the service, which
/// must be the same on every node. The returned exit code is 0 for success, 1 if the command or a
/// check failed, and 2 for invalid arguments or configuration.
///
/// ```no_run
/// # use simulator::Registers;
/// fn main() -> std::process::ExitCode {
///     hovercraft_program::main("registers", Registers::default)
/// }
/// ```
pub fn main<K: 'static, S: Runnable<K> + 'static>(name: &str, new: impl Fn() -> S + Send + Sync + 'static) -> ExitCode {
    App::new(name, new).run()
}
