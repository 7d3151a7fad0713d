use bytes::Bytes;

use super::ApplierCounters;
use crate::id::LogIndex;
use crate::panics::catch;
use crate::position::Position;
use crate::service::{InvalidMetric, Machine, Metrics, Reply};

/// Identifies a local read on one node. Chosen by the driver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LocalReadId(pub u64);

/// What a local read asks the service for.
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
    /// The service's validated metrics.
    Metrics(Box<Metrics>),
}

/// A finished local read.
#[derive(Clone, PartialEq, Debug)]
pub struct LocalReply {
    /// The read's id.
    pub id: LocalReadId,
    /// Its result.
    pub result: Result<LocalAnswer, LocalReadError>,
}

/// Why a local read failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LocalReadError {
    /// The replica can't be read right now.
    #[error("the local replica cannot be read, because {0}; retry later, or read through a client")]
    Unavailable(Unavailable),
    /// The requested position belongs to another cluster.
    #[error(
        "the position {0} belongs to another cluster, such as one that a restore has replaced; \
         discard it"
    )]
    ForeignPosition(Position),
    /// The replica didn't reach the requested position before the deadline.
    #[error("the local replica did not reach position {0} in time")]
    PositionNotReached(Position),
    /// The read wasn't executed before its deadline.
    #[error("the service did not execute the local read in time")]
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
    /// `classify` didn't return `Class::Read`.
    #[error("the service does not classify the request as a read; send it through a client")]
    NotARead,
    /// The active service version would misinterpret this build's requests.
    #[error(
        "this build is incompatible with the requests of the active version {0}; retry after the \
         upgrade"
    )]
    Incompatible(u32),
    /// The service refused the request.
    #[error("{0}")]
    Refused(String),
    /// The service replied with an error, panicked, or produced an oversized reply. The text is the
    /// same as a client would get.
    #[error("{0}")]
    Failed(String),
    /// `Service::metrics` panicked.
    #[error("the service panicked in `metrics`: {0}")]
    MetricsPanicked(String),
    /// The service produced a metric that can't be exported.
    #[error(transparent)]
    InvalidMetric(InvalidMetric),
}

/// Why a replica can't be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unavailable {
    /// The node has no replica. Only the driver reports this.
    #[error("the node has stopped, is restarting, or is not a cluster member yet")]
    NotRunning,
    /// The state may be older than one read earlier, or hasn't been verified yet.
    #[error("it has not caught up with the log since it was started or reset")]
    CatchingUp,
    /// A snapshot is being loaded.
    #[error("it is loading a snapshot")]
    Restoring,
    /// The node's storage is damaged or has been rolled back.
    #[error("its stored data is damaged or outdated")]
    Repairing,
    /// The state differs from the majority's.
    #[error("its state differs from that of the other replicas")]
    Diverged,
    /// The service panicked on this entry.
    #[error("the service panicked on entry {0}")]
    Halted(LogIndex),
}

impl LocalReply {
    pub(super) fn from_reply(id: LocalReadId, reply: &Reply) -> Self {
        Self {
            id,
            result: reply_to_result(reply).map(LocalAnswer::Reply),
        }
    }

    /// Collects the service's metrics, turning a panic or an invalid metric into an error.
    pub(super) fn collect_metrics(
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

#[inline]
pub(super) fn reply_to_result(reply: &Reply) -> Result<Bytes, LocalReadError> {
    let text = || String::from_utf8_lossy(reply.as_bytes()).into_owned();
    if reply.refused() {
        Err(LocalReadError::Refused(text()))
    } else if reply.failed() {
        Err(LocalReadError::Failed(text()))
    } else {
        Ok(Bytes::copy_from_slice(reply.as_bytes()))
    }
}
