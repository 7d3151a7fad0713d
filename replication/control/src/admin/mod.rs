//! Blocking clients for administration ([`Operator`]) and status queries ([`status()`]).

mod operator;
mod status;

pub use hovercraft_admin::operator::{Accepted, BackupError, Copied, OperatorError, TransferError};
pub use operator::Operator;
pub(crate) use operator::block_on;
pub use status::{StatusError, role_status, status};
