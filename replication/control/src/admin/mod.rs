//! Blocking clients for tools. [`Operator`] administers a cluster, and [`status()`] reads the
//! status of one node.

mod operator;
mod status;

pub use hovercraft_admin::operator::{Accepted, BackupError, Copied, OperatorError, TransferError};
pub use operator::Operator;
pub(crate) use operator::finish;
pub use status::{StatusError, role_status, status};
