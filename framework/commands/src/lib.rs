//! The basic commands of every HovercRaft application, which `command_line` lists.
//!
//! Service authors use the `hovercraft` crate instead, whose `App` and `Program` build a
//! [`Catalog`] and [`run`] it. The commands only see a type-erased [`AnyApp`], so building an
//! application compiles little more than its service.
//!
//! `http`, `top`, `sim` and `bench` have heavy dependencies, so each lives in its own crate and
//! exports one [`Command`]. Enabling one doesn't rebuild this crate.
//!
//! All messages refer to the binary as `hovercraft`, and [`naming`] substitutes its real name on
//! output.

// The commands.
mod backups;
mod basic;
mod command_line;
mod partitioned_kv;

// The definition of an application.
pub mod any_app;
pub mod audit;
pub mod catalog;
mod definition;
pub mod json;
pub mod methods;
pub mod requests;
mod runnable;

// Arguments, output and signals.
pub mod args;
pub mod command;
pub mod logging;
pub mod naming;
pub mod output;
pub mod plaintext;
pub mod signals;

// Observing a running cluster.
pub mod health;
pub mod reports;

// Running a cluster on this machine.
pub mod cluster_files;
pub mod local;
pub mod processes;

// Testing a service.
pub mod checked;
mod progress;
mod replica;
pub mod versions;

pub use self::any_app::AnyApp;
pub use self::catalog::Catalog;
pub use self::command_line::{nested, run, run_nested};
pub use self::definition::{Command, Section};
pub use self::runnable::Runnable;
