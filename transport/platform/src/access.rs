//! The kinds of file access, which the portable code and the code for macOS share.

/// A way to use a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Reading the contents.
    Read,
    /// Changing the contents, the name or the permissions.
    Write,
}
