//! Local reads, which the process that hosts a node makes without the network
//! (docs/internals/protocol/services.md#local-reads).

use bytes::Bytes;

use super::ApplierCounters;
use crate::id::LogIndex;
use crate::panics::catch;
use crate::position::Position;
use crate::service::{InvalidMetric, Machine, Metrics, Reply};

/// Identifies a local read among those of one node. The driver chooses it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LocalReadId(pub u64);

/// The query that a local read passes to the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LocalQuery {
    /// The reply to this encoded request.
    Request(Bytes),
    /// The service's metrics.
    Metrics,
}

/// The successful result of a [`LocalQuery`].
#[derive(Clone, PartialEq, Debug)]
pub enum LocalAnswer {
    /// The encoded reply to a request.
    Reply(Bytes),
    /// The service's metrics, which are valid.
    Metrics(Box<Metrics>),
}

/// The result of a local read that the applier was given.
#[derive(Clone, PartialEq, Debug)]
pub struct LocalReply {
    /// The read that has ended.
    pub id: LocalReadId,
    /// Its result.
    pub result: Result<LocalAnswer, LocalReadError>,
}

/// The reason why a local read has no answer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LocalReadError {
    /// The replica's state must not be read at present.
    #[error("the local replica cannot be read, because {0}; retry later, or read through a client")]
    Unavailable(Unavailable),
    /// The read waits for this position of another cluster.
    #[error(
        "the position {0} belongs to another cluster, such as one that a restore has replaced; \
         discard it"
    )]
    ForeignPosition(Position),
    /// The replica has not reached this position before the read's deadline.
    #[error("the local replica has not reached the position {0} in time")]
    PositionNotReached(Position),
    /// The service has not executed the read before its deadline.
    #[error("the service has not executed the local read in time")]
    Timeout,
    /// Too many local reads are pending.
    #[error("too many local reads are pending; retry later")]
    QueueFull,
    /// The request exceeds `limits.request_max`.
    #[error(
        "the request exceeds the limit of {limit} bytes; split it, or raise `limits.request_max`"
    )]
    TooLarge {
        /// The limit in bytes.
        limit: usize,
    },
    /// `classify` has not returned `Class::Read`.
    #[error("the service does not classify the request as a read; send it through a client")]
    NotARead,
    /// The active version of the service would misread the requests of this build.
    #[error(
        "this build is incompatible with the requests of the active version {0}; retry after the \
         upgrade"
    )]
    Incompatible(u32),
    /// The service has refused the request with this reason.
    #[error("{0}")]
    Refused(String),
    /// The service has replied with this error. The text tells panics and oversized replies apart,
    /// as it does in a response to a client.
    #[error("{0}")]
    Failed(String),
    /// `Service::metrics` has panicked with this message.
    #[error("the service panicked in `metrics`: {0}")]
    MetricsPanicked(String),
    /// The service has produced metrics that cannot be exported.
    #[error(transparent)]
    InvalidMetric(InvalidMetric),
}

/// The reason why a replica's state must not be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unavailable {
    /// The node has no replica. Only the driver reports this.
    #[error("the node has stopped, is restarting, or is not a cluster member yet")]
    NotRunning,
    /// The state may be older than one that was read earlier, or is not verified yet.
    #[error("it has not caught up with the log since it was started or reset")]
    CatchingUp,
    /// The node is replacing its state with a snapshot.
    #[error("it is loading a snapshot")]
    Restoring,
    /// The node's storage is damaged or has been rolled back.
    #[error("its stored data is damaged or outdated")]
    Repairing,
    /// The state differs from that of the majority.
    #[error("its state differs from that of the other replicas")]
    Diverged,
    /// The service has panicked on the entry with this index.
    #[error("the service has panicked on entry {0}")]
    Halted(LogIndex),
}

impl LocalReply {
    /// Converts the `reply` that the service has written for the read `id`.
    pub(super) fn of_request(id: LocalReadId, reply: &Reply) -> Self {
        Self {
            id,
            result: result_of(reply).map(LocalAnswer::Reply),
        }
    }

    /// Collects the metrics of `service` for the read `id`.
    pub(super) fn of_metrics(
        id: LocalReadId,
        service: &dyn Machine,
        counters: &mut ApplierCounters,
    ) -> Self {
        let mut metrics = Box::new(Metrics::new());
        let collected = catch(|| service.metrics(&mut metrics));
        let result = match (collected, metrics.error()) {
            (Err(message), _) => Err(LocalReadError::MetricsPanicked(message)),
            (Ok(()), Some(error)) => Err(LocalReadError::InvalidMetric(error.clone())),
            (Ok(()), None) => Ok(LocalAnswer::Metrics(metrics)),
        };

        if let Err(error) = &result {
            counters.service_metrics_failed += 1;
            tracing::warn!(%error, "the service's metrics are not exported");
        }
        Self { id, result }
    }
}

/// Returns the bytes of the service's `reply` to a read, or its error.
#[inline]
pub(super) fn result_of(reply: &Reply) -> Result<Bytes, LocalReadError> {
    let text = || String::from_utf8_lossy(reply.as_bytes()).into_owned();
    if reply.refused() {
        Err(LocalReadError::Refused(text()))
    } else if reply.failed() {
        Err(LocalReadError::Failed(text()))
    } else {
        Ok(Bytes::copy_from_slice(reply.as_bytes()))
    }
}
