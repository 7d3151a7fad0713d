//! `hovercraft demo` as a separate program, for the first command of the README.
//!
//! It has only the basic commands and the key-value store, so it builds much faster than the whole
//! program. It does not use the crate `hovercraft`, because this workspace builds that crate with
//! all its features.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use hovercraft_commands::{AnyApp, Catalog};
use hovercraft_kv::Kv;
use hovercraft_kv::checked::Load;

fn main() -> ExitCode {
    let mut kv = AnyApp::new("kv", |_| Ok(Kv::default()));
    kv.checked = Some(Box::new(|in_flight| Box::new(Load::new(in_flight))));
    // Options alone are those of `demo`.
    let mut arguments: Vec<_> = std::env::args_os().collect();
    if arguments
        .get(1)
        .is_none_or(|first| first.as_encoded_bytes().starts_with(b"-"))
    {
        arguments.insert(1, "demo".into());
    }
    hovercraft_commands::run(
        "hovercraft",
        Catalog {
            apps: vec![kv],
            ..Catalog::default()
        },
        arguments,
    )
}
