/// A kind of access to a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Reading the contents.
    Read,
    /// Changing the contents, name or permissions.
    Write,
}
