//! The start of a node: under which identity it runs (docs/internals/protocol/restart.md,
//! docs/internals/protocol/membership.md#membership).
//!
//! **A process without data only asks to be added, and waits for ever.** It draws a boot id, and
//! takes an identity only if a membership names that boot id. Such a membership comes from the
//! leader of a running cluster, or from an operator's `cluster init`. No timeout leads to one.
//!
//! # Contract
//! The driver reads what earlier processes have left in the data directory ([`Found`]), and calls
//! [`resume`]. If that has no result, the node needs its group, and the driver calls
//! [`Start::run`].
//!
//! | direction | what | through |
//! |---|---|---|
//! | in | the configuration, and the options of the operator | [`StartConfig`] |
//! | in and out | the time, and requests to the members | the [`Transport`] of the [`Host`] |
//! | in and out | datagrams at the node's own sockets | [`Host::receive`], [`Host::send`] |
//! | out | changes of files, in their order | [`Host::write`] |
//!
//! Like a command of an [operator](crate::operator), the start is `async` code that needs no
//! executor and no waker. The process may die before and after each write: the next start continues
//! from what it finds. A process writes nothing while it waits.
//!
//! | found at start | identity |
//! |---|---|
//! | stored data | the stored identity |
//! | no data, as always in memory mode | the one that a leader or `cluster init` gives to this process |
//! | data that cannot be loaded | the one that a leader gives to this process |
//! | a stale store | the same; without a leader, the stored identity without a vote |
//! | the store of a superseded incarnation | the same; if no member answers, the stored identity without a vote |
//! | anything, in mode `unreplicated` | the first incarnation, because there is no group to vote in |
//!
//! A leader adds the node as a learner, after it has removed the node's last incarnation. The
//! learner becomes a voter when it has caught up.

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

pub use config::{StartConfig, Startup};
pub use host::{Host, Socket, Write};
pub use refusal::Refusal;

use crate::BoxFuture;
use crate::operator::{Operator, OperatorError, Transport};
use listener::Listener;
use refusal::Wait;

/// Time limit for each of the two searches in an attempt to join: for the members, and then for the
/// service version that their leader reports.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(300);
/// Time for which one attempt asks a leader to add the node.
const ADD_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts to join the cluster.
const PAUSE: Duration = Duration::from_millis(100);

/// The contents of a node's data directory at startup, as left by earlier runs. Empty for a node
/// that keeps its data only in memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Found {
    /// What the node has found in its data directory at startup.
    pub data: Data,
    /// Contents of the marker that flags this directory's data for replacement, or `None` if there
    /// is no marker. The first value is the node's incarnation that last owned the data; a node
    /// gets a new incarnation whenever it loses its storage. The second is evidence that the
    /// directory was rolled back to an earlier state, or `None` if the data is damaged instead.
    pub mark: Option<(Incarnation, Option<StaleStore>)>,
}

/// Returns the node's startup state if the node can start without contacting other nodes or
/// changing its files. Otherwise returns `None`, and the caller must use [`Start::run`].
///
/// # Errors
/// The reason why the node must not start.
pub fn resume(config: &StartConfig, found: &Found) -> Result<Option<Startup>, Refusal> {
    let is_alone = config.configured.keys().all(|other| *other == config.node);
    match (&found.data, found.mark) {
        _ if !config.is_replicated => Ok(Some(config.startup(config.first_identity(), false))),
        (Data::Store(identity), None) => Ok(Some(config.startup(identity.clone(), true))),
        (Data::Unreadable, None) => Err(Refusal::Unreadable),
        (Data::Damaged { what, .. }, _) if is_alone => Err(Refusal::Alone { what: what.clone() }),
        _ => Ok(None),
    }
}

/// The startup procedure of a node. It determines the node's identity as a member of the cluster.
pub struct Start<'a> {
    config: &'a StartConfig,
    operator: Operator<Listener<'a>>,
    /// Whether the node asks to be added as a permanent learner, because it is configured as one or
    /// was one before.
    is_learner: bool,
}

/// The outcome of a node's startup: the identity with which it runs, or the reason why it refuses
/// to run.
type Decision = Result<Startup, Refusal>;

/// Reason why an attempt to join the cluster as a member has not succeeded.
enum Setback {
    Wait(Wait),
    Incompatible(Incompatibility),
}

/// Placeholder for a node that has never been a member. Real incarnation numbers are above 0, and
/// increase each time a node rejoins after losing its storage.
const NEVER: Incarnation = Incarnation(0);

impl<'a> Start<'a> {
    /// Creates the startup procedure of a node, which decides under which identity the node runs.
    /// It has sent and written nothing yet.
    pub fn new(config: &'a StartConfig, host: &'a mut dyn Host) -> Self {
        Self {
            config,
            operator: Operator::new(Listener::new(config, host)),
            is_learner: config.learner,
        }
    }

    /// Decides the identity of a node, given what it has `found` in its data directory, and stores
    /// that identity. This takes as long as the node has to wait for its group or its operator.
    ///
    /// # Errors
    /// Why the node may not run.
    pub fn run(mut self, found: Found) -> BoxFuture<'a, Decision> {
        Box::pin(async move {
            if let Some(startup) = resume(self.config, &found)? {
                return Ok(startup);
            }
            match (found.data, found.mark) {
                // The process that has replaced the marked data has died before it could remove the
                // mark.
                (Data::Store(identity), Some((old, _))) if identity.member.incarnation() > old => {
                    self.write(Write::RemoveMark).await?;
                    Ok(self.config.startup(identity, true))
                }
                (Data::Store(copy), Some((old, Some(proof)))) => {
                    self.replace_stale_store(copy, old, proof).await
                }
                (Data::Damaged { owner, what }, mark) => {
                    self.replace_damaged(owner.max(mark.map(|(old, _)| old)), what)
                        .await
                }
                (_, Some((old, _))) => {
                    guard!("start-from-marked-data");
                    self.replace_damaged(
                        Some(old),
                        "an earlier process has begun to set it aside".to_owned(),
                    )
                    .await
                }
                (_, None) => {
                    let identity = self.wait(None).await?;
                    self.write(Write::Store(identity.clone())).await?;
                    Ok(self.config.startup(identity, false))
                }
            }
        })
    }

    /// Handles a data directory that has turned out to be an outdated copy. Asks the group to add
    /// this node again as a new member. `old` identifies the generation of the node's storage that
    /// the new member replaces.
    ///
    /// If the group does not add it, the node runs with the outdated copy, but does not vote. It
    /// runs because its data may be the newest that still exists, and a cluster can only be
    /// recovered from a running node.
    async fn replace_stale_store(
        &mut self,
        copy: Identity,
        old: Incarnation,
        proof: StaleStore,
    ) -> Decision {
        let is_superseded = matches!(proof, StaleStore::Superseded { .. });
        let what = if is_superseded {
            "its data is that of an earlier incarnation"
        } else {
            "its store is stale"
        };
        self.listener().set_unusable_data(what.to_owned());

        let wait = loop {
            match self.attempt(Some(old)).await {
                Ok(identity) => return self.replace_marked(old, identity).await,
                Err(Setback::Incompatible(incompatibility)) => {
                    return Err(Refusal::Incompatible(incompatibility));
                }
                Err(_) if self.listener().host().is_stopping() => return Err(Refusal::Stopped),
                // Any member that answers would stop a superseded node again.
                Err(Setback::Wait(wait)) if is_superseded && !matches!(wait, Wait::NoNode) => {
                    self.listener().set_wait(&wait);
                }
                Err(Setback::Wait(wait)) => break wait,
            }
            _ = self.operator().sleep(PAUSE).await;
        };
        tracing::warn!(node = %self.config.node, "the node runs with its stale store and without a vote: {wait}");
        Ok(Startup {
            stale_store: Some(proof),
            ..self.config.startup(copy, true)
        })
    }

    /// Handles data that cannot be loaded: waits until the group adds this node again as a new
    /// member, and then replaces the data. The new member's incarnation (the generation number of
    /// the node's storage) is higher than `last`. `what` describes the damage.
    ///
    /// Only a leader can add the node, and the other voters must have elected that leader without
    /// it. So a damaged node is equivalent to a crashed one, however many nodes are damaged. Its
    /// files stay in place until it is added.
    async fn replace_damaged(&mut self, last: Option<Incarnation>, what: String) -> Decision {
        self.listener()
            .set_unusable_data(format!("its data is damaged ({what}) and stays in place"));
        let identity = self.wait(last).await?;
        tracing::warn!(
            node = %self.config.node, reason = what,
            "a new incarnation replaces the damaged data of this node. Check the disk"
        );
        let old = Incarnation(identity.member.incarnation().0 - 1);
        self.write(Write::Mark(old)).await?;
        self.replace_marked(old, identity).await
    }

    /// Sets aside this node's stored data, which has been marked for replacement, and creates an
    /// empty store for `identity`. `old` is the generation number (incarnation) of the data that is
    /// set aside.
    async fn replace_marked(&mut self, old: Incarnation, identity: Identity) -> Decision {
        // The mark goes last. Without it, the next process would take the remaining files for
        // complete data.
        self.write(Write::SetAside(old)).await?;
        self.write(Write::Store(identity.clone())).await?;
        self.write(Write::RemoveMark).await?;
        Ok(self.config.startup(identity, false))
    }

    /// Waits until this process is a member of the cluster, and returns its identity. `last` is the
    /// generation number (incarnation) of the node's storage, if the node has data.
    async fn wait(&mut self, last: Option<Incarnation>) -> Result<Identity, Refusal> {
        loop {
            let attempt = self.attempt(last).await;
            if let Some(identity) = self.listener().take_initial_identity() {
                return Ok(identity);
            }
            match attempt {
                Ok(identity) => return Ok(identity),
                Err(Setback::Incompatible(incompatibility)) => {
                    return Err(Refusal::Incompatible(incompatibility));
                }
                Err(_) if self.listener().host().is_stopping() => return Err(Refusal::Stopped),
                Err(Setback::Wait(wait)) => self.listener().set_wait(&wait),
            }
            // The next attempt ends at once for whatever has interrupted the pause.
            _ = self.operator().sleep(PAUSE).await;
        }
    }

    /// Makes one attempt to join the cluster: finds its members, and asks their leader to add this
    /// starting node.
    async fn attempt(&mut self, last: Option<Incarnation>) -> Result<Identity, Setback> {
        let config = self.config;
        let identity_in =
            |report: &MembersReport| config.identity_in(report.cluster, &report.membership);
        let told = self.listener().take_members();
        self.operator().learn(told);
        // The cluster of the last attempt may have been replaced while this node was waiting.
        self.operator().forget_cluster();
        let report = self.operator().members(SEARCH_TIMEOUT).await?;
        // The datagram of `cluster init` or the leader's last reply may have been lost.
        if let Some(identity) = identity_in(&report) {
            return Ok(identity);
        }
        self.listener().note_data();
        if report.leader.is_none() {
            return Err(Setback::Wait(Wait::NoLeader));
        }
        if let Some(address) = self.successor_elsewhere(last, &report.membership) {
            return Err(Setback::Wait(Wait::Successor(address)));
        }
        // The membership stays as it is for a program that could not run.
        config
            .versions
            .check(&*self.operator().service(SEARCH_TIMEOUT).await?)
            .map_err(Setback::Incompatible)?;
        let command = AdminCommand::Add(self.apply(last, &report.membership).into());
        let report = self
            .operator()
            .carry_out(&command, ADD_TIMEOUT, |report| {
                identity_in(report).is_some()
            })
            .await?;
        let identity = identity_in(&report).ok_or(OperatorError::NotCommitted)?;
        tracing::info!(node = %config.node, member = ?identity.member, "the group has added the node");
        Ok(identity)
    }

    /// Returns the address at which an operator has announced a successor of this node's data, if
    /// that is another machine. The leader would let any process claim such a member.
    fn successor_elsewhere(
        &mut self,
        last: Option<Incarnation>,
        membership: &Membership,
    ) -> Option<Address> {
        let (id, member) = membership.of_node(self.config.node)?;
        let is_successor =
            id.incarnation() > last? && membership.boot_ids.get(&id) == Some(&UNCLAIMED);
        let has_name =
            self.config.name.is_some() && membership.names.get(&id) == self.config.name.as_ref();
        let is_here =
            has_name || member.addresses.peers == self.listener().host().addresses().peers;
        (is_successor && !is_here && !self.config.join).then_some(member.addresses.peers)
    }

    /// Builds this process's request to join the group. The request replaces any earlier member
    /// with this node id that `membership` lists. `last` is the incarnation (generation number of
    /// the node's storage) found in the node's data directory.
    fn apply(&mut self, last: Option<Incarnation>, membership: &Membership) -> Applicant {
        let StartConfig {
            node,
            boot_id,
            join,
            ..
        } = *self.config;
        let listed = membership.of_node(node);
        self.is_learner |=
            listed.is_some_and(|(_, member)| member.role == MemberRole::Learner { promote: false });
        let listed = listed.map(|(id, _)| id.incarnation());
        Applicant {
            node,
            addresses: self.listener().host().addresses(),
            name: self.config.name.clone(),
            boot_id,
            after: last
                .max(listed)
                .max(membership.removed.get(&node).copied())
                .unwrap_or(NEVER),
            learner: self.is_learner,
            // The data of the listed incarnation shows that the node has moved to this machine.
            join: join || listed.is_some() && listed <= last,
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

impl From<OperatorError> for Setback {
    fn from(error: OperatorError) -> Self {
        Self::Wait(error.into())
    }
}

#[cfg(test)]
mod tests;
