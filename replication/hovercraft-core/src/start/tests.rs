use std::cell::Cell;
use std::io;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use r2p2::client::{ClientConfig, Completion};

use super::*;
use crate::client::{Contacts, Endpoint, Receivers};
use crate::config::NodeConfig;

const PROOF: OldCopy = OldCopy { by: NodeId(2), stored: 40 };

pub(super) fn address(node: u16) -> Address {
    Address::v4(Ipv4Addr::LOCALHOST, 7000 + node)
}

fn addresses(node: u16) -> Addresses {
    Addresses { peers: address(node), requests: address(node), group_requests: None }
}

fn member(node: u16, incarnation: u32) -> MemberId {
    MemberId::new(NodeId(node), Incarnation(incarnation))
}

pub(super) fn membership(epoch: u64, nodes: &[u16]) -> Membership {
    Membership { epoch, ..Membership::of_voters(nodes.iter().map(|node| (member(*node, 1), addresses(*node)))) }
}

pub(super) fn account(node: u16, newest: &Membership) -> Account {
    Account { group: GroupId(1), node: NodeId(node), process: 5, new: false, newest: newest.clone() }
}

/// The configuration of node 1 of three.
fn config() -> StartConfig {
    let first = membership(1, &[1, 2, 3]);
    StartConfig {
        group: GroupId(1),
        node: NodeId(1),
        addresses: addresses(1),
        configured: (1..=3).map(|node| (NodeId(node), addresses(node))).collect(),
        others: Vec::new(),
        join: false,
        new: false,
        learner: false,
        versions: NodeConfig::new(member(1, 1), first.clone()).service,
        first,
        process: 5,
        join_timeout: Duration::from_secs(10),
    }
}

/// A network in which no leader answers.
struct Silence(Rc<Cell<Instant>>, Endpoint);

impl Transport for Silence {
    fn now(&self) -> Instant {
        self.0.get()
    }

    fn with_endpoint<R>(&mut self, call: impl FnOnce(&mut Endpoint, Instant) -> R) -> R {
        call(&mut self.1, self.0.get())
    }

    async fn completions(&mut self, patience: Duration) -> io::Result<Vec<Completion>> {
        self.0.set(self.0.get() + patience);
        Ok(Vec::new())
    }
}

/// A host in that network, on which `peer` answers the survey.
struct Machine<F> {
    now: Rc<Cell<Instant>>,
    peer: F,
    writes: Vec<Write>,
}

impl<F: Fn(u16) -> Answer> Host for Machine<F> {
    type Transport = Silence;
    type Error = ();

    fn now(&self) -> Instant {
        self.now.get()
    }

    fn operator(&mut self) -> Result<Operator<Silence>, ()> {
        let group = Receivers::Unicast(Vec::new());
        let contacts = Contacts { epoch: 0, nodes: Vec::new(), group, group_stays: false };
        Ok(Operator::new(Silence(Rc::clone(&self.now), Endpoint::new(ClientConfig::default(), contacts, 1))))
    }

    fn listen(&mut self, _: Option<&Account>) {}

    fn look_up(&mut self, _: &Membership) -> Vec<Address> {
        Vec::new()
    }

    async fn connect(&mut self, to: Address) -> Answer {
        (self.peer)(to.port() - 7000)
    }

    async fn write(&mut self, write: Write) -> Result<(), ()> {
        self.writes.push(write);
        Ok(())
    }
}

/// Executes a start without a leader. Returns the writes and the decision.
fn run(config: &StartConfig, found: Found, peer: impl Fn(u16) -> Answer) -> (Vec<Write>, Result<Startup, Refusal<()>>) {
    let mut host = Machine { now: Rc::default(), peer, writes: Vec::new() };
    let polled = pin!(Start::new(config, &mut host).run(found)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(decision) = polled else { panic!("this host never waits") };
    (host.writes, decision)
}

fn marked(data: Data) -> Found {
    Found::Disk { data, mark: Some((Incarnation(1), Some(PROOF))) }
}

fn store(incarnation: u32) -> Data {
    Data::Store { member: member(1, incarnation), membership: None }
}

fn silent(_: u16) -> Answer {
    Answer::None
}

#[test]
fn without_a_leader_only_a_complete_old_copy_runs() {
    let (writes, decision) = run(&config(), marked(store(1)), silent);
    assert_eq!((writes, decision.unwrap().old_copy), (Vec::new(), Some(PROOF)));
    for data in [Data::Unreadable, Data::None] {
        let (writes, decision) = run(&config(), marked(data), silent);
        assert!(writes.is_empty() && matches!(decision, Err(Refusal::NotJoined(_))), "{decision:?}");
    }
}

#[test]
fn without_a_leader_damaged_data_is_neither_used_nor_changed() {
    let damaged = |owner| Data::Damaged { owner, what: "segment 3 is missing".to_owned() };
    let begun = Some((Incarnation(1), None));
    let found = [(damaged(None), None), (damaged(Some(Incarnation(1))), None), (store(1), begun), (Data::None, begun)];
    for (data, mark) in found {
        let (writes, decision) = run(&config(), Found::Disk { data, mark }, silent);
        assert!(writes.is_empty() && matches!(decision, Err(Refusal::NotJoined(NotJoined::Damaged { .. }))));
    }
    let alone = StartConfig { configured: [(NodeId(1), addresses(1))].into(), ..config() };
    let (writes, decision) = run(&alone, Found::Disk { data: damaged(None), mark: None }, silent);
    let Err(Refusal::NotJoined(error @ NotJoined::Alone { .. })) = decision else { panic!("{decision:?}") };
    assert!(writes.is_empty() && error.to_string().contains("segment 3 is missing"), "{error}");
}

#[test]
fn the_mark_of_a_replaced_copy_is_removed() {
    let (writes, decision) = run(&config(), marked(store(2)), silent);
    assert_eq!((writes, decision.unwrap().old_copy), (vec![Write::RemoveMark], None));
}

#[test]
fn a_survey_asks_the_members_that_another_node_has_recorded() {
    let found = || Found::Memory { last: Some(Incarnation(1)), newest: None };
    let grown = membership(4, &[1, 2, 3, 4]);
    let waiting = |node| Answer::Waiting(account(node, &grown));
    for (fourth, new, text) in [
        (Answer::None, false, "cannot be asked: n4 at 127.0.0.1:7004."),
        (Answer::Running, true, "may still have the state: 127.0.0.1:7004."),
        (Answer::Running, false, "the group did not add it"),
    ] {
        let peer = |node| if node < 4 { waiting(node) } else { fourth.clone() };
        let (writes, decision) = run(&StartConfig { new, ..config() }, found(), peer);
        let Err(Refusal::NotJoined(error)) = decision else { panic!("{decision:?}") };
        assert!(writes.is_empty() && error.to_string().contains(text), "{error}");
    }
    let (writes, decision) = run(&config(), found(), waiting);
    let startup = decision.unwrap();
    assert_eq!((startup.origin, startup.membership.awaited.len()), (Origin::Empty, 3));
    assert_eq!(writes, [Write::BootMarker(Incarnation(2)), Write::Membership(startup.membership)]);
}

#[test]
fn a_configuration_never_outranks_a_recorded_membership() {
    // The new node 1 lists only node 4, which has restarted. Nodes 2 and 3 run behind a partition.
    let config = StartConfig { first: membership(1, &[4]), join: true, ..config() };
    let recorded = membership(1, &[2, 3, 4]);
    let peer = |node| if node == 4 { Answer::Waiting(account(4, &recorded)) } else { Answer::None };
    let (_, decision) = run(&config, Found::Memory { last: None, newest: None }, peer);
    assert!(matches!(decision, Err(Refusal::NotJoined(NotJoined::Unreachable { .. }))), "{decision:?}");
}

#[test]
fn a_damaged_node_neither_undoes_its_removal_nor_evicts_its_successor() {
    let (config, first) = (config(), Some(Incarnation(1)));
    let with = |incarnation, at| Membership::of_voters([(member(1, incarnation), addresses(at))]);
    assert!(is_superseded(&with(2, 9), &config, first) && is_superseded(&with(1, 9), &config, None));
    assert!(!is_superseded(&with(1, 9), &config, first), "the node has moved");
    assert!(!is_superseded(&with(2, 1), &config, first), "an earlier start was interrupted");
    assert!(is_superseded(&membership(2, &[2, 3]), &config, first));
    assert!(!is_superseded(&membership(2, &[2, 3]).awaiting([NodeId(1)]), &config, first));
}

#[test]
fn only_the_first_membership_takes_the_addresses_of_the_configuration() {
    let mut moved = config();
    moved.configured.insert(NodeId(2), addresses(20));
    for (epoch, expected) in [(1, addresses(20)), (2, addresses(2))] {
        let data = Data::Store { member: member(1, 1), membership: Some(membership(epoch, &[1, 2, 3])) };
        let startup = run(&moved, Found::Disk { data, mark: None }, silent).1.unwrap();
        assert_eq!(startup.membership.get(member(2, 1)).map(|member| member.addresses), Some(expected));
    }
}
