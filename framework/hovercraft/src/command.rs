//! Parts for commands of your own: output, failures, and a client of the running cluster.
//!
//! [`Program::command`](crate::Program::command) adds such a command to a program.
//!
//! ```no_run
//! use std::process::ExitCode;
//!
//! use hovercraft::Class;
//! use hovercraft::command::{ClientArgs, Failure, say};
//!
//! /// Print the length of the reply to an empty read.
//! #[derive(clap::Args)]
//! struct Probe {
//!     #[command(flatten)]
//!     client: ClientArgs,
//! }
//!
//! fn probe(Probe { client }: Probe) -> Result<ExitCode, Failure> {
//!     let reply = client.connect()?.call_as(Class::Read, b"")?;
//!     if reply.is_empty() {
//!         return Err(Failure::new("the reply is empty").todo("Write a value first."));
//!     }
//!     say(reply.len());
//!     Ok(ExitCode::SUCCESS)
//! }
//!
//! hovercraft::Program::new("store").command("probe", probe).run();
//! ```

#[doc(inline)]
pub use hovercraft_commands::command::{
    ClientArgs, ClusterArgs, Connection, Failure, StopSignals, from_hex, read_stdin, say,
    say_bytes, tell, to_hex,
};
