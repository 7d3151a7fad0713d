//! `hovercraft http`, as programs in other languages use it.

mod access;
mod browser;
mod calls;
mod limits;
mod server;
mod sessions;
