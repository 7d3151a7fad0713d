//! Injectable faults.

/// Which unsynced changes a power loss destroys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// All that the OS hasn't already written back.
    Everything,
    /// A random subset.
    Random,
}

/// A fault that lasts until cleared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// No file can be created or grow by a page.
    Full,
    /// Even overwrites run out of space, as on a copy-on-write file system.
    FullForAllWrites,
    /// Every change and every sync fails.
    Broken,
    /// Like `Broken`, but a failed sync keeps its pages dirty, so a later one can write them.
    Unavailable,
}

/// A one-shot fault that hits a single change or sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trap {
    /// The process dies, so this call and all later ones fail.
    Crash,
    /// The change fails for lack of space.
    NoSpace,
    /// The next file sync fails.
    FailedSync,
}
