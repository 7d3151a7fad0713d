use std::io;

/// Why an emulated disk could not be created or controlled.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// This machine can't emulate a disk.
    #[error("an emulated disk needs {0}")]
    Missing(String),
    /// A tool such as `mount` reported an error.
    #[error("emulated disk: `{command}` failed: {message}")]
    Tool {
        /// The command line.
        command: String,
        /// The tool's stderr.
        message: String,
    },
    /// A system call failed.
    #[error("emulated disk: cannot {action}: {error}")]
    Io {
        /// The operation that failed.
        action: String,
        /// The system's error.
        error: io::Error,
    },
}

impl DiskError {
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        |error| Self::Io {
            action: action.into(),
            error,
        }
    }
}
