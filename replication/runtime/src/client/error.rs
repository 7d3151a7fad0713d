//! Errors from creating a client.

use std::io;

use hovercraft_config::keys::KeyError;
use hovercraft_multicast::fan_out::SenderError;
use r2p2_udp::SetupError;

/// A client couldn't be created.
///
/// Creating a client sends nothing, so this never means that the cluster is unreachable. If a
/// system call failed, its error is available through `source`.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ConnectError(Cause);

/// The category of a [`ConnectError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConnectErrorKind {
    /// The encoding doesn't support one of the service's request, reply or event types.
    UnsupportedType,
    /// The key file is missing, unreadable or invalid, or its key has expired.
    Key,
    /// The socket couldn't be opened or configured.
    Socket,
    /// The socket couldn't be registered with the async runtime, or a thread couldn't be started.
    Runtime,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("{0}")]
    UnsupportedType(String),
    #[error(transparent)]
    Key(KeyError),
    #[error(transparent)]
    Sender(SenderError),
    #[error(transparent)]
    Setup(SetupError),
    #[error("cannot register the client's socket with the tokio runtime: {0}")]
    Runtime(#[source] io::Error),
    #[error("cannot start the thread that watches async clients: {0}")]
    Watchdog(#[source] io::Error),
}

impl ConnectError {
    /// Returns the category of this error.
    pub fn kind(&self) -> ConnectErrorKind {
        match self.0 {
            Cause::UnsupportedType(_) => ConnectErrorKind::UnsupportedType,
            Cause::Key(_) => ConnectErrorKind::Key,
            Cause::Sender(_) | Cause::Setup(_) => ConnectErrorKind::Socket,
            Cause::Runtime(_) | Cause::Watchdog(_) => ConnectErrorKind::Runtime,
        }
    }

    #[doc(hidden)]
    pub fn unsupported_type(reason: String) -> Self {
        Self(Cause::UnsupportedType(reason))
    }

    #[doc(hidden)]
    pub fn runtime(source: io::Error) -> Self {
        Self(Cause::Runtime(source))
    }

    #[doc(hidden)]
    pub fn watchdog(source: io::Error) -> Self {
        Self(Cause::Watchdog(source))
    }
}

#[doc(hidden)]
impl From<KeyError> for ConnectError {
    fn from(error: KeyError) -> Self {
        Self(Cause::Key(error))
    }
}

#[doc(hidden)]
impl From<SenderError> for ConnectError {
    fn from(error: SenderError) -> Self {
        Self(Cause::Sender(error))
    }
}

#[doc(hidden)]
impl From<SetupError> for ConnectError {
    fn from(error: SetupError) -> Self {
        Self(Cause::Setup(error))
    }
}
