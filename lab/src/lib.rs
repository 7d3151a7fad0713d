//! Tools that only this project uses. The program `hovercraft` links them; the programs of users
//! do not.

#![deny(unsafe_code)]

#[cfg(feature = "bench")]
pub mod bench;
