//! Commands of operators and the replies of nodes: members, status, membership changes, leader
//! transfer and snapshots. This module contains the data and its encoding. [`crate::node`] and the
//! driver carry the commands out.
//!
//! A command is the body of a request with the extension *admin*
//! (docs/internals/protocol/sessions.md), sent to a node's `requests` address. It does not go
//! through the log, but the changes that it causes do.
//!
//! | command | body | reply |
//! |---|---|---|
//! | status | empty, or the word `status` | [`StatusReport`](crate::node::StatusReport) |
//! | members | the word `members` | [`MembersReport`] |
//! | service | the word `service` | [`ServiceReport`] |
//! | snapshots | the word `snapshots` | [`SnapshotsReport`] |
//! | chunk | protobuf, as below | [`ChunkReport`], or an [`AdminReply`] that refuses |
//! | entries | protobuf, as below | [`EntriesReport`], or an [`AdminReply`] that refuses |
//! | all others | protobuf: version, [`Precondition`], [`AdminCommand`] | [`AdminReply`] |
//!
//! Any node answers the first six commands. A change of the membership or of the settings is for
//! the leader, and the refusal of another node names the leader. A command about one node, such as
//! `snapshot` or `recover`, acts on the node that receives it. A node that waits for its identity
//! answers only `status` and `init`.
//!
//! Datagrams can be lost, duplicated or late, so a command describes the desired state and not an
//! action. If that state exists already, the command is accepted and does nothing. Otherwise it
//! only takes effect if its [`Precondition`] holds. *Accepted* means that a change has begun, in a
//! membership with the epoch of the reply or a later one. [`MembersReport`] shows when it is
//! complete.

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
    Release, Setting, VERSION, cluster_of, node_id,
};
pub use entries::{ConfirmedHash, Entries, EntriesReport, LogStatus};
pub use members::MembersReport;
pub use precondition::Precondition;
pub use reply::{AdminReply, LeaderHint, Refusal, RefusalReason};
pub use service::ServiceReport;
pub use snapshots::{ChunkReport, SnapshotsReport};
