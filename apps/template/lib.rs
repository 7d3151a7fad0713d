//! The project template for `hovercraft new`.
//!
//! The template is a working project named `book`, which the tests build and run. The command
//! substitutes the real name, and replaces `{hovercraft}` in the manifest with its source.

#![forbid(unsafe_code)]

/// The project's source code.
pub const MAIN: &str = include_str!("main.rs");

/// The path and contents of every file in the project.
pub const FILES: [(&str, &str); 7] = [
    ("Cargo.toml", include_str!("manifest.toml")),
    ("README.md", include_str!("README.md")),
    ("src/main.rs", MAIN),
    ("versions/1.txt", include_str!("versions/1.txt")),
    (".cargo/audit.toml", include_str!("audit.toml")),
    ("clippy.toml", include_str!("lints.toml")),
    (".gitignore", "/target\n/book-data\n*.key\n"),
];
