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

pub mod any_app;
mod call;
pub mod catalog;
pub mod checked;
mod cluster;
pub mod command;
mod command_line;
mod demo;
mod doctor;
mod front_end;
pub mod health;
mod key;
pub mod local;
pub mod logging;
mod manual;
pub mod naming;
pub mod node;
#[cfg(feature = "opentelemetry")]
mod otlp;
pub mod output;
pub mod place;
pub mod processes;
mod replica;
mod roles;
mod runnable;
pub mod signals;
pub mod status;
pub mod up;
pub mod versions;
mod watchdog;

pub use self::any_app::AnyApp;
pub use self::catalog::Catalog;
pub use self::command_line::{Command, run};
pub use self::runnable::Runnable;
