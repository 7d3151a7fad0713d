//! `hovercraft demo` as a standalone binary, for the README's first command.
//!
//! It builds much faster than the full binary, because it avoids the `hovercraft` crate, which this
//! workspace builds with all features.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use hovercraft_commands::{AnyApp, Catalog};
use hovercraft_kv::Kv;
use hovercraft_kv::checked::Load;

fn main() -> ExitCode {
    hovercraft_engines::install();
    let mut kv = AnyApp::new("kv", |_| Ok(Kv::default()));
    kv.checked = Some(Box::new(|in_flight| Box::new(Load::new(in_flight))));

    let mut arguments: Vec<_> = std::env::args_os().collect();
    let has_command = arguments
        .get(1)
        .is_some_and(|first| !first.as_encoded_bytes().starts_with(b"-"));
    if !has_command {
        arguments.insert(1, "demo".into());
    }

    let catalog = Catalog {
        apps: vec![kv],
        ..Catalog::default()
    };
    hovercraft_commands::run("hovercraft", catalog, arguments)
}
