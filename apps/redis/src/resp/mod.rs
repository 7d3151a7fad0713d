//! The Redis wire protocol. Commands and replies stay encoded from client to server and back.

mod command;
pub(crate) mod inline;
mod parser;
mod pipeline;
pub(crate) mod read;
pub(crate) mod write;

pub(crate) use command::{Blob, Command};
pub(crate) use parser::Parser;
pub(crate) use pipeline::Pipeline;
