//! Finds out whether all members of a memory-mode group have lost their state (protocol.md §7.5).
//!
//! While a node without state waits to be added, it listens for TCP connections at its `peers`
//! address. To each connection it sends an [`Account`] and closes it. A running member sends its
//! own greeting at the same address (`process::watch`), so one connection tells the two apart.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::{Buf, BufMut};
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::membership::Membership;
use r2p2::{Address, Instant};
use r2p2_seal::{Secret, WallTime, is_equal};
use r2p2_udp::wall_time;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

/// First bytes of an account. The last of them is the version of this format.
const MAGIC: [u8; 4] = *b"HCL\x01";
/// Length of the fields between [`MAGIC`] and the membership.
const FIELDS_LEN: usize = 15;
/// Maximum length of an account. A membership has few members, and one removed incarnation per
/// node.
const ACCOUNT_MAX: u64 = 1 << 16;
/// Time to establish a connection, and then time to read from it.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a signed account is valid, and so the largest tolerated difference between the
/// clocks of two machines. Accounts are compared twice, so a replayed old one alone has no effect.
const SIGNED_FOR: Duration = Duration::from_secs(60);
/// Time for which members must be unreachable before `--new` starts a cluster without them. A node
/// that begins to run is unreachable for a moment.
const UNREACHABLE_FOR: Duration = Duration::from_secs(2);

/// The report of a node without state about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Account {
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
    fn emit(&self) -> Vec<u8> {
        let mut to = MAGIC.to_vec();
        to.put_u32(self.group.0);
        to.put_u16(self.node.0);
        to.put_u64(self.process);
        to.put_u8(self.new.into());
        to.extend(self.newest.emit());
        to
    }

    /// Encodes the account with the time and a tag, if there is a secret.
    fn sign(&self, secrets: &[Secret], now: WallTime) -> Vec<u8> {
        let mut bytes = self.emit();
        if let Some(secret) = secrets.first() {
            let time = now.to_be_bytes();
            let tag = secret.tag(&[b"account ", &time, &bytes]);
            bytes.extend_from_slice(&time);
            bytes.extend_from_slice(&tag);
        }
        bytes
    }

    /// Checks and parses a signed account. `bytes` follow [`MAGIC`].
    fn verify(bytes: &[u8], secrets: &[Secret], now: WallTime) -> Option<Self> {
        if secrets.is_empty() {
            return Self::parse(bytes);
        }
        let (rest, tag) = bytes.split_last_chunk::<{ Secret::LEN }>()?;
        let (account, time) = rest.split_last_chunk::<8>()?;
        let is_new = now.abs_diff(WallTime::from_be_bytes(*time)) <= SIGNED_FOR.as_micros() as u64;
        let expected = |secret: &Secret| secret.tag(&[b"account ", time, &MAGIC, account]);
        (is_new && secrets.iter().any(|secret| is_equal(&expected(secret), tag))).then(|| Self::parse(account))?
    }

    /// Parses an account from the bytes that follow [`MAGIC`].
    fn parse(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() < FIELDS_LEN {
            return None;
        }
        let (group, node) = (GroupId(bytes.get_u32()), NodeId(bytes.get_u16()));
        let (process, new) = (bytes.get_u64(), bytes.get_u8() != 0);
        Some(Self { group, node, process, new, newest: Membership::parse(bytes)? })
    }
}

/// Thread that sends an account to every process that connects. Dropping this value ends it.
pub(super) struct Answering {
    listener: Arc<TcpListener>,
    thread: Option<JoinHandle<()>>,
}

impl Answering {
    pub(super) fn start(address: Address, account: &Account, secrets: &[Secret]) -> io::Result<Self> {
        let listener = Arc::new(TcpListener::bind(address)?);
        let (shared, account, secrets) = (Arc::clone(&listener), account.clone(), secrets.to_vec());
        let work = move || {
            loop {
                match shared.accept() {
                    // The send buffer of a new connection has room for an account.
                    Ok((mut stream, _)) => _ = stream.write_all(&account.sign(&secrets, wall_time())),
                    Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) => {}
                    Err(_) => return,
                }
            }
        };
        let thread = thread::Builder::new().name("survey".to_owned()).spawn(work)?;
        Ok(Self { listener, thread: Some(thread) })
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        // This ends the call of `accept` with an error.
        let is_shut = SockRef::from(&*self.listener).shutdown(Shutdown::Both).is_ok();
        if let Some(thread) = self.thread.take().filter(|_| is_shut) {
            _ = thread.join();
        }
    }
}

/// Result of asking all members once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Survey {
    /// The nodes without state, including the asking one.
    waiting: BTreeMap<NodeId, Account>,
    /// Addresses of running processes, which may have the state.
    pub(super) running: Vec<Address>,
    /// The newest membership that any waiting node has known.
    pub(super) newest: Membership,
}

enum Answer {
    /// No process listens at the address, or the machine is unreachable.
    None,
    Running,
    Waiting(Account),
}

impl Survey {
    /// Asks all members of the newest membership, and the nodes at the `configured` addresses.
    pub(super) fn ask(me: &Account, address: Address, configured: &[Address], secrets: &[Secret]) -> Self {
        let mut asked = vec![address];
        let (waiting, newest) = (BTreeMap::from([(me.node, me.clone())]), me.newest.clone());
        let mut survey = Self { waiting, running: Vec::new(), newest };
        loop {
            let members = survey.newest.members.values().map(|member| member.addresses.peers);
            let next = members.chain(configured.iter().copied()).find(|address| !asked.contains(address));
            let Some(next) = next else { return survey };
            asked.push(next);
            match ask(address.ip(), next, secrets) {
                Answer::Waiting(account) if account.group == me.group => {
                    // Of two memberships with the same epoch, all nodes must choose the same one.
                    let rank = |membership: &Membership| (membership.epoch, membership.emit());
                    if rank(&account.newest) > rank(&survey.newest) {
                        survey.newest = account.newest.clone();
                    }
                    survey.waiting.insert(account.node, account);
                }
                Answer::Running => survey.running.push(next),
                Answer::None | Answer::Waiting(_) => {}
            }
        }
    }

    /// The members that neither run nor have said that they lost their state.
    pub(super) fn unreachable(&self) -> Vec<(NodeId, Address)> {
        let members = self.newest.members.iter().map(|(id, member)| (id.node(), member.addresses.peers));
        members.filter(|(node, at)| !self.waiting.contains_key(node) && !self.running.contains(at)).collect()
    }

    /// The nodes other than `starter` that wait to join.
    pub(super) fn waiting_beside(&self, starter: NodeId) -> impl Iterator<Item = NodeId> {
        self.waiting.keys().copied().filter(move |node| *node != starter)
    }

    /// The node that starts the empty cluster. `None` if a member may still have the state.
    ///
    /// All waiting nodes choose the same one: the lowest node with `--new`, or else the lowest
    /// voter.
    fn starter(&self) -> Option<NodeId> {
        if !self.running.is_empty() {
            return None;
        }
        let permitted = self.waiting.values().filter(|account| account.new).map(|account| account.node).min();
        let lowest = || self.newest.voters().map(|id| id.node()).min();
        permitted.or_else(|| self.unreachable().is_empty().then(lowest)?)
    }
}

/// Connects to a member, and reads whether it runs or waits without state.
fn ask(source: IpAddr, to: Address, secrets: &[Secret]) -> Answer {
    let Ok(mut stream) = connect(source, to) else { return Answer::None };
    let (mut magic, mut bytes) = ([0; MAGIC.len()], Vec::new());
    // A process that accepts connections and sends nothing may be a paused member.
    if stream.read_exact(&mut magic).is_err() || magic != MAGIC {
        return Answer::Running;
    }
    let read = stream.take(ACCOUNT_MAX).read_to_end(&mut bytes);
    let account = read.ok().and_then(|_| Account::verify(&bytes, secrets, wall_time()));
    account.map_or(Answer::None, Answer::Waiting)
}

/// Opens a TCP connection from `source`. The source is explicit, because members accept only
/// connections from the address of a member.
fn connect(source: IpAddr, to: Address) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to.into()), Type::STREAM, Some(Protocol::TCP))?;
    // The system chooses if this node has no such address, as behind NAT or with the other family.
    _ = socket.bind(&SocketAddr::new(source, 0).into());
    socket.connect_timeout(&SocketAddr::from(to).into(), TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket.into())
}

/// Compares successive surveys.
///
/// One survey does not prove that all members were without state at the same time: one may have
/// received the state from another that lost it before it was asked. If two successive surveys find
/// the same waiting processes, none of them had the state between the two.
#[derive(Default)]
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
    use std::net::Ipv4Addr;

    use super::*;
    use hovercraft_core::id::{Incarnation, MemberId};
    use hovercraft_core::membership::Addresses;

    fn address(node: u16) -> Address {
        Address::v4(Ipv4Addr::LOCALHOST, 7000 + node)
    }

    fn membership(epoch: u64, nodes: &[u16]) -> Membership {
        let addresses = |at| Addresses { peers: at, requests: at, group_requests: None };
        let voter = |node: &u16| (MemberId::new(NodeId(*node), Incarnation(1)), addresses(address(*node)));
        Membership { epoch, ..Membership::of_voters(nodes.iter().map(voter)) }
    }

    fn account(node: u16, newest: &Membership) -> Account {
        Account { group: GroupId(1), node: NodeId(node), process: 5, new: false, newest: newest.clone() }
    }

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
    fn a_waiting_node_answers_until_it_stops() {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        let at = Address::v4(Ipv4Addr::LOCALHOST, free);
        let account = account(7, &membership(3, &[7, 8]));
        let (own, other) = ([Secret::new([1; 32])], [Secret::new([2; 32])]);
        for secrets in [&[][..], &own] {
            let answering = Answering::start(at, &account, secrets).unwrap();
            assert!(matches!(ask(at.ip(), at, secrets), Answer::Waiting(answer) if answer == account));
            assert!(matches!(ask(at.ip(), at, &other), Answer::None), "without the key of the cluster");
            drop(answering);
            assert!(matches!(ask(at.ip(), at, secrets), Answer::None));
        }
    }
}
