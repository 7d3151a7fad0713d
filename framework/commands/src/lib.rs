//! The basic commands of every program that runs a replicated service: `demo`, `up`, `node`, the
//! network roles, `call`, `status`, `doctor`, `cluster`, `key` and `record`.
//!
//! Authors of services use the crate `hovercraft`, whose `App` and `Program` fill a [`Catalog`] and
//! [`run`] it. The commands know a service only as a type-erased [`AnyApp`], so a program compiles
//! little more than its service.
//!
//! The commands `http`, `top`, `sim` and `bench` have heavy dependencies. Each is a crate of its
//! own, which uses the public modules of this crate and offers one [`Command`]. This crate is the
//! same with and without them, so adding one does not rebuild it.
//!
//! All texts call the program `hovercraft`. Module [`naming`] replaces that by the name of the
//! program before a user reads them.
//!
//! Start reading in `command_line`, which lists the commands, or in `basic`, which has a module for
//! each. All other modules are parts that the commands share.

// The commands.
mod backups;
mod basic;
mod command_line;

// What a program consists of.
pub mod any_app;
pub mod audit;
pub mod catalog;
mod definition;
pub mod requests;
mod runnable;

// Arguments, output and signals of a command.
pub mod args;
pub mod command;
pub mod logging;
pub mod naming;
pub mod output;
pub mod signals;

// Observing a running cluster.
pub mod health;
pub mod reports;

// Running a cluster on this machine.
pub mod local;
pub mod place;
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
