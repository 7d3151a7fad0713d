//! `hovercraft http`, as programs in other languages use it.

mod access;
mod browser;
mod calls;
mod feeds;
mod health;
mod limits;
mod memory;
mod server;
mod sessions;
