//! Operator commands: `init`, membership changes, leader transfer, readiness, snapshots and
//! backups.
//!
//! See docs/internals/protocol/membership.md#membership.
//!
//! # Contract
//! An [`Operator`] runs one command at a time. Commands are `async` only so that the compiler
//! generates their state machines: they wait nowhere but in [`Transport::completions`], and need no
//! executor or waker.
//!
//! On a real network, `completions` blocks the thread, so a command finishes the first time it is
//! polled. The simulator can't block, so it polls the command again when a reply arrives or the
//! timeout expires.
//!
//! Datagrams may be lost, duplicated or delayed, and any node may fail during a command. Even so:
//!
//! - A command reaches only one cluster of the configured group: the one with a leader, or the one
//!   that the targeted node belongs to.
//! - [`init`](Operator::init) creates a cluster only if all responding nodes were empty at the same
//!   time.
//! - A successful [`add`](Operator::add) or [`remove`](Operator::remove) is committed.
//! - After [`wait_ready`](Operator::wait_ready), the awaited processes were caught up and able to
//!   vote at some point during the call.
//! - [`can_stop`](Operator::can_stop) agrees only if the other ready voters were a majority.
//! - A [`backup`](Operator::backup) of the leader contains every write acknowledged before the
//!   call.
//!
//! Every command returns soon after its timeout. If you drop a command before it finishes, the
//! client endpoint keeps retransmitting the command's requests until they time out.

mod backup;
mod commands;
mod entries;
mod error;
mod init;
mod overview;
mod pace;
mod queries;
mod readiness;
mod target;
mod transport;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::AdminReply;
use hovercraft_core::client::LastError;
use hovercraft_core::id::ClusterId;
use r2p2::client::{Completion, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};

pub use backup::{CHUNKS_IN_FLIGHT_MAX, Copied};
pub use commands::Accepted;
pub use entries::Batch;
pub use error::{BackupError, InitError, OperatorError, TransferError};
pub use init::ConfiguredNode;
pub use overview::{LeaderError, Overview, StopVerdict};
pub use transport::Transport;

use crate::BoxFuture;
use pace::PollPacer;
use target::Target;

const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Delay before resending a command that has had no visible effect. Longer than an election.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a node's view of the leader must hold before it is trusted, since a single report can
/// mislead during an election.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A client that sends admin commands to a group and queries the status of its nodes.
///
/// It discovers the members and the leader through any running node among the
/// [seeds](hovercraft_core::client::Endpoint::seeds).
///
/// It dereferences to `Operator<dyn Transport>`, so the commands are compiled once for all
/// transports.
#[derive(Debug)]
pub struct Operator<T: ?Sized> {
    /// The members' `requests` addresses from the last report. Queried along with the seeds,
    /// because a command may remove every seed node.
    member_addresses: Vec<Address>,
    target: Target,
    pace: PollPacer,
    transport: T,
}

impl<T: Transport> Operator<T> {
    /// Creates a client that sends commands through `transport`, without sending anything yet.
    pub fn new(mut transport: T) -> Self {
        let group =
            <dyn Transport>::with_endpoint(&mut transport, |endpoint, _| endpoint.group_id());
        Self {
            member_addresses: Vec::new(),
            target: Target::new(group),
            pace: PollPacer::default(),
            transport,
        }
    }

    /// Returns another cluster of the group that responded while this operator was choosing one,
    /// with the address of one of its nodes.
    pub const fn ignored_cluster(&self) -> Option<(ClusterId, Address)> {
        self.target.ignored_cluster()
    }

    pub(crate) fn transport_mut(&mut self) -> &mut T {
        &mut self.transport
    }
}

impl<T: Transport + 'static> Deref for Operator<T> {
    type Target = Operator<dyn Transport>;

    fn deref(&self) -> &Self::Target {
        self
    }
}

impl<T: Transport + 'static> DerefMut for Operator<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self
    }
}

impl Operator<dyn Transport + '_> {
    /// Makes the next command choose its cluster again, instead of reusing the first choice.
    pub fn forget_cluster(&mut self) {
        self.target.choose(ClusterId::UNKNOWN);
    }

    /// Also looks for the cluster at these `requests` addresses, until a node reports the members.
    pub fn add_member_addresses(&mut self, members: &[Address]) {
        for member in members {
            if !self.member_addresses.contains(member) {
                self.member_addresses.push(*member);
            }
        }
    }

    pub(crate) fn set_member_addresses(&mut self, members: Vec<Address>) {
        if !members.is_empty() {
            self.member_addresses = members;
        }
    }

    fn submit(&mut self, to: Address, request: Bytes) -> Result<Ticket, SubmitError> {
        self.transport
            .with_endpoint(|endpoint, now| endpoint.submit_admin(now, to, request))
    }

    fn cancel(&mut self, ticket: Ticket) {
        self.transport
            .with_endpoint(|endpoint, now| endpoint.cancel(now, ticket));
    }

    async fn wait_for_completions(
        &mut self,
        timeout: Duration,
    ) -> Result<Vec<Completion>, OperatorError> {
        self.transport
            .completions(timeout)
            .await
            .map_err(OperatorError::Socket)
    }

    /// Returns the time on the transport's clock.
    pub fn now(&self) -> Instant {
        self.transport.now()
    }

    /// Sends a request to one node.
    fn ask_one(
        &mut self,
        address: Address,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, OperatorError>> {
        Box::pin(async move {
            let reply = self
                .ask(&[address], request, timeout)
                .await?
                .pop()
                .and_then(|(_, reply)| reply);
            let reply = reply.ok_or(OperatorError::NoReply {
                asked: vec![address],
            })?;

            match AdminReply::decode_waiting(&reply) {
                Some(refusal) => Err(OperatorError::Waiting(refusal.text)),
                None => Ok(reply),
            }
        })
    }

    async fn ask(
        &mut self,
        nodes: &[Address],
        request: Bytes,
        timeout: Duration,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        self.ask_until(nodes, request, timeout, |_| None).await
    }

    /// Sends a request to all `nodes` concurrently. Once `grace_after` returns a duration for the
    /// replies so far, the remaining nodes get only that much more time.
    async fn ask_until(
        &mut self,
        nodes: &[Address],
        request: Bytes,
        timeout: Duration,
        grace_after: impl Fn(&Replies) -> Option<Duration>,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        let mut deadline = self.now() + timeout;
        let mut replies: Vec<(Address, Option<Bytes>)> =
            nodes.iter().map(|node| (*node, None)).collect();
        let mut in_flight = Vec::new();
        let mut submitted = 0;
        while submitted < nodes.len() || !in_flight.is_empty() {
            while submitted < nodes.len() {
                match self.submit(nodes[submitted], request.clone()) {
                    Ok(ticket) => in_flight.push((ticket, submitted)),
                    Err(SubmitError::Full { .. }) if !in_flight.is_empty() => break,
                    Err(error) => return Err(error.into()),
                }
                submitted += 1;
            }

            let remaining = deadline.since(self.now());
            if remaining.is_zero() {
                for (ticket, _) in in_flight.drain(..) {
                    self.cancel(ticket);
                }
                self.wait_for_completions(Duration::ZERO).await?;
                break;
            }

            for completion in self.wait_for_completions(remaining).await? {
                let Some(position) = in_flight
                    .iter()
                    .position(|(ticket, _)| *ticket == completion.ticket)
                else {
                    continue;
                };
                let (_, node_index) = in_flight.swap_remove(position);
                if let Outcome::Ok(reply) = completion.outcome {
                    replies[node_index].1 = Some(reply);
                }
            }
            if let Some(grace) = grace_after(&replies) {
                deadline = deadline.min(self.now() + grace);
            }
        }

        let largest_reply_len = replies
            .iter()
            .filter_map(|(_, reply)| reply.as_ref().map(Bytes::len))
            .max();
        self.pace
            .record_reply(self.now(), largest_reply_len.unwrap_or(0));
        self.check_key_accepted(&mut replies)?;
        Ok(replies)
    }

    /// Strips key refusals from `replies`, and fails if no node accepted the key.
    ///
    /// A single refusal isn't enough, because a lagging node may not know that a revocation was
    /// undone.
    fn check_key_accepted(&mut self, replies: &mut Replies) -> Result<(), OperatorError> {
        let mut forbidden = None;
        for (_, reply) in replies.iter_mut() {
            if let Some(refusal) = reply.as_deref().and_then(AdminReply::decode_forbidden) {
                forbidden = Some(refusal);
                *reply = None;
            }
        }
        let last_error = self
            .transport
            .with_endpoint(|endpoint, now| endpoint.last_error(now));

        if replies.iter().any(|(_, reply)| reply.is_some()) {
            return Ok(());
        }
        if let Some(refusal) = forbidden {
            return Err(OperatorError::Forbidden(refusal.text));
        }
        if let LastError::Key(refusal) = last_error {
            return Err(OperatorError::Forbidden(refusal.to_string()));
        }
        Ok(())
    }

    /// Waits briefly before the next poll, and longer after large replies. Fails if the socket
    /// does.
    pub async fn pause(&mut self) -> Result<(), OperatorError> {
        self.sleep(self.pace.next_pause(self.now())).await
    }

    /// Waits for `duration` without sending new requests. Fails if the socket does.
    pub async fn sleep(&mut self, duration: Duration) -> Result<(), OperatorError> {
        let deadline = self.now() + duration;
        while self.now() < deadline {
            self.wait_for_completions(deadline.since(self.now()))
                .await?;
        }
        Ok(())
    }
}

type Replies = [(Address, Option<Bytes>)];

#[cfg(test)]
mod tests;
