//! The error of creating a client: [`ConnectError`].

use std::io;

use hovercraft_config::keys::KeyError;
use hovercraft_multicast::fan_out::SenderError;
use r2p2_udp::SetupError;

/// The reason why a client cannot be created.
///
/// Creating a client sends nothing, so an unreachable cluster is not one of these reasons. The
/// `Display` text says what has failed. If a system call has failed, `source` leads to its error.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ConnectError(Cause);

/// The category of a [`ConnectError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConnectErrorKind {
    /// The encoding does not support a request, reply or event type of the service.
    UnsupportedType,
    /// The key file is missing, unreadable or invalid, or its key has expired.
    Key,
    /// The client's socket cannot be opened or configured.
    Socket,
    /// The async runtime cannot wait for the client's socket.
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
    #[error("the tokio runtime cannot wait for the client's socket: {0}")]
    Runtime(#[source] io::Error),
}

impl ConnectError {
    /// Returns the category of this error.
    pub fn kind(&self) -> ConnectErrorKind {
        match self.0 {
            Cause::UnsupportedType(_) => ConnectErrorKind::UnsupportedType,
            Cause::Key(_) => ConnectErrorKind::Key,
            Cause::Sender(_) | Cause::Setup(_) => ConnectErrorKind::Socket,
            Cause::Runtime(_) => ConnectErrorKind::Runtime,
        }
    }

    /// Creates the error for a type that the encoding does not support. `reason` names the type.
    #[doc(hidden)]
    pub fn unsupported_type(reason: String) -> Self {
        Self(Cause::UnsupportedType(reason))
    }

    /// Creates the error for a socket that the async runtime does not accept.
    #[doc(hidden)]
    pub fn runtime(source: io::Error) -> Self {
        Self(Cause::Runtime(source))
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
