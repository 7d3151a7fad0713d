//! The files of the project that `hovercraft new` creates.
//!
//! They form a project named `book`, which the tests build and use. The command replaces that name,
//! and fills in `{hovercraft}`, the dependency in the manifest.

#![forbid(unsafe_code)]

/// The source code of the project.
pub const MAIN: &str = include_str!("main.rs");

/// All files of the project, as (path, contents).
pub const FILES: [(&str, &str); 5] = [
    ("Cargo.toml", include_str!("manifest.toml")),
    ("README.md", include_str!("README.md")),
    ("src/main.rs", MAIN),
    ("versions/1.txt", include_str!("versions/1.txt")),
    (".gitignore", "/target\n"),
];
