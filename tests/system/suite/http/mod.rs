//! `hovercraft http`, as seen by clients in other languages.

mod access;
mod browser;
mod calls;
mod health;
mod limits;
mod memory;
mod methods;
pub(crate) mod server;
mod sessions;
mod watches;
