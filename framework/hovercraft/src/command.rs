//! Building blocks for custom commands: output, error reporting and connecting to the cluster.
//!
//! Add a command to your binary with [`Program::command`](crate::Program::command):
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
    ClientArgs, ClusterArgs, Connection, Failure, StopSignals, from_hex, read_stdin, say_bytes,
    say_verbatim as say, tell, to_hex,
};
