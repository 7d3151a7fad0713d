//! Elections, replication, restarts, the membership change, and the ways to commit.

use std::fmt;

use tinyvec::ArrayVec;

use crate::config::{Config, Disks, Mutant};
use crate::log::{Entry, Index, Log, Membership, Term};
use crate::nodes::{NODES_MAX, NodeId, NodeSet};
use crate::read::{Read, ReadAction};

const TERMS_MAX: usize = 4;

/// The cluster, its network, and what its clients have seen.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    nodes: ArrayVec<[Node; NODES_MAX]>,
    /// The messages of each term, starting with term 1.
    network: ArrayVec<[Sent; TERMS_MAX]>,
    /// The number of [`Action::Write`]s so far.
    writes: u8,
    /// The entries that any node has committed. We assume the worst: that it has also applied them,
    /// acknowledged their writes, and shown them to a read.
    pub(crate) acknowledged: Log,
    pub(crate) read: Option<Read>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    pub(crate) term: Term,
    pub(crate) is_leader: bool,
    /// Includes entries that aren't persisted yet.
    pub(crate) log: Log,
    disk: Disk,
}

/// What survives a restart. Until the next sync, that includes entries that the node has replaced.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Disk {
    term: Term,
    log: Log,
}

/// All messages of one term.
///
/// Logs and indices only grow within a term, so the latest values also stand for all earlier
/// messages. Nothing is ever removed: a message may arrive at any time, repeatedly, or never, even
/// after its sender has restarted or moved on to a later term.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sent {
    pub(crate) leader: NodeId,
    /// The entries in Appends, which the leader sends before persisting them.
    pub(crate) log: Log,
    /// The leader's commit index, or 0 until it has committed an entry in its term.
    pub(crate) commit: Index,
    /// The index that each follower has acknowledged, and that the leader has advertised as
    /// persisted.
    acks: [Index; NODES_MAX],
}

/// One step of the cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    /// `voters` persist their votes for `leader`, which writes the first entry of the next term.
    Elect {
        leader: NodeId,
        voters: NodeSet,
    },
    /// A leader orders a write.
    Write {
        leader: NodeId,
    },
    /// A leader proposes the joint membership, or the new one after it.
    ChangeMembership {
        leader: NodeId,
        to: Membership,
    },
    /// A follower accepts the next entry from the leader of `term`.
    Append {
        follower: NodeId,
        term: Term,
    },
    /// A node persists its term and its log.
    Sync {
        node: NodeId,
    },
    /// A node restarts from its disk.
    Restart {
        node: NodeId,
    },
    /// A leader counts acknowledgements, received directly or in an AggCommit.
    LeaderCommit {
        leader: NodeId,
        index: Index,
    },
    /// A follower commits because it and its leader are two of three voters
    /// (docs/internals/protocol/normal-case.md#commit).
    EarlyCommit {
        follower: NodeId,
        index: Index,
    },
    /// A follower commits what the aggregator has announced
    /// (docs/internals/protocol/aggregator.md).
    AggCommit {
        follower: NodeId,
        index: Index,
    },
    Read(ReadAction),
}

impl Node {
    pub(crate) fn persisted(&self) -> Index {
        self.log.shared_with(&self.disk.log)
    }

    /// Whether a restart would lose the node's term or any entries.
    pub(crate) fn needs_sync(&self) -> bool {
        self.disk
            != Disk {
                term: self.term,
                log: self.log,
            }
    }

    pub(crate) fn has_replaced_entry_on_disk(&self) -> bool {
        !self.log.starts_with(&self.disk.log)
    }

    fn hear_of(&mut self, term: Term) {
        if term > self.term {
            *self = Self {
                term,
                is_leader: false,
                ..*self
            };
        }
    }

    fn sync(&mut self) {
        self.disk = Disk {
            term: self.term,
            log: self.log,
        };
    }

    fn restart(&mut self) {
        *self = Self {
            term: self.disk.term,
            is_leader: false,
            log: self.disk.log,
            disk: self.disk,
        };
    }
}

impl Sent {
    /// The nodes that have acknowledged `index` in this term.
    pub(crate) fn holders(&self, index: Index, config: &Config) -> NodeSet {
        config.nodes().filter(|id| self.acks[id.slot()] >= index)
    }
}

impl State {
    /// A new cluster, in which `n1` has just won the first election.
    pub(crate) fn new(config: &Config) -> Self {
        let nodes = config.nodes().iter().map(|_| Node::default()).collect();
        let mut state = Self {
            nodes,
            ..Self::default()
        };
        state.apply(
            Action::Elect {
                leader: NodeId::default(),
                voters: config.nodes(),
            },
            config,
        );
        state
    }

    pub(crate) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.slot()]
    }

    pub(crate) fn sent(&self, term: Term) -> &Sent {
        &self.network[usize::from(term) - 1]
    }

    pub(crate) fn latest_term(&self) -> Term {
        self.network.len() as Term
    }

    /// How far `id`'s log matches its leader's: verified(T) in
    /// docs/internals/protocol/invariants.md#notices-commit-only-verified-entries.
    ///
    /// A real node needs an Append to find this out; the model delivers that Append immediately.
    fn verified(&self, id: NodeId) -> Index {
        let node = self.node(id);
        node.log.shared_with(&self.sent(node.term).log)
    }

    /// The index up to which `id` counts towards a commit in its term.
    fn matched(&self, id: NodeId, config: &Config) -> Index {
        let node = self.node(id);
        let mutant = if node.is_leader {
            Mutant::LeaderCountsUnpersisted
        } else {
            Mutant::FollowerCountsUnpersisted
        };
        if config.has(mutant) {
            return self.verified(id);
        }
        if node.disk.term == node.term {
            self.verified(id).min(node.persisted())
        } else {
            0
        }
    }

    /// Whether `id` follows another node. A restarted leader doesn't until the next term.
    pub(crate) fn is_follower(&self, id: NodeId) -> bool {
        self.sent(self.node(id).term).leader != id
    }

    fn node_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[id.slot()]
    }

    fn sent_mut(&mut self, term: Term) -> &mut Sent {
        &mut self.network[usize::from(term) - 1]
    }
}

/// The steps that the protocol allows.
impl State {
    pub(crate) fn actions(&self, config: &Config, actions: &mut Vec<Action>) {
        for id in config.nodes().iter() {
            let node = self.node(id);
            if node.is_leader {
                self.leader_actions(id, config, actions);
            } else if self.is_follower(id) {
                self.follower_commits(id, config, actions);
            }
            for term in node.term..=self.latest_term() {
                if self.may_append(id, term, config) {
                    actions.push(Action::Append { follower: id, term });
                }
            }
            if node.needs_sync() {
                actions.push(Action::Sync { node: id });
            }
            if node.needs_sync() || node.is_leader {
                actions.push(Action::Restart { node: id });
            }
            self.elections(id, config, actions);
        }
        if config.reads {
            Read::actions(self, config, actions);
        }
    }

    /// Lists the minimal quorums that can elect `candidate`. Extra votes would only silence their
    /// voters.
    fn elections(&self, candidate: NodeId, config: &Config, actions: &mut Vec<Action>) {
        let log = &self.node(candidate).log;
        if self.latest_term() == config.terms
            || !config.voters(log.membership()).contains(candidate)
        {
            return;
        }

        let wins = |voters: NodeSet| {
            voters.contains(candidate) && config.is_quorum(voters, log.membership())
        };
        let willing = config
            .nodes()
            .filter(|id| log.is_as_recent_as(&self.node(id).log));
        for voters in willing.subsets() {
            if wins(voters)
                && !voters
                    .iter()
                    .any(|id| wins(voters.filter(|other| other != id)))
            {
                actions.push(Action::Elect {
                    leader: candidate,
                    voters,
                });
            }
        }
    }

    fn leader_actions(&self, leader: NodeId, config: &Config, actions: &mut Vec<Action>) {
        let Node { term, log, .. } = *self.node(leader);
        let sent = self.sent(term);
        if self.writes < config.writes {
            actions.push(Action::Write { leader });
        }

        // Acknowledgements may be delayed, so the leader can commit less than a quorum has
        // persisted.
        let membership = config.halved_by(Mutant::HalfOfJointCommits, log.membership());
        for index in sent.commit + 1..=log.last_index() {
            if log.at(index).term == term
                && config.is_quorum(sent.holders(index, config), membership)
            {
                actions.push(Action::LeaderCommit { leader, index });
            }
        }

        let is_settled = sent.commit > 0 && log.at(sent.commit).membership == log.membership();
        let to = match log.membership() {
            Membership::Old if config.changes_membership() => Membership::Joint,
            // A leader never removes itself.
            Membership::Joint if config.new_voters.contains(leader) => Membership::New,
            _ => return,
        };
        if is_settled {
            actions.push(Action::ChangeMembership { leader, to });
        }
    }

    fn may_append(&self, follower: NodeId, term: Term, config: &Config) -> bool {
        let sent = self.sent(term);
        let next = self.node(follower).log.shared_with(&sent.log) + 1;
        if sent.leader == follower || next > sent.log.last_index() {
            return false;
        }

        // A voter doesn't accept the entry that removes it.
        sent.log.at(next).membership != Membership::New || config.new_voters.contains(follower)
    }

    /// Lists the commits that would reveal something new to clients. A notice from the leader never
    /// does.
    fn follower_commits(&self, follower: NodeId, config: &Config, actions: &mut Vec<Action>) {
        let known = self.node(follower).log.shared_with(&self.acknowledged);
        let index = self.early_commit(follower, config);
        if index > known {
            actions.push(Action::EarlyCommit { follower, index });
        }
        let index = self.agg_commit(follower, config);
        if index > known {
            actions.push(Action::AggCommit { follower, index });
        }
    }

    /// The highest index that `follower` can commit on its own, or 0. Mirrors
    /// `Follower::commit_early`.
    pub(crate) fn early_commit(&self, follower: NodeId, config: &Config) -> Index {
        let node = self.node(follower);
        let membership = node.log.membership();
        let voters = config.voters(membership);
        let has_three_voters = membership != Membership::Joint && voters.len() == 3;
        if !voters.contains(follower)
            || !(has_three_voters || config.has(Mutant::EarlyCommitWithAnyVoters))
        {
            return 0;
        }

        let sent = self.sent(node.term);
        let index = self
            .matched(follower, config)
            .min(sent.acks[sent.leader.slot()]);
        let is_current = node.log.at(index).term == node.term;
        if is_current || config.has(Mutant::EarlyCommitOfEarlierTerm) {
            index
        } else {
            0
        }
    }

    /// The highest index that an AggCommit from `follower`'s own term and epoch can commit, or 0.
    pub(crate) fn agg_commit(&self, follower: NodeId, config: &Config) -> Index {
        let Node { term, log, .. } = *self.node(follower);
        let sent = self.sent(term);
        let epoch = log.membership();
        // The leader only arms the aggregator for a committed membership that isn't joint.
        if epoch == Membership::Joint || epoch > sent.log.at(sent.commit).membership {
            return 0;
        }

        // An acknowledgement carries the epoch of its sender's log, so it covers no entry from a
        // later one.
        let is_announced = |&index: &Index| {
            sent.log.at(index)
                == Entry {
                    term,
                    membership: epoch,
                }
                && config.is_quorum(sent.holders(index, config), epoch)
        };
        (1..=sent.log.last_index())
            .rfind(is_announced)
            .unwrap_or(0)
            .min(self.verified(follower))
    }
}

/// The effects of the steps.
impl State {
    pub(crate) fn apply(&mut self, action: Action, config: &Config) {
        match action {
            Action::Elect { leader, voters } => self.elect(leader, voters),
            Action::Write { leader } => {
                self.writes += 1;
                self.propose(leader, self.node(leader).log.membership());
            }
            Action::ChangeMembership { leader, to } => self.propose(leader, to),
            Action::Append { follower, term } => self.append(follower, term),
            Action::Sync { node } => self.node_mut(node).sync(),
            Action::Restart { node } => self.node_mut(node).restart(),
            Action::LeaderCommit { leader, index } => {
                self.sent_mut(self.node(leader).term).commit = index;
                self.acknowledge_writes(leader, index);
            }
            Action::EarlyCommit { follower, index } => self.acknowledge_writes(follower, index),
            Action::AggCommit { follower, index } => self.acknowledge_writes(follower, index),
            Action::Read(action) => {
                if let ReadAction::Confirm { follower, term } = action {
                    self.node_mut(follower).hear_of(term);
                }
                self.read = Some(Read::after(action, self, config));
            }
        }

        if config.disks == Disks::Instant {
            for node in self.nodes.iter_mut() {
                node.sync();
            }
        }
        self.send_acks(config);
        self.read = self.read.filter(|read| !read.is_abandoned(self));
    }

    fn elect(&mut self, leader: NodeId, voters: NodeSet) {
        self.network.push(Sent {
            leader,
            ..Sent::default()
        });
        let term = self.latest_term();
        // A vote requires a sync, which also persists all earlier writes.
        for voter in voters.iter() {
            self.node_mut(voter).hear_of(term);
            self.node_mut(voter).sync();
        }

        self.node_mut(leader).is_leader = true;
        self.propose(leader, self.node(leader).log.membership());
    }

    fn propose(&mut self, leader: NodeId, membership: Membership) {
        let node = self.node_mut(leader);
        node.log.push(Entry {
            term: node.term,
            membership,
        });

        let Node { term, log, .. } = *node;
        self.sent_mut(term).log = log;
    }

    fn append(&mut self, follower: NodeId, term: Term) {
        let entries = self.sent(term).log;
        let node = self.node_mut(follower);
        node.hear_of(term);
        // The new entry replaces a conflicting one and everything after it.
        node.log = entries.up_to(node.log.shared_with(&entries) + 1);
    }

    /// Every node acknowledges as early as it can. No behavior is lost, because messages can be
    /// delayed.
    fn send_acks(&mut self, config: &Config) {
        for id in config.nodes().iter() {
            let matched = self.matched(id, config);
            let ack = &mut self.sent_mut(self.node(id).term).acks[id.slot()];
            *ack = matched.max(*ack);
        }
    }

    fn acknowledge_writes(&mut self, id: NodeId, index: Index) {
        // Conflicting entries replace the known ones, which violates `WRITES_STAY`.
        let committed = self.node(id).log.up_to(index);
        if !self.acknowledged.starts_with(&committed) {
            self.acknowledged = committed;
        }
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (node, number) in self.nodes.iter().zip(1..) {
            let Node {
                term, log, disk, ..
            } = node;
            let role = if node.is_leader { "leader" } else { "follower" };
            writeln!(
                f,
                "n{number}: {role} in term {term}, log {log:?}, on disk {:?}",
                disk.log
            )?;
        }
        write!(f, "acknowledged: {:?}", self.acknowledged)?;
        if let Some(read) = &self.read {
            write!(f, "\n{read:?}")?;
        }
        Ok(())
    }
}
