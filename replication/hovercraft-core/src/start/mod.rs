//! The start of a node: under which identity it runs, and whether it may (protocol.md §7.5, §7.6).
//!
//! # Contract
//! The driver reads what earlier processes have left on the machine ([`Found`]), and calls
//! [`Start::run`]. The result is the identity of the node, or a [`Refusal`].
//!
//! | direction | what | through |
//! |---|---|---|
//! | in | the configuration, and the options of the operator | [`StartConfig`] |
//! | in | the time | [`Host::now`] |
//! | in and out | datagrams to the members | the [`Operator`] of [`Host::operator`] |
//! | in and out | connections of a survey | [`Host::connect`], [`Host::listen`] |
//! | out | changes of files, in their order | [`Host::write`] |
//!
//! Like a command of an [operator](crate::operator), the start is an `async` function that needs no
//! executor and no waker. The process may die before and after each write: the next start continues
//! from what it finds. A start that the group refuses has written nothing.
//!
//! | log is kept | found at start | identity |
//! |---|---|---|
//! | on disk | stored data | the stored identity |
//! | on disk | an old copy of the data | the next incarnation, if the group has a leader |
//! | on disk | data that cannot be loaded | the next incarnation, as soon as the group has a leader |
//! | on disk | no data | an initial member, or with `join` a new member |
//! | in memory | no boot marker | an initial member, or with `join` a new member |
//! | in memory | a boot marker | the next incarnation, because the votes of the last one are lost |
//! | not replicated | anything | an initial member, because there is no group to vote in |
//!
//! The group adds a new member or a next incarnation as a learner, after it has removed the node's
//! last incarnation. The learner becomes a voter when it has caught up.
//!
//! If all members of a memory-mode group have lost their state, no group is left that could add a
//! node. A survey finds that out. Then one of the nodes starts an empty group, and the others join
//! it.
//!
//! [`restore`] decides how the data of a node is created from a backup, before its first start.

mod refusal;
pub mod restore;
mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use r2p2::{Address, Instant};

use crate::admin::{AdminCommand, MembersReport, RefusalReason};
use crate::config::OldCopy;
use crate::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use crate::membership::{Addresses, MemberRole, Membership};
use crate::operator::{Operator, OperatorError, Transport};
use crate::service::Versions;

pub use refusal::{NotJoined, Refusal};
pub use survey::{Account, Answer};
use survey::{Evidence, Round, Survey};

/// Time for which a node at its first start waits for other nodes to name their service. It is
/// short, because no node answers at the first start of a cluster.
pub const FIRST_START_PATIENCE: Duration = Duration::from_millis(100);

/// Time to look for a leader, before a node surveys the members or runs with its old copy.
const ATTEMPT: Duration = Duration::from_millis(300);

/// The driver of a start: the machine of the node, with its network, its files and its clock.
pub trait Host {
    /// The connection of an operator to the network.
    type Transport: Transport;
    /// The reason why the host cannot open a socket or change a file.
    type Error;

    /// Returns the time by which the start measures its time limits.
    fn now(&self) -> Instant;

    /// Creates an operator that knows the nodes of the configuration.
    ///
    /// # Errors
    /// If the host cannot open a socket.
    fn operator(&mut self) -> Result<Operator<Self::Transport>, Self::Error>;

    /// Sends `account` to each node that connects from now on. With `None`, the host refuses
    /// connections again.
    fn listen(&mut self, account: Option<&Account>);

    /// Returns the present `peers` addresses of the configured nodes, and of those members of
    /// `recorded` that have a host name.
    fn look_up(&mut self, recorded: &Membership) -> Vec<Address>;

    /// Connects to the `peers` address of another node, and reads its answer.
    fn connect(&mut self, to: Address) -> impl Future<Output = Answer>;

    /// Changes the files of the node. The next write begins only after this one has succeeded.
    fn write(&mut self, write: Write) -> impl Future<Output = Result<(), Self::Error>>;
}

/// The configuration of a starting node, and the options of its operator.
#[derive(Clone, Debug)]
pub struct StartConfig {
    /// The group.
    pub group: GroupId,
    /// The starting node.
    pub node: NodeId,
    /// Present addresses of the node.
    pub addresses: Addresses,
    /// The initial members of the group.
    pub first: Membership,
    /// Addresses of all nodes in the configuration.
    pub configured: BTreeMap<NodeId, Addresses>,
    /// The `requests` addresses of the nodes that an initial member asks for their service.
    pub others: Vec<Address>,
    /// Whether a node without data asks the group to add it, and is no initial member (`--join`).
    pub join: bool,
    /// Whether the node may start an empty cluster without the unreachable members (`--new`).
    pub new: bool,
    /// Whether the node stays a learner if the group adds it.
    pub learner: bool,
    /// The versions of the service that the program can execute.
    pub versions: Arc<Versions>,
    /// Random number that tells this process from earlier ones of the same node.
    pub process: u64,
    /// Time to find a leader, and then time for each request to it.
    pub join_timeout: Duration,
}

/// The traces of earlier processes on the machine of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// The node has no group, and leaves no traces.
    Unreplicated,
    /// The node keeps its log in memory.
    Memory {
        /// The highest incarnation that has a boot marker.
        last: Option<Incarnation>,
        /// The newest membership that an earlier process has recorded.
        newest: Option<Membership>,
    },
    /// The node keeps its log on disk.
    Disk {
        /// The contents of its data directory.
        data: Data,
        /// The mark on data that is to be replaced: the last incarnation whose data that is, and
        /// the proof if the data is an old copy. Without a proof the data is damaged.
        mark: Option<(Incarnation, Option<OldCopy>)>,
    },
}

/// The contents of a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Data {
    /// The directory is empty or missing.
    None,
    /// The directory has the store of a member.
    Store {
        /// The member.
        member: MemberId,
        /// The membership with which its log begins. Early versions did not store it.
        membership: Option<Membership>,
    },
    /// The directory has a store that cannot be loaded, so the node's term and vote are lost.
    Damaged {
        /// The incarnation that owns the store, if its identity is intact.
        owner: Option<Incarnation>,
        /// A description of the damage.
        what: String,
    },
    /// The directory has files that are no store of this node, or the disk fails.
    Unreadable,
}

/// A change of the files of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// Create the boot marker of this incarnation. The write fails if the marker exists.
    BootMarker(Incarnation),
    /// Replace the membership beside the boot marker.
    Membership(Membership),
    /// Mark the data of this incarnation and of all earlier ones as damaged.
    Mark(Incarnation),
    /// Move the data of this incarnation out of the data directory. The mark stays.
    SetAside(Incarnation),
    /// Create a store in the empty data directory.
    Store {
        /// The member that owns the store.
        member: MemberId,
        /// The membership with which its log begins.
        membership: Membership,
    },
    /// Remove the mark.
    RemoveMark,
}

/// The identity of a node that may run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Startup {
    /// The identity.
    pub member: MemberId,
    /// The membership with which the node's log begins.
    pub membership: Membership,
    /// The cluster that has added this node; unknown if it was not added just now.
    pub cluster: ClusterId,
    /// Set if the data is an old copy, and the group has no leader that could add the node.
    pub old_copy: Option<OldCopy>,
    /// The source of the identity.
    pub origin: Origin,
}

impl Startup {
    fn new(member: MemberId, membership: Membership, origin: Origin) -> Self {
        Self { member, membership, cluster: ClusterId::UNKNOWN, old_copy: None, origin }
    }
}

/// The source of a node's identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The configuration names the node as an initial member.
    Initial,
    /// The node continues from its store.
    Stored,
    /// The group has added the node.
    Added,
    /// The node starts an empty cluster, because all members have lost their state.
    Empty,
}

/// The start of one process of a node.
#[derive(Debug)]
pub struct Start<'a, H> {
    config: &'a StartConfig,
    host: &'a mut H,
}

/// The result of a start, or of a part of it.
type Decision<H> = Result<Startup, Refusal<<H as Host>::Error>>;

impl<'a, H: Host> Start<'a, H> {
    /// Creates a start that has sent and written nothing yet.
    pub fn new(config: &'a StartConfig, host: &'a mut H) -> Self {
        Self { config, host }
    }

    /// Decides the identity of a node that has `found` these traces, and records it on the machine.
    ///
    /// # Errors
    /// Why the node may not run.
    pub async fn run(mut self, found: Found) -> Result<Startup, Refusal<H::Error>> {
        match found {
            Found::Unreplicated => Ok(self.initial_identity()),
            Found::Memory { last, newest } => self.start_in_memory(last, newest).await,
            Found::Disk { data: Data::None, .. } if mutated!(MarkWithoutDataIgnored) => {
                self.start_on_empty_disk().await
            }
            // The process that has replaced the marked data has died before it could remove the
            // mark.
            Found::Disk { data: Data::Store { member, membership }, mark: Some((old, _)) }
                if member.incarnation() > old =>
            {
                self.write(Write::RemoveMark).await?;
                Ok(self.stored(member, membership))
            }
            Found::Disk { data: Data::Damaged { owner: None, .. }, .. } if mutated!(LostIdentityStartsAnew) => {
                self.write(Write::SetAside(NEVER)).await?;
                self.start_on_empty_disk().await
            }
            Found::Disk { data: Data::Damaged { owner, what }, mark } => {
                self.replace_damaged(owner.max(mark.map(|(old, _)| old)), &what).await
            }
            Found::Disk { data, mark: Some((old, Some(proof))) } => self.replace_old_copy(data, old, proof).await,
            Found::Disk { mark: Some((old, None)), .. } => {
                self.replace_damaged(Some(old), "an earlier process has begun to set it aside").await
            }
            Found::Disk { data: Data::Store { member, membership }, .. } => Ok(self.stored(member, membership)),
            Found::Disk { data: Data::None, .. } => self.start_on_empty_disk().await,
            Found::Disk { data: Data::Unreadable, .. } => Err(Refusal::Unreadable),
        }
    }

    async fn write(&mut self, write: Write) -> Result<(), Refusal<H::Error>> {
        self.host.write(write).await.map_err(Refusal::Host)
    }

    fn initial_identity(&self) -> Startup {
        Startup::new(MemberId::new(self.config.node, Incarnation(1)), self.config.first.clone(), Origin::Initial)
    }

    /// Returns the identity of an initial member, if its program fits the nodes that run already.
    async fn initial_member(&mut self) -> Decision<H> {
        if !self.config.others.is_empty()
            && let Ok(mut operator) = self.host.operator()
            && let Ok(Some(in_force)) = operator.service_of(&self.config.others, FIRST_START_PATIENCE).await
        {
            self.config.versions.check(&in_force).map_err(Refusal::Misfit)?;
        }
        Ok(self.initial_identity())
    }
}

/// The start of a node that keeps its log on disk.
impl<H: Host> Start<'_, H> {
    /// Returns the identity in a store.
    ///
    /// A cluster may move to other addresses as long as its membership has not changed. After the
    /// first change, the log defines the addresses.
    fn stored(&self, member: MemberId, membership: Option<Membership>) -> Startup {
        let mut membership = membership.unwrap_or_else(|| self.config.first.clone());
        if membership.epoch == self.config.first.epoch {
            for (id, member) in &mut membership.members {
                member.addresses = *self.config.configured.get(&id.node()).unwrap_or(&member.addresses);
            }
        }
        Startup::new(member, membership, Origin::Stored)
    }

    async fn start_on_empty_disk(&mut self) -> Decision<H> {
        let startup = if self.config.join && !mutated!(JoinIgnoredOnEmptyDisk) {
            self.join(None, &self.why(None), self.config.join_timeout).await?
        } else {
            self.initial_member().await?
        };
        self.create_store(&startup).await?;
        Ok(startup)
    }

    async fn create_store(&mut self, startup: &Startup) -> Result<(), Refusal<H::Error>> {
        self.write(Write::Store { member: startup.member, membership: startup.membership.clone() }).await
    }

    /// Lets the group add the node as an incarnation after `old`, whose data is marked as an old copy.
    ///
    /// If the group has no leader, the node runs with the copy, but without a vote: its data may be
    /// the newest that exists. If an earlier process has died while it set the copy aside, the node
    /// has nothing to run with. It is no initial member either, because the mark shows that it has
    /// run.
    async fn replace_old_copy(&mut self, data: Data, old: Incarnation, proof: OldCopy) -> Decision<H> {
        let (node, group) = (self.config.node, self.config.group.0);
        let copy = match data {
            Data::Store { member, membership } => Some(self.stored(member, membership)),
            Data::None | Data::Damaged { .. } | Data::Unreadable => None,
        };
        let why = format!(
            "the data of node {node} is an old copy, so it has to join group {group} as a new incarnation (protocol.md \
             §7.5)"
        );
        let patience = if copy.is_some() { ATTEMPT } else { self.config.join_timeout };
        let startup = match (self.join(Some(old), &why, patience).await, copy) {
            (Err(Refusal::NotJoined(error)), Some(copy)) => {
                tracing::warn!(%node, %error, "the node waits until the group has a leader");
                return Ok(Startup { old_copy: (!mutated!(WaitingCopyVotes)).then_some(proof), ..copy });
            }
            (joined, _) => joined?,
        };
        self.replace_marked(old, startup).await
    }

    /// Lets the group add the node as an incarnation after `last`, because its data cannot be
    /// loaded.
    ///
    /// Only a leader adds a node, and the other voters have elected it without this one. So the
    /// damaged node counts as a crashed one, however many nodes are damaged. Until it is added, its
    /// files stay where they are.
    async fn replace_damaged(&mut self, last: Option<Incarnation>, what: &str) -> Decision<H> {
        let (node, group) = (self.config.node, self.config.group.0);
        if self.config.configured.keys().all(|other| *other == node) {
            return Err(Refusal::NotJoined(NotJoined::Alone { what: what.to_owned() }));
        }
        let why = format!(
            "the data of node {node} is damaged: {what}. The node has lost its term and its vote, so it has to join \
             group {group} as a new incarnation (protocol.md §7.5)"
        );
        let joined = match self.find_leader(&why, self.config.join_timeout).await {
            Ok((_, report)) if !self.config.join && is_superseded(&report.membership, self.config, last) => {
                return Err(Refusal::NotJoined(NotJoined::Superseded { what: what.to_owned() }));
            }
            Ok((mut operator, report)) => self.add(last, &why, &mut operator, report).await,
            Err(refusal) => Err(refusal),
        };
        let startup = match joined {
            Err(Refusal::NotJoined(NotJoined::Refused { why, source })) if may_pass(&source) => {
                return Err(Refusal::NotJoined(NotJoined::Damaged { why, source }));
            }
            joined => joined?,
        };
        tracing::warn!(%node, reason = what, "a new incarnation replaces the damaged data of this node. Check the disk");
        let old = Incarnation(startup.member.incarnation().0 - 1);
        if !mutated!(DamageUnmarked) {
            self.write(Write::Mark(old)).await?;
        }
        self.replace_marked(old, startup).await
    }

    /// Replaces the marked data of the incarnation `old` by an empty store.
    async fn replace_marked(&mut self, old: Incarnation, startup: Startup) -> Decision<H> {
        // The mark goes last. Without it, the next process would take the remaining files for
        // complete data, or an empty directory for that of an initial member.
        if mutated!(MarkRemovedFirst) {
            self.write(Write::RemoveMark).await?;
        }
        self.write(Write::SetAside(old)).await?;
        self.create_store(&startup).await?;
        self.write(Write::RemoveMark).await?;
        Ok(startup)
    }
}

/// The start of a node that keeps its log in memory.
impl<H: Host> Start<'_, H> {
    async fn start_in_memory(&mut self, last: Option<Incarnation>, newest: Option<Membership>) -> Decision<H> {
        let StartConfig { group, node, process, join, new, .. } = *self.config;
        let startup = if (last.is_none() || mutated!(BootMarkerIgnored)) && !join && !new {
            self.initial_member().await?
        } else {
            let newest = newest.filter(|_| !mutated!(RecordedMembersIgnored));
            // A configuration may list only some members, so every recorded membership outranks it.
            let newest = newest.unwrap_or_else(|| Membership { epoch: 0, ..self.config.first.clone() });
            let account = Account { group, node, process, new, newest };
            self.host.listen(Some(&account));
            let decision = self.join_or_start_empty(last, &account).await;
            self.host.listen(None);
            decision?
        };
        if startup.origin == Origin::Added || !mutated!(BootMarkerOnlyWhenAdded) {
            self.write(Write::BootMarker(startup.member.incarnation())).await?;
        }
        self.write(Write::Membership(startup.membership.clone())).await?;
        Ok(startup)
    }

    /// Asks the group to add this node. If all members have lost their state, the cluster starts
    /// empty: one node starts it, and the others join it.
    async fn join_or_start_empty(&mut self, last: Option<Incarnation>, account: &Account) -> Decision<H> {
        let (node, why) = (self.config.node, self.why(last));
        tracing::info!(%node, "{why}; asking the group to add it");
        let (end, mut evidence, mut announced) =
            (self.host.now() + self.config.join_timeout, Evidence::default(), None);
        let mut operator = self.host.operator().map_err(Refusal::Host)?;
        loop {
            let error = match operator.members_by_leader(ATTEMPT).await {
                Ok(report) => return self.add(last, &why, &mut operator, report).await,
                Err(error) => error,
            };
            let survey = self.survey(account).await;
            let starter = evidence.add(self.host.now(), &survey);
            if starter.is_some() && starter != announced {
                announced = starter;
                tracing::warn!(
                    %node, starter = starter.map(|starter| starter.0), unreachable = survey.name_unreachable(),
                    "no member has the state of the cluster any more, so the cluster starts again, empty"
                );
            }
            if starter == Some(node) || starter.is_some() && mutated!(EveryNodeStartsEmpty) {
                let (member, membership) = survey.empty_group(node, self.config.addresses, last.unwrap_or(NEVER));
                return Ok(Startup::new(member, membership, Origin::Empty));
            }
            if self.host.now() < end {
                continue;
            }
            let (survey, source) = (evidence.confirmed().unwrap_or(&survey), Box::new(error));
            return Err(Refusal::NotJoined(match (survey.running(), survey.name_unreachable()) {
                ([], unreachable) if !unreachable.is_empty() => NotJoined::Unreachable { why, unreachable },
                (running @ [_, ..], _) if self.config.new => {
                    let running: Vec<_> = running.iter().map(ToString::to_string).collect();
                    NotJoined::StillRunning { why, running: running.join(", "), source }
                }
                _ => NotJoined::Refused { why, source },
            }));
        }
    }

    /// Asks all members and all configured nodes once whether they have the state.
    async fn survey(&mut self, account: &Account) -> Survey {
        // Members that start at the same time may get their addresses only now.
        let configured = self.host.look_up(&account.newest);
        let mut round = Round::new(account.clone(), self.config.addresses.peers, configured);
        while let Some(address) = round.ask_next() {
            round.add(self.host.connect(address).await);
        }
        round.finish()
    }
}

/// The incarnation before the first one.
const NEVER: Incarnation = Incarnation(0);

/// Joining a group that has a leader.
impl<H: Host> Start<'_, H> {
    /// Explains for messages why the group has to add the node. `last` is the node's highest
    /// incarnation with a boot marker.
    fn why(&self, last: Option<Incarnation>) -> String {
        let node = self.config.node;
        match last {
            None => format!("node {node} has to join group {}", self.config.group.0),
            Some(Incarnation(last)) => format!(
                "node {node} has already run as incarnation {last} and has lost the votes and log of that incarnation, \
                 because it keeps them in memory, so it has to join the group as a new incarnation (protocol.md §7.5)"
            ),
        }
    }

    /// Looks for the leader for the time `patience`, and asks it to add this node.
    async fn join(&mut self, last: Option<Incarnation>, why: &str, patience: Duration) -> Decision<H> {
        let (mut operator, report) = self.find_leader(why, patience).await?;
        self.add(last, why, &mut operator, report).await
    }

    /// Looks for the leader for the time `patience`. Returns its report, and the operator that knows it.
    async fn find_leader(
        &mut self,
        why: &str,
        patience: Duration,
    ) -> Result<(Operator<H::Transport>, MembersReport), Refusal<H::Error>> {
        tracing::info!(node = %self.config.node, "{why}; asking the group to add it");
        let mut operator = self.host.operator().map_err(Refusal::Host)?;
        let report = operator.members_by_leader(patience).await.map_err(|source| not_added(why, source))?;
        Ok((operator, report))
    }

    /// Has the leader, which sent `report`, add this node as an incarnation after `last`. The
    /// membership stays as it is if the program does not fit the leader's service.
    async fn add(
        &mut self,
        last: Option<Incarnation>,
        why: &str,
        operator: &mut Operator<H::Transport>,
        mut report: MembersReport,
    ) -> Decision<H> {
        let StartConfig { node, addresses, learner, join_timeout, .. } = *self.config;
        let in_force = operator.service(join_timeout).await.map_err(|source| not_added(why, source))?;
        self.config.versions.check(&in_force).map_err(Refusal::Misfit)?;
        let end = self.host.now() + join_timeout;
        loop {
            let after = last.unwrap_or(NEVER).max(last_used(&report, node));
            let added = |report: &MembersReport| {
                report.membership.of_node(node).map(|(id, _)| id).filter(|id| id.incarnation() > after)
            };
            let (command, left) = (AdminCommand::Add { node, addresses, after, learner }, end.since(self.host.now()));
            let done = operator.carry_out(&command, left, |report| added(report).is_some()).await;
            done.map_err(|source| not_added(why, source))?;
            // A follower may never have heard a learner that has run.
            report = operator.members_by_leader(join_timeout).await.map_err(|source| not_added(why, source))?;
            // The first report may be outdated, as that of a deposed leader. Then the group accepts
            // the command because it has a later incarnation, which has run on a disk that is lost.
            let is_new = |member: &MemberId| is_unused(&report, *member) || mutated!(OutdatedReportBelieved);
            if let Some(member) = added(&report).filter(is_new) {
                let MembersReport { membership, cluster, .. } = report;
                tracing::info!(%node, ?member, epoch = membership.epoch, "the group has added the node");
                return Ok(Startup { cluster, ..Startup::new(member, membership, Origin::Added) });
            }
            if self.host.now() >= end {
                return Err(not_added(why, OperatorError::NotCommitted));
            }
        }
    }
}

fn not_added<E>(why: &str, source: OperatorError) -> Refusal<E> {
    Refusal::NotJoined(NotJoined::Refused { why: why.to_owned(), source: Box::new(source) })
}

/// Returns whether a later attempt to join may succeed without an operator.
fn may_pass(error: &OperatorError) -> bool {
    match error {
        OperatorError::Refused { refusal, .. } => {
            matches!(refusal.reason, RefusalReason::NotLeader | RefusalReason::Busy | RefusalReason::NoQuorum)
        }
        OperatorError::Forbidden(_) | OperatorError::Submit(_) | OperatorError::Socket(_) => false,
        _ => true,
    }
}

/// Returns whether an operator has removed the starting node, or has replaced it on another machine.
/// `last` is the incarnation in the node's data, if that can be read.
fn is_superseded(membership: &Membership, config: &StartConfig, last: Option<Incarnation>) -> bool {
    match membership.of_node(config.node) {
        Some((id, member)) => Some(id.incarnation()) > last && member.addresses.peers != config.addresses.peers,
        None => !membership.awaited.contains(&config.node),
    }
}

/// Returns the last incarnation of `node` under which a process may have run, as far as `report`
/// shows.
fn last_used(report: &MembersReport, node: NodeId) -> Incarnation {
    match report.membership.of_node(node) {
        // An operator may have added the node as a learner before its first start. Then it takes
        // that incarnation.
        Some((id, _)) if is_unused(report, id) => Incarnation(id.incarnation().0.saturating_sub(1)),
        Some((id, _)) => id.incarnation(),
        None => report.membership.removed.get(&node).copied().unwrap_or(NEVER),
    }
}

/// Returns whether no process has run as this member, as far as `report` shows.
fn is_unused(report: &MembersReport, id: MemberId) -> bool {
    let is_learner = report.membership.get(id).is_some_and(|member| matches!(member.role, MemberRole::Learner { .. }));
    is_learner && (!report.lived.contains(&id) || mutated!(UsedLearnerTaken))
}

#[cfg(test)]
mod tests;
