//! Admin commands, their replies, and the wire format of both.
//!
//! A command is a request with the *admin* extension (docs/internals/protocol/sessions.md), sent to
//! a node's `requests` address. It bypasses the log, although the changes it causes are logged.
//!
//! Any node answers a [`Query`], `chunk`, `entries` or `key use` with a report. Other commands get
//! an [`AdminReply`]. Membership and settings changes must go to the leader, whereas commands such
//! as `snapshot` and `recover` act on the receiver. A node that has no identity yet answers only
//! `status` and `init`.
//!
//! Datagrams can be duplicated or delayed, so each command describes a desired state. If the
//! cluster is already in that state, the node accepts the command and does nothing. Otherwise, the
//! command's [`Precondition`] must hold. *Accepted* only means that the change has started, in the
//! membership epoch that the reply names or a later one. Poll [`MembersReport`] to see it complete.

mod applicant;
mod command;
mod entries;
mod key_use;
mod members;
mod precondition;
mod reply;
mod service;
mod snapshots;

pub use applicant::{Applicant, Application};
pub use command::{
    AdminCommand, AdminMessage, COMMAND_LEN_MAX, Chunk, Founders, InvalidCommand, Operation, Query,
    Release, Setting, VERSION, parse_node_id, provisional_cluster_id,
};
pub use entries::{ConfirmedHash, Entries, EntriesReport, LogStatus};
pub use key_use::KeyReport;
pub use members::MembersReport;
pub use precondition::Precondition;
pub use reply::{AdminReply, LeaderHint, Refusal, RefusalReason};
pub use service::ServiceReport;
pub use snapshots::{ChunkReport, SnapshotsReport};
