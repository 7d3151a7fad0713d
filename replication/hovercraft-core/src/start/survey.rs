//! Finds out whether all members of a memory-mode group have lost their state (protocol.md §7.5).
//!
//! A node without state connects to the `peers` address of each member. A node that waits like
//! itself answers with an [`Account`]. Any other process there may have the state.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, BufMut};
use r2p2::{Address, Instant};

use crate::id::{GroupId, Incarnation, MemberId, NodeId};
use crate::membership::{Addresses, Membership};

/// Length of the fields before the membership in an encoded account.
const FIELDS_LEN: usize = 15;
/// Time for which members must be unreachable before `--new` starts a cluster without them. A node
/// that begins to run is unreachable for a moment.
const UNREACHABLE_FOR: Duration = Duration::from_secs(2);

/// The report of a node without state about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Account {
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    /// Random number that tells this process from earlier ones of the same node.
    pub(super) process: u64,
    /// Whether an operator has permitted this node to start an empty cluster (`--new`).
    pub(super) new: bool,
    /// The newest membership that the node has known.
    pub(super) newest: Membership,
}

impl Account {
    /// Encodes the account.
    pub fn emit(&self) -> Vec<u8> {
        let mut to = Vec::new();
        to.put_u32(self.group.0);
        to.put_u16(self.node.0);
        to.put_u64(self.process);
        to.put_u8(self.new.into());
        to.extend(self.newest.emit());
        to
    }

    /// Decodes an account. Any bytes are safe; `None` if they are no account.
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() < FIELDS_LEN {
            return None;
        }
        let (group, node) = (GroupId(bytes.get_u32()), NodeId(bytes.get_u16()));
        let (process, new) = (bytes.get_u64(), bytes.get_u8() != 0);
        Some(Self { group, node, process, new, newest: Membership::parse(bytes)? })
    }
}

/// The result of a connection to the `peers` address of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// No process listens at the address, or the machine is unreachable.
    None,
    /// A process has accepted the connection, and has sent no account. It may be a paused member.
    Running,
    /// A node without state waits there.
    Waiting(Account),
}

/// A survey in progress. It asks all members of the newest membership, and all configured nodes.
#[derive(Debug)]
pub(super) struct Round {
    group: GroupId,
    configured: Vec<Address>,
    /// The node's own address, and then the asked ones in order.
    asked: Vec<Address>,
    survey: Survey,
}

impl Round {
    /// Begins the survey of the node `me` at `address`.
    pub(super) fn new(me: Account, address: Address, configured: Vec<Address>) -> Self {
        let (group, newest) = (me.group, me.newest.clone());
        let survey = Survey { waiting: BTreeMap::from([(me.node, me)]), running: Vec::new(), newest };
        Self { group, configured, asked: vec![address], survey }
    }

    /// Returns the next address to ask; `None` if the survey is complete.
    pub(super) fn ask_next(&mut self) -> Option<Address> {
        let members = self.survey.newest.members.values().map(|member| member.addresses.peers);
        let next = members.chain(self.configured.iter().copied()).find(|address| !self.asked.contains(address))?;
        self.asked.push(next);
        Some(next)
    }

    /// Adds the answer from the address that was asked last.
    pub(super) fn add(&mut self, answer: Answer) {
        match answer {
            Answer::Waiting(account) if account.group == self.group => {
                // Of two memberships with the same epoch, all nodes must choose the same one.
                let rank = |membership: &Membership| (membership.epoch, membership.emit());
                if rank(&account.newest) > rank(&self.survey.newest) && !mutated!(NewerMembersIgnored) {
                    self.survey.newest = account.newest.clone();
                }
                self.survey.waiting.insert(account.node, account);
            }
            Answer::Running => self.survey.running.extend(self.asked.last()),
            Answer::None | Answer::Waiting(_) => {}
        }
    }

    /// Returns the result.
    pub(super) fn finish(self) -> Survey {
        self.survey
    }
}

/// Result of asking all members once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Survey {
    /// The nodes without state, including the asking one.
    waiting: BTreeMap<NodeId, Account>,
    running: Vec<Address>,
    /// The newest membership that any waiting node has known.
    newest: Membership,
}

impl Survey {
    /// Returns the addresses of running processes, which may have the state.
    pub(super) fn running(&self) -> &[Address] {
        &self.running
    }

    /// Returns the members that neither run nor have said that they lost their state.
    fn unreachable(&self) -> Vec<(NodeId, Address)> {
        let members = self.newest.members.iter().map(|(id, member)| (id.node(), member.addresses.peers));
        members.filter(|(node, at)| !self.waiting.contains_key(node) && !self.running.contains(at)).collect()
    }

    /// Lists the unreachable members with their addresses, for messages.
    pub(super) fn name_unreachable(&self) -> String {
        self.unreachable().iter().map(|(node, at)| format!("{node} at {at}")).collect::<Vec<_>>().join(", ")
    }

    /// Returns the identity of `starter` in the empty group, and the first membership of that group.
    /// `last` is the last incarnation that has run on its machine.
    pub(super) fn empty_group(&self, starter: NodeId, at: Addresses, last: Incarnation) -> (MemberId, Membership) {
        let (member, membership) = self.newest.started_empty(starter, at, last);
        (member, membership.awaiting(self.waiting.keys().copied().filter(|node| *node != starter)))
    }

    /// Returns the node that starts the empty cluster. `None` if a member may still have the state.
    ///
    /// All waiting nodes choose the same one: the lowest node with `--new`, or else the lowest
    /// voter.
    fn starter(&self) -> Option<NodeId> {
        let permitted = self.waiting.values().filter(|account| account.new).map(|account| account.node).min();
        let overrides = permitted.is_some() && mutated!(NewOverridesRunning);
        if !self.running.is_empty() && !overrides {
            return None;
        }
        let have_all_lost = self.unreachable().is_empty()
            || mutated!(MajorityStartsEmpty) && self.newest.is_quorum(|id| self.waiting.contains_key(&id.node()));
        let lowest = || self.newest.voters().map(|id| id.node()).min();
        permitted.or_else(|| have_all_lost.then(lowest)?)
    }
}

/// Compares successive surveys.
///
/// One survey does not prove that all members were without state at the same time: one may have
/// received the state from another that lost it before it was asked. If two successive surveys find
/// the same waiting processes, none of them had the state between the two.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The latest survey, and the time at which its result was first found.
    last: Option<(Survey, Instant)>,
    confirmed: Option<Survey>,
}

impl Evidence {
    /// Adds a survey. Returns the node that starts the empty cluster, once that is certain.
    pub(super) fn add(&mut self, now: Instant, survey: &Survey) -> Option<NodeId> {
        let since = match &self.last {
            Some((last, since)) if last == survey => *since,
            _ => {
                self.last = Some((survey.clone(), now));
                return None;
            }
        };
        self.confirmed = Some(survey.clone());
        let is_settled = survey.unreachable().is_empty() || now.since(since) >= UNREACHABLE_FOR;
        survey.starter().filter(|_| is_settled)
    }

    /// Returns the latest result that two successive surveys have found. Error messages report it.
    ///
    /// A single survey can mislead. A waiting node that exits while it is asked closes the
    /// connection without an answer, so that survey counts it as running. This is common, because
    /// nodes that were started together also give up together.
    pub(super) fn confirmed(&self) -> Option<&Survey> {
        self.confirmed.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{account, address, membership};
    use super::*;

    fn survey(newest: &Membership, waiting: &[u16]) -> Survey {
        let waiting = waiting.iter().map(|node| (NodeId(*node), account(*node, newest))).collect();
        Survey { waiting, running: Vec::new(), newest: newest.clone() }
    }

    /// Nodes 1 and 2 have committed a write while node 3 was cut off. If node 2 forgets, node 1 is
    /// the only one that still knows it.
    #[test]
    fn a_cluster_starts_empty_only_if_all_members_have_lost_their_state() {
        let members = membership(1, &[1, 2, 3]);
        assert_eq!(survey(&members, &[3, 2, 1]).starter(), Some(NodeId(1)));
        assert_eq!(survey(&members, &[2, 3]).starter(), None, "node 1 cannot be asked");
        let running = Survey { running: vec![address(1)], ..survey(&members, &[2, 3]) };
        assert_eq!(running.starter(), None, "node 1 has the state");
        assert_eq!(survey(&membership(9, &[4, 5, 6]), &[1, 2, 3]).starter(), None, "the group has moved");
    }

    #[test]
    fn an_operator_can_start_an_empty_cluster_without_unreachable_members() {
        let members = membership(1, &[1, 2, 3]);
        let mut survey = survey(&members, &[1, 2]);
        survey.waiting.get_mut(&NodeId(2)).unwrap().new = true;
        assert_eq!(survey.starter(), Some(NodeId(2)));
        let (mut evidence, start) = (Evidence::default(), Instant::ZERO);
        assert_eq!(evidence.add(start, &survey), None);
        assert_eq!(evidence.add(start + UNREACHABLE_FOR / 2, &survey), None);
        assert_eq!(evidence.add(start + UNREACHABLE_FOR, &survey), Some(NodeId(2)));
        survey.running.push(address(3));
        assert_eq!(survey.starter(), None, "a running member may have the state");
    }

    #[test]
    fn two_surveys_must_find_the_same_processes() {
        let members = membership(1, &[1, 2]);
        let first = survey(&members, &[1, 2]);
        let mut other = first.clone();
        other.waiting.get_mut(&NodeId(2)).unwrap().process = 6;
        let mut evidence = Evidence::default();
        assert_eq!(evidence.add(Instant::ZERO, &first), None);
        assert_eq!(evidence.add(Instant::ZERO, &other), None);
        assert_eq!(evidence.add(Instant::ZERO, &other), Some(NodeId(1)));
    }

    #[test]
    fn a_node_that_exits_while_it_is_asked_is_not_reported_as_running() {
        let members = membership(1, &[1, 2, 3]);
        let both_wait = survey(&members, &[2, 3]);
        let exiting = Survey { running: vec![address(3)], ..survey(&members, &[2]) };
        let mut evidence = Evidence::default();
        for survey in [&both_wait, &both_wait, &exiting] {
            assert_eq!(evidence.add(Instant::ZERO, survey), None);
        }
        assert_eq!(evidence.confirmed(), Some(&both_wait));
        evidence.add(Instant::ZERO, &exiting);
        assert_eq!(evidence.confirmed(), Some(&exiting), "a process that stays silent may be a paused member");
    }

    #[test]
    fn an_account_is_decoded_unchanged_and_no_part_of_it_is() {
        let account = Account { new: true, ..account(7, &membership(3, &[7, 8])) };
        let bytes = account.emit();
        assert_eq!(Account::parse(&bytes), Some(account));
        assert!((0..=FIELDS_LEN).all(|len| Account::parse(&bytes[..len]).is_none()));
    }
}
