use std::time::Duration;

use hovercraft_admin::operator::{self, OperatorError};
use hovercraft_config::ClusterConfig;

use crate::admin::Operator;

/// Initializes the cluster described by `config`. See `hovercraft::init` for details.
pub fn init(config: &ClusterConfig, timeout: Duration) -> Result<(), InitError> {
    let mut operator = Operator::connect(&config.client_options())
        .map_err(|error| InitError(OperatorError::Socket(std::io::Error::other(error)).into()))?;
    operator.init(config, &[], timeout).map_err(InitError)?;
    Ok(())
}

/// Cluster initialization failed, or its outcome is unknown.
///
/// The message includes any underlying error, so there is no [`source`](std::error::Error::source).
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InitError(operator::InitError);

/// The category of an [`InitError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum InitErrorKind {
    /// A node has data, so the cluster already exists. Nothing was changed.
    AlreadyInitialized,
    /// Some nodes didn't answer in time. Nothing was changed.
    Unreachable,
    /// The configuration doesn't match the running nodes, or they have no `data_dir` and it doesn't
    /// set `durability = "memory"`. Nothing was changed.
    Mismatch,
    /// The request couldn't be sent, or the nodes rejected it.
    Failed,
    /// The cluster may have been initialized, but isn't serving requests yet.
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
            operator::InitError::Mismatch(_) | operator::InitError::Flawed(..) => {
                InitErrorKind::Mismatch
            }
            operator::InitError::Operator(_) => InitErrorKind::Failed,
            operator::InitError::Incomplete(_) => InitErrorKind::Incomplete,
        }
    }
}
