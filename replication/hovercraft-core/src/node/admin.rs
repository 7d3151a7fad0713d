//! Requests of operators about a node or its group (see [`crate::admin`]), and of clients that ask
//! for the members.

use r2p2::Instant;
use r2p2::wire::ClientKey;

use super::Node;
use super::membership_changes::CommandError;
use super::output::AdminRequest;
use crate::admin::{AdminCommand, AdminReply, LeaderHint, MembersReport, Refusal, RefusalReason, SnapshotsReport};
use crate::config::Mode;
use crate::id::MemberId;
use crate::membership::ChangeError;

impl Node {
    /// Answers a request about the node or its group. If only the driver can answer it, returns the
    /// command; the driver then calls [`Node::answer_admin`].
    pub fn serve_admin(&mut self, now: Instant, request: &AdminRequest) -> Option<AdminCommand> {
        let may_operate = request.key.is_none_or(|key| key.may(ClientKey::OPERATE)) || mutated!(AnyClientOperates);
        let reply = match AdminCommand::decode(&request.body) {
            _ if request.key.is_some_and(|key| self.is_revoked(key.number)) => {
                self.counters.requests_refused_revoked += 1;
                AdminReply::refused(RefusalReason::Forbidden, "this key is revoked; ask an operator for a new one")
                    .encode()
            }
            Ok(command) if command != AdminCommand::Members && !may_operate => {
                self.counters.admin_requests_forbidden += 1;
                let why = "this key has no right to operate the cluster; use the key file of the cluster, or one from \
                           `hovercraft key client --operate`";
                AdminReply::refused(RefusalReason::Forbidden, why).encode()
            }
            Ok(AdminCommand::Status) => return Some(AdminCommand::Status),
            Ok(AdminCommand::Members) => self.members_report().encode(),
            Ok(AdminCommand::Snapshots) => SnapshotsReport { snapshots: self.snapshots().collect() }.encode(),
            Ok(AdminCommand::Chunk { id, number }) => {
                self.read_for_operator(now, request, id, number);
                return None;
            }
            Ok(command) => {
                let reply = self.handle_admin(now, &command);
                tracing::info!(node = %self.config.me.node(), from = %request.from, ?command, ?reply, "admin");
                reply.encode()
            }
            Err(error) => {
                self.counters.admin_requests_invalid += 1;
                AdminReply::refused(RefusalReason::InvalidCommand, error.to_string()).encode()
            }
        };
        self.answer_admin(request, &reply);
        None
    }

    /// Sends the answer to an [`Output::Admin`](super::Output::Admin) request that
    /// [`Node::serve_admin`] has left to the driver.
    pub fn answer_admin(&mut self, request: &AdminRequest, report: &[u8]) {
        let epoch = self.committed_membership().epoch;
        self.outbox.respond_to_admin(request, epoch, report);
    }

    /// The members of the group, by the latest committed membership in this node's log.
    pub fn members_report(&self) -> MembersReport {
        let is_alone = self.config.mode == Mode::Unreplicated;
        let leader = if is_alone { Some(self.config.me) } else { self.consensus.leader() }.map(MemberId::node);
        let membership = self.roster.located(self.committed_membership());
        let lived = membership.members.keys().copied().filter(|id| self.has_heard(*id)).collect();
        MembersReport { cluster: self.cluster(), membership, leader, term: self.consensus.term(), lived }
    }

    /// Carries out an operator's command, or begins to. Commands are repeated, so one that demands
    /// the present state is accepted too.
    pub fn handle_admin(&mut self, now: Instant, command: &AdminCommand) -> AdminReply {
        let done = match *command {
            AdminCommand::Add { node, addresses, after, learner } => {
                let present = self.membership().of_node(node).filter(|(id, _)| id.incarnation() > after);
                if let Some((id, _)) = present.filter(|(_, member)| member.addresses != addresses) {
                    Err(ChangeError::AlreadyMember(id).into())
                } else {
                    self.admit(now, node, addresses, !learner, after)
                }
            }
            AdminCommand::Remove { node } => {
                let committed = self.committed_membership();
                let is_removed = committed.removed.contains_key(&node) && !committed.awaited.contains(&node);
                if is_removed { Ok(None) } else { self.remove(now, node).map(|()| None) }
            }
            AdminCommand::Transfer { to } => {
                let leader = self.consensus.leader().map(|leader| leader.node());
                if to.is_some() && to == leader { Ok(None) } else { self.request_transfer(now, to).map(|()| None) }
            }
            AdminCommand::Set { ref name, value } => self.change_setting(now, name, value).map(|()| None),
            AdminCommand::Revoke { key, undo } => self.revoke(now, key, undo).map(|()| None),
            AdminCommand::AcceptTime => {
                self.accept_time(now);
                Ok(None)
            }
            AdminCommand::Skip { index } => self.skip_entry(now, index).map(|()| None),
            AdminCommand::Recover { node } if node == self.config.me.node() => {
                let has_recovered = self.leading.is_some() && self.membership().members.len() == 1;
                if has_recovered { Ok(None) } else { self.recover(now).map(|()| None) }
            }
            AdminCommand::Recover { node } => Err(ChangeError::Unknown(node).into()),
            AdminCommand::Status | AdminCommand::Members | AdminCommand::Snapshots | AdminCommand::Chunk { .. } => {
                return AdminReply::refused(RefusalReason::InvalidCommand, "this request is a query, not a command");
            }
            AdminCommand::Snapshot if !self.has_snapshots() => {
                return AdminReply::refused(RefusalReason::Unsupported, "an unreplicated node takes no snapshots");
            }
            AdminCommand::Snapshot if self.diverged_at().is_some() => {
                return AdminReply::refused(RefusalReason::Busy, "the state of this replica has diverged; try again");
            }
            AdminCommand::Snapshot if self.execution.halted.is_some() => {
                let why = "the service has panicked on this node, which takes no snapshot since then; read its log";
                return AdminReply::refused(RefusalReason::Conflict, why);
            }
            AdminCommand::Snapshot => {
                // If there is nothing new to take, the last snapshot already has everything.
                self.take_snapshot();
                Ok(None)
            }
        };
        match done {
            Ok(member) => AdminReply::Accepted { epoch: self.membership().epoch, member },
            Err(error) => AdminReply::Refused(Refusal {
                reason: reason(&error),
                text: error.to_string(),
                leader: self.leader_hint(),
            }),
        }
    }

    fn leader_hint(&self) -> Option<LeaderHint> {
        let leader = self.consensus.leader()?;
        let member = self.membership().get(leader).or_else(|| self.committed_membership().get(leader))?;
        Some(LeaderHint { node: leader.node(), requests: member.addresses.requests })
    }
}

fn reason(error: &CommandError) -> RefusalReason {
    match error {
        CommandError::NotLeader { .. } => RefusalReason::NotLeader,
        CommandError::NotNow | CommandError::Change(ChangeError::UnderWay) => RefusalReason::Busy,
        CommandError::NotLost { .. } | CommandError::CannotSkip { .. } => RefusalReason::Conflict,
        CommandError::Setting(_) => RefusalReason::InvalidCommand,
        CommandError::Unreplicated => RefusalReason::Unsupported,
        CommandError::Change(ChangeError::Unknown(_)) => RefusalReason::UnknownNode,
        CommandError::Change(ChangeError::AlreadyMember(_) | ChangeError::AddressTaken(_)) => RefusalReason::Conflict,
        CommandError::Change(ChangeError::LastVoter(_)) => RefusalReason::LastVoter,
        CommandError::Change(ChangeError::NoQuorum(..)) => RefusalReason::NoQuorum,
        CommandError::Change(ChangeError::Full | ChangeError::NotCaughtUp(_)) => RefusalReason::Other,
    }
}
