use std::error::Error;
use std::sync::Arc;
use std::{fmt, io, iter};

use hovercraft_core::applier::RestoreError;
use hovercraft_core::id::NodeId;
use hovercraft_core::node::StopReason;
use hovercraft_core::storage::{StorageError, is_out_of_descriptors};
use hovercraft_runtime::metrics::MetricsError;
use hovercraft_runtime::node::{RunError, StartError};
use r2p2_udp::SetupError;

/// Why a node failed to start, or stopped.
///
/// The message says what happened and what to do. An underlying [`io::Error`] is available as the
/// [`source`](Error::source), and is included in the message by the alternate format, `{:#}`.
#[derive(Clone)]
pub struct NodeError {
    node: NodeId,
    /// `None` if the node was asked to stop.
    cause: Option<Arc<RunError>>,
}

/// The category of a [`NodeError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// The configuration is invalid or doesn't list the node.
    Config,
    /// This build is incompatible with the stored data or the cluster, or replaying the log
    /// produced different replies. Restarting won't help.
    Incompatible,
    /// The key file is unusable.
    Key,
    /// A socket failed or couldn't be opened.
    Network,
    /// The disk is full.
    DiskFull,
    /// Stored data is damaged.
    Damaged,
    /// Any other storage failure, such as a failing disk.
    Storage,
    /// The process has run out of file descriptors or threads.
    Resources,
    /// The service called `stop_node`, or failed in a way that requires a restart.
    Service,
    /// An operator removed the node from the cluster.
    Removed,
    /// The cluster won't accept the node with its current data.
    Membership,
    /// One of the node's threads, or the service factory, panicked.
    Panicked,
    /// The node was asked to stop while the caller was waiting for it.
    Stopped,
}

impl NodeError {
    pub(super) fn new(node: NodeId, cause: impl Into<RunError>) -> Self {
        Self {
            node,
            cause: Some(Arc::new(cause.into())),
        }
    }

    pub(super) fn stopped(node: NodeId) -> Self {
        Self { node, cause: None }
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> NodeErrorKind {
        let Some(cause) = self.cause.as_deref() else {
            return NodeErrorKind::Stopped;
        };
        match cause {
            _ if cause.is_incompatible() => NodeErrorKind::Incompatible,
            _ if cause.is_damage() => NodeErrorKind::Damaged,
            _ if self.os_error().is_some_and(is_out_of_descriptors) => NodeErrorKind::Resources,
            RunError::Start(error) => kind_of_start(error),
            RunError::Restore(error) => kind_of_restore(error),
            RunError::Apply(_) | RunError::Hung(_) => NodeErrorKind::Service,
            RunError::Stopped(StopReason::Storage(error)) => kind_of_storage(error),
            RunError::Stopped(StopReason::CannotSkip { .. } | StopReason::HasExecuted { .. }) => {
                NodeErrorKind::Service
            }
            RunError::Stopped(StopReason::Removed { .. }) => NodeErrorKind::Removed,
            RunError::Stopped(_) => NodeErrorKind::Membership,
            RunError::Sockets(_) => NodeErrorKind::Network,
            RunError::Panicked { .. } => NodeErrorKind::Panicked,
        }
    }

    pub(super) fn is_hung_call(&self) -> bool {
        matches!(self.cause.as_deref(), Some(RunError::Hung(_)))
    }

    fn os_error(&self) -> Option<&io::Error> {
        match self.cause.as_deref()? {
            RunError::Start(
                StartError::Storage(error) | StartError::Restore(RestoreError::Tables(error)),
            )
            | RunError::Restore(RestoreError::Tables(error))
            | RunError::Stopped(StopReason::Storage(error)) => error.os_error(),
            other => iter::successors(other.source(), |error| (*error).source())
                .find_map(|error| error.downcast_ref()),
        }
    }

    /// The full message, including the OS error.
    fn message(&self) -> String {
        let node = self.node.0;
        let Some(cause) = self.cause.as_deref() else {
            return format!("node {node} was asked to stop");
        };

        let reason = match self.os_error() {
            // Whichever step ran out of descriptors, its own advice would be misleading.
            Some(error) if is_out_of_descriptors(error) => format!(
                "the process is out of file descriptors: {error}. No acknowledged request is \
                 lost; limit its connections, or raise the hard limit (`ulimit -Hn`, or \
                 LimitNOFILE= for systemd)"
            ),
            _ if self.is_hung_call() => format!("{cause}. Only a new process can end its thread"),
            _ => cause.to_string(),
        };

        match cause {
            RunError::Start(StartError::Config(_)) => reason,
            RunError::Start(_) => format!("cannot start node {node}: {reason}"),
            _ => format!("node {node} stopped: {reason}"),
        }
    }
}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = self.message();
        match self.os_error() {
            // Error reporters print the source separately.
            Some(source) if !f.alternate() => {
                f.write_str(&message.replacen(&format!(": {source}"), "", 1))
            }
            _ => f.write_str(&message),
        }
    }
}

impl fmt::Debug for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `main` and `unwrap` print this, so include the advice.
        f.debug_struct("NodeError")
            .field("kind", &self.kind())
            .field("message", &self.message())
            .finish()
    }
}

impl Error for NodeError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(self.os_error()?)
    }
}

impl fmt::Display for NodeErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Config => "invalid configuration",
            Self::Incompatible => "incompatible build",
            Self::Key => "unusable key file",
            Self::Network => "socket error",
            Self::DiskFull => "disk full",
            Self::Damaged => "damaged data",
            Self::Storage => "storage error",
            Self::Resources => "out of file descriptors or threads",
            Self::Service => "service failure",
            Self::Removed => "removed from the cluster",
            Self::Membership => "not accepted by the cluster",
            Self::Panicked => "panic",
            Self::Stopped => "asked to stop",
        })
    }
}

fn kind_of_start(error: &StartError) -> NodeErrorKind {
    match error {
        StartError::Config(_)
        | StartError::NoKernelBootId
        | StartError::Setup(SetupError::Unknown(_)) => NodeErrorKind::Config,
        StartError::Types(_) | StartError::Incompatible(_) | StartError::Data(_) => {
            NodeErrorKind::Incompatible
        }
        StartError::Key(_) | StartError::Metrics(MetricsError::Key(_)) => NodeErrorKind::Key,
        StartError::Thread(_) | StartError::Metrics(MetricsError::Thread(_)) => {
            NodeErrorKind::Resources
        }
        StartError::Bind(_)
        | StartError::Join { .. }
        | StartError::Sender { .. }
        | StartError::Setup(_)
        | StartError::Connect(_)
        | StartError::Metrics(MetricsError::Listen { .. }) => NodeErrorKind::Network,
        StartError::Service(_) => NodeErrorKind::Service,
        StartError::Restore(error) => kind_of_restore(error),
        StartError::DamagedAlone(_) => NodeErrorKind::Damaged,
        StartError::Storage(error) => kind_of_storage(error),
        StartError::DataAppeared(_) | StartError::DiskTooSmall(_) | StartError::NoEngines(_) => {
            NodeErrorKind::Storage
        }
    }
}

fn kind_of_restore(error: &RestoreError) -> NodeErrorKind {
    match error {
        RestoreError::Tables(error) => kind_of_storage(error),
        _ if error.is_damage() => NodeErrorKind::Damaged,
        _ => NodeErrorKind::Service,
    }
}

fn kind_of_storage(error: &StorageError) -> NodeErrorKind {
    match error {
        StorageError::Full(_) => NodeErrorKind::DiskFull,
        StorageError::OpenFiles(_) => NodeErrorKind::Resources,
        StorageError::Damaged(_) => NodeErrorKind::Damaged,
        StorageError::State(_) => NodeErrorKind::Service,
        _ => NodeErrorKind::Storage,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use hovercraft_core::storage::io_error_at;

    use super::*;

    #[test]
    fn the_error_of_the_system_is_the_source_and_is_printed_once() {
        let os_error = || io::Error::from_raw_os_error(libc::ENOSPC);
        let error = NodeError::new(
            NodeId(2),
            StopReason::Storage(io_error_at(Path::new("wal"), os_error())),
        );
        assert_eq!(error.kind(), NodeErrorKind::DiskFull);

        let source: &io::Error = error.source().unwrap().downcast_ref().unwrap();
        assert_eq!(source.raw_os_error(), Some(libc::ENOSPC));
        assert!(
            error
                .to_string()
                .starts_with("node 2 stopped: the disk is full: wal. No "),
            "{error}"
        );
        assert!(
            format!("{error:#}").contains(&format!("wal: {}. No ", os_error())),
            "{error:#}"
        );
    }

    #[test]
    fn running_out_of_descriptors_gets_the_same_advice_wherever_it_happens() {
        let os_error = || io::Error::from_raw_os_error(libc::EMFILE);
        for cause in [
            StartError::Thread(os_error()),
            io_error_at(Path::new("wal"), os_error()).into(),
        ] {
            let error = NodeError::new(NodeId(1), cause);
            assert_eq!(error.kind(), NodeErrorKind::Resources);
            assert!(error.to_string().contains("LimitNOFILE"), "{error}");
        }
    }
}
