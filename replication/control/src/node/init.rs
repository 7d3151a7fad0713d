//! Initializes a new cluster on behalf of an application.

use std::time::Duration;

use hovercraft_admin::operator::{self, OperatorError};
use hovercraft_config::ClusterConfig;

use crate::admin::Operator;

/// Initializes the cluster that `config` describes, as `hovercraft cluster init` does. See
/// `hovercraft::init` for details.
///
/// # Errors
/// If the cluster was not initialized within `timeout`, or if the outcome is unknown.
pub fn init(config: &ClusterConfig, timeout: Duration) -> Result<(), InitError> {
    let connected = Operator::connect(&config.client_options());
    let mut operator = connected
        .map_err(|error| InitError(OperatorError::Socket(std::io::Error::other(error)).into()))?;
    operator
        .init(config, &[], timeout)
        .map(drop)
        .map_err(InitError)
}

/// The reason why a cluster was not initialized, or why the outcome is unknown.
///
/// The message includes the text of any underlying error, so there is no
/// [`source`](std::error::Error::source).
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InitError(operator::InitError);

/// The category of an [`InitError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum InitErrorKind {
    /// A node has data, so the cluster exists already. Nothing was changed.
    AlreadyInitialized,
    /// Some nodes did not answer in time. Nothing was changed.
    Unreachable,
    /// The configuration contradicts the running nodes. Nothing was changed.
    Mismatch,
    /// The request could not be sent, or the nodes refused it.
    Failed,
    /// The cluster may have been initialized, but does not serve requests yet.
    Incomplete,
}

impl InitError {
    /// Returns the category of this error.
    pub fn kind(&self) -> InitErrorKind {
        match self.0 {
            operator::InitError::HasData(_) | operator::InitError::HearsData(_) => {
                InitErrorKind::AlreadyInitialized
            }
            operator::InitError::Silent(_) => InitErrorKind::Unreachable,
            operator::InitError::Mismatch(_) => InitErrorKind::Mismatch,
            operator::InitError::Operator(_) => InitErrorKind::Failed,
            operator::InitError::Incomplete(_) => InitErrorKind::Incomplete,
        }
    }
}
