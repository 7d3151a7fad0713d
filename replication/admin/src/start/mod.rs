//! Node startup: deciding which identity to run under.
//!
//! **A process without data only asks to be added, and waits indefinitely.** It generates a random
//! *boot id*, and takes on an identity only once it sees a membership that lists that id. Only the
//! leader of a running cluster or `cluster init` can create such a membership. The process never
//! creates one itself after a timeout. See docs/internals/protocol/restart.md.
//!
//! The driver reads the data directory ([`DataDirState`]) and calls [`resume`]. If that returns
//! `None`, it calls [`Start::run`] with a [`Host`] for all I/O.
//!
//! Like an [operator](crate::operator) command, startup is `async` but needs no executor. It writes
//! nothing while it waits, and the process can safely crash before or after any write.
//!
//! In the table below, a store is *stale* if it has been rolled back to an earlier state, and
//! *superseded* if the node has since rejoined with another data directory.
//!
//! | Found at startup | Identity |
//! |---|---|
//! | Stored data | The stored one |
//! | No data (always in memory mode) | Assigned by a leader or `cluster init` |
//! | Data that can't be loaded | Assigned by a leader |
//! | A stale store | Assigned by a leader; without one, the stored identity, not voting |
//! | A superseded store | Assigned by a leader; if no member answers, the stored one, not voting |
//! | Anything, in `unreplicated` mode | The first incarnation, as there is no group to vote in |

mod config;
mod host;
mod listener;
mod refusal;

use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, Applicant, MembersReport};
use hovercraft_core::config::StaleStore;
use hovercraft_core::id::Incarnation;
use hovercraft_core::membership::{MemberRole, Membership, UNCLAIMED};
use hovercraft_core::service::Incompatibility;
use hovercraft_core::storage::{Data, Identity};
use r2p2::Address;

use config::IdentitySource;
pub use config::{StartConfig, Startup};
pub use host::{Host, Socket, Write};
pub use refusal::Refusal;

use crate::BoxFuture;
use crate::operator::{Operator, OperatorError, Transport};
use listener::{DataState, Listener};
use refusal::WaitReason;

/// Timeout for each lookup in a join attempt.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(300);
const ADD_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a build that may not found a cluster looks for an existing one.
const FLAWED_SEARCH_TIME: Duration = Duration::from_secs(1);

/// What earlier runs left in the data directory. Empty in memory mode.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataDirState {
    /// The stored data.
    pub data: Data,
    /// The marker that flags the data for replacement, if any.
    pub mark: Option<Mark>,
}

/// A marker that flags a node's data as stale or damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// The incarnation that last owned the data.
    pub owner: Incarnation,
    /// The evidence that the data is stale, or `None` if it's damaged instead.
    pub evidence: Option<StaleStore>,
}

impl Mark {
    /// Returns the marker for `owner`'s damaged data.
    pub const fn damaged(owner: Incarnation) -> Self {
        Self {
            owner,
            evidence: None,
        }
    }

    /// Returns the marker for `owner`'s stale data.
    pub const fn stale(owner: Incarnation, evidence: StaleStore) -> Self {
        Self {
            owner,
            evidence: Some(evidence),
        }
    }
}

/// Returns the startup state if the node can start without contacting peers or changing files, and
/// fails if it must not start.
///
/// On `None`, the caller must use [`Start::run`].
pub fn resume(config: &StartConfig, found: &DataDirState) -> Result<Option<Startup>, Refusal> {
    if !config.is_replicated {
        config
            .versions
            .check_flawless()
            .map_err(Refusal::Incompatible)?;
        return Ok(Some(
            config.startup(config.first_identity(), IdentitySource::New),
        ));
    }

    let is_alone = config.configured.keys().all(|other| *other == config.node);
    match (&found.data, found.mark) {
        (Data::Store(identity), None) => Ok(Some(
            config.startup(identity.clone(), IdentitySource::Stored),
        )),
        (Data::Unreadable, None) => Err(Refusal::Unreadable),
        (Data::Damaged { what, .. }, _) if is_alone => Err(Refusal::Alone { what: what.clone() }),
        _ => Ok(None),
    }
}

/// The procedure that determines a starting node's identity in the cluster.
pub struct Start<'a> {
    config: &'a StartConfig,
    operator: Operator<Listener<'a>>,
    /// Whether to join as a permanent learner, by configuration or because the node was one before.
    is_learner: bool,
}

type Decision = Result<Startup, Refusal>;

enum JoinError {
    Wait(WaitReason),
    Incompatible(Incompatibility),
}

/// Stands for a node that was never a member. Real incarnations start at 1.
const NO_INCARNATION: Incarnation = Incarnation(0);

impl<'a> Start<'a> {
    /// Prepares the procedure, without sending or writing anything yet.
    pub fn new(config: &'a StartConfig, host: &'a mut dyn Host) -> Self {
        Self {
            config,
            operator: Operator::new(Listener::new(config, host)),
            is_learner: config.learner,
        }
    }

    /// Determines and stores the node's identity, waiting as long as necessary for the group or an
    /// operator. Fails if the node must not run.
    pub fn run(mut self, found: DataDirState) -> BoxFuture<'a, Decision> {
        Box::pin(async move {
            if let Some(startup) = resume(self.config, &found)? {
                return Ok(startup);
            }

            match (found.data, found.mark) {
                // The previous process replaced the data, but crashed before removing the mark.
                (Data::Store(identity), Some(mark))
                    if identity.member.incarnation() > mark.owner =>
                {
                    self.write(Write::RemoveMark).await?;
                    Ok(self.config.startup(identity, IdentitySource::Stored))
                }
                (
                    Data::Store(copy),
                    Some(Mark {
                        owner,
                        evidence: Some(evidence),
                    }),
                ) => self.replace_stale_store(copy, owner, evidence).await,
                (Data::Damaged { owner, what }, mark) => {
                    let last_incarnation = owner.max(mark.map(|mark| mark.owner));
                    self.replace_damaged(last_incarnation, what).await
                }
                (_, Some(mark)) => {
                    guard!("start-from-marked-data");
                    let what = "an earlier process started setting it aside".to_owned();
                    self.replace_damaged(Some(mark.owner), what).await
                }
                (_, None) => {
                    let identity = self.wait_until_member(None).await?;
                    self.write(Write::Store(identity.clone())).await?;
                    Ok(self.config.startup(identity, IdentitySource::New))
                }
            }
        })
    }

    /// Asks the group to replace incarnation `old`, whose store is stale.
    ///
    /// Failing that, the node runs on the stale store without voting, because that data may be the
    /// newest left and a cluster can only be recovered from a running node.
    async fn replace_stale_store(
        &mut self,
        stored_identity: Identity,
        old: Incarnation,
        evidence: StaleStore,
    ) -> Decision {
        let is_superseded = matches!(evidence, StaleStore::Superseded { .. });
        self.listener().set_data_state(if is_superseded {
            DataState::Superseded
        } else {
            DataState::Stale
        });
        // The configuration may list no other current member. The node would then find no leader,
        // run on its stale store, hear the leader and restart, forever.
        self.listener().query_next_peer();

        let wait = loop {
            match self.try_join(Some(old)).await {
                Ok(identity) => return self.replace_marked(old, identity).await,
                Err(JoinError::Incompatible(incompatibility)) => {
                    return Err(Refusal::Incompatible(incompatibility));
                }
                Err(_) if self.listener().host().is_stopping() => return Err(Refusal::Stopped),
                // Keep waiting, since any member that answers would stop a superseded node again.
                Err(JoinError::Wait(wait))
                    if is_superseded && !matches!(wait, WaitReason::NoNode) =>
                {
                    self.listener().set_wait_reason(&wait);
                }
                Err(JoinError::Wait(_)) if self.listener().has_new_members() => {}
                Err(JoinError::Wait(wait)) => break wait,
            }
            _ = self.operator().sleep(JOIN_RETRY_DELAY).await;
        };

        tracing::warn!(
            node = %self.config.node,
            "the node is starting with its stale store and cannot vote: {wait}"
        );
        Ok(Startup {
            stale_store: Some(evidence),
            ..self.config.startup(stored_identity, IdentitySource::Stored)
        })
    }

    /// Waits until the group adds an incarnation above `last`, then replaces the damaged data.
    ///
    /// Only a leader elected without this node can add it, so damaged data is no worse than a
    /// crash, however many nodes it affects. The files stay in place until then.
    async fn replace_damaged(&mut self, last: Option<Incarnation>, what: String) -> Decision {
        self.listener()
            .set_data_state(DataState::Damaged(what.clone()));
        let identity = self.wait_until_member(last).await?;
        tracing::warn!(
            node = %self.config.node, reason = what,
            "discarding this node's damaged data and rejoining as a new incarnation. Check the disk"
        );

        let old = Incarnation(identity.member.incarnation().0 - 1);
        self.write(Write::Mark(old)).await?;
        self.replace_marked(old, identity).await
    }

    async fn replace_marked(&mut self, old: Incarnation, identity: Identity) -> Decision {
        // Remove the mark last, or the next process could mistake leftover files for complete data.
        self.write(Write::SetAside(old)).await?;
        self.write(Write::Store(identity.clone())).await?;
        self.write(Write::RemoveMark).await?;
        Ok(self.config.startup(identity, IdentitySource::New))
    }

    /// Waits until this process is a member. `last` is the incarnation of its data, if any.
    async fn wait_until_member(&mut self, last: Option<Incarnation>) -> Result<Identity, Refusal> {
        let started = self.listener().host().now();
        loop {
            let attempt = self.try_join(last).await;
            if let Some(identity) = self.listener().take_initial_identity() {
                return Ok(identity);
            }

            match attempt {
                Ok(identity) => return Ok(identity),
                Err(JoinError::Incompatible(incompatibility)) => {
                    return Err(Refusal::Incompatible(incompatibility));
                }
                Err(_) if self.listener().host().is_stopping() => return Err(Refusal::Stopped),
                Err(JoinError::Wait(wait)) => self.listener().set_wait_reason(&wait),
            }

            // Nobody should wait for a `cluster init` that we would refuse. A node without data
            // loses nothing by exiting, even if its cluster was only out of reach.
            if let Err(flaw) = self.config.versions.check_flawless()
                && self.listener().may_be_new()
                && self.listener().host().now() >= started + FLAWED_SEARCH_TIME
            {
                return Err(Refusal::Incompatible(flaw));
            }
            // An interruption can be ignored here, because it also aborts the next attempt.
            _ = self.operator().sleep(JOIN_RETRY_DELAY).await;
        }
    }

    /// Finds the members and asks their leader, once, to add this node.
    async fn try_join(&mut self, last: Option<Incarnation>) -> Result<Identity, JoinError> {
        let config = self.config;
        let identity_in =
            |report: &MembersReport| config.identity_in(report.cluster, &report.membership);

        let members = self.listener().take_members();
        self.operator().set_member_addresses(members);
        // The cluster may have been replaced since the last attempt.
        self.operator().forget_cluster();
        let report = self.operator().members(SEARCH_TIMEOUT).await?;
        // We may already be a member, if the `cluster init` datagram or the leader's reply was
        // lost.
        if let Some(identity) = identity_in(&report) {
            return Ok(identity);
        }

        self.listener().record_data_heard();
        if report.leader.is_none() {
            return Err(JoinError::Wait(WaitReason::NoLeader));
        }
        if let Some(address) = self.successor_elsewhere(last, &report.membership) {
            return Err(JoinError::Wait(WaitReason::Successor(address)));
        }

        // Check first, so that a build that can't run never changes the membership.
        let service = self.operator().service(SEARCH_TIMEOUT).await?;
        config
            .versions
            .check(&service)
            .map_err(JoinError::Incompatible)?;

        let command = AdminCommand::Add(self.build_applicant(last, &report.membership).into());
        let is_added = |report: &MembersReport| identity_in(report).is_some();
        let report = self
            .operator()
            .command_until(&command, ADD_TIMEOUT, is_added)
            .await?;
        let identity = identity_in(&report).ok_or(OperatorError::NotCommitted)?;
        tracing::info!(
            node = %config.node, member = ?identity.member,
            "the node was added to the group"
        );
        Ok(identity)
    }

    /// Returns the address at which the group expects a later incarnation than `last`, if that is
    /// another machine. The node must check this itself, because the leader lets any process claim
    /// a member that has no boot id yet.
    fn successor_elsewhere(
        &mut self,
        last: Option<Incarnation>,
        membership: &Membership,
    ) -> Option<Address> {
        let (id, member) = membership.member_of(self.config.node)?;
        let is_successor =
            id.incarnation() > last? && membership.boot_ids.get(&id) == Some(&UNCLAIMED);
        let has_same_name =
            self.config.name.is_some() && membership.names.get(&id) == self.config.name.as_ref();
        let is_this_machine =
            has_same_name || member.addresses.peers == self.listener().host().addresses().peers;

        if is_successor && !is_this_machine && !self.config.join {
            Some(member.addresses.peers)
        } else {
            None
        }
    }

    /// Builds the request to join, superseding both `last` and any incarnation in `membership`.
    fn build_applicant(&mut self, last: Option<Incarnation>, membership: &Membership) -> Applicant {
        let StartConfig {
            node,
            boot_id,
            join,
            ..
        } = *self.config;
        let listed = membership.member_of(node);
        self.is_learner |=
            listed.is_some_and(|(_, member)| member.role == MemberRole::Learner { promote: false });

        let listed = listed.map(|(id, _)| id.incarnation());
        let removed = membership.removed.get(&node).copied();
        let newest_incarnation = last.max(listed).max(removed).unwrap_or(NO_INCARNATION);
        // Holding the listed incarnation's data proves that the node moved to this machine.
        let holds_listed_data = listed.is_some() && listed <= last;

        Applicant {
            node,
            addresses: self.listener().host().addresses(),
            name: self.config.name.clone(),
            boot_id,
            last_incarnation: newest_incarnation,
            learner: self.is_learner,
            join: join || holds_listed_data,
        }
    }

    async fn write(&mut self, write: Write) -> Result<(), Refusal> {
        self.listener()
            .host()
            .write(write)
            .await
            .map_err(Refusal::Host)
    }

    fn operator(&mut self) -> &mut Operator<dyn Transport + 'a> {
        &mut self.operator
    }

    fn listener(&mut self) -> &mut Listener<'a> {
        self.operator.transport_mut()
    }
}

impl From<OperatorError> for JoinError {
    fn from(error: OperatorError) -> Self {
        Self::Wait(error.into())
    }
}

#[cfg(test)]
mod tests;
