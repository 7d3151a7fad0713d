//! What a test can do to a disk.

/// The part of the unsynced changes that a power loss destroys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// All unsynced changes are lost, except those that the operating system has already written
    /// back.
    Everything,
    /// A random part of the unsynced changes is lost.
    Random,
}

/// A condition of a disk that lasts until it is repaired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// No file can be created or grow by a page.
    Full,
    /// No write succeeds for lack of space, as on a file system that never overwrites in place.
    FullForAllWrites,
    /// Every change and every sync fails.
    Broken,
}

/// A one-time fault that affects a single change of the files. Syncs count as changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trap {
    /// The process dies. This call and all its later ones fail.
    Crash,
    /// The change fails for lack of space.
    NoSpace,
    /// The next sync of a file fails.
    FailedSync,
}
