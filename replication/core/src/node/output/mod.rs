mod admin_request;
mod changed_replies;
mod command_error;
mod counters;
pub(super) mod deadline;
pub(super) mod histogram;
mod outbox;
pub(super) mod status;
mod work;

pub use self::admin_request::AdminRequest;
pub use self::changed_replies::ChangedReplies;
pub use self::command_error::CommandError;
pub use self::counters::Counters;
pub(super) use self::outbox::{DisputeRole, Outbox};
pub use self::work::{Destination, Output, StopReason};
