//! Admin commands, their replies, and the wire format of both.
//!
//! A command is a request with the *admin* extension (docs/internals/protocol/sessions.md), sent to
//! a node's `requests` address and executed by [`crate::node`] or the driver. It bypasses the log,
//! although the changes it causes are logged.
//!
//! | Command | Body | Reply |
//! |---|---|---|
//! | status | empty, or the word `status` | [`StatusReport`](crate::node::StatusReport) |
//! | members | the word `members` | [`MembersReport`] |
//! | service | the word `service` | [`ServiceReport`] |
//! | snapshots | the word `snapshots` | [`SnapshotsReport`] |
//! | chunk | protobuf, as below | [`ChunkReport`], or a refusal ([`AdminReply`]) |
//! | entries | protobuf, as below | [`EntriesReport`], or a refusal ([`AdminReply`]) |
//! | all others | protobuf: version, [`Precondition`], [`AdminCommand`] | [`AdminReply`] |
//!
//! Any node answers the first six. Membership and settings changes must go to the leader; other
//! nodes refuse them with a leader hint. Per-node commands such as `snapshot` and `recover` act on
//! the receiver. A node that has no identity yet answers only `status` and `init`.
//!
//! Because datagrams can be lost, duplicated or delayed, commands are idempotent: each describes a
//! desired state. If that state has already been reached, the command is an accepted no-op.
//! Otherwise it takes effect only if its [`Precondition`] holds. *Accepted* means that the change
//! has started, in the reply's epoch or a later one; poll [`MembersReport`] for completion.

mod applicant;
mod command;
mod entries;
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
pub use members::MembersReport;
pub use precondition::Precondition;
pub use reply::{AdminReply, LeaderHint, Refusal, RefusalReason};
pub use service::ServiceReport;
pub use snapshots::{ChunkReport, SnapshotsReport};
