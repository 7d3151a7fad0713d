//! Tests of membership discovery against scripted replies.

use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use r2p2::client::{Class, ClientConfig, Completion, Outcome};
use r2p2::server::write_response;
use r2p2::wire::{Extensions, Header, Packet, Session};
use r2p2::{Address, Instant};

use super::*;
use crate::NodeId;
use crate::admin::MembersReport;
use crate::id::{ClusterId, GroupId, Incarnation, MemberId};
use crate::membership::{Addresses, Membership};

const MS: Duration = Duration::from_millis(1);

#[test]
fn a_node_that_names_a_newer_epoch_is_asked_for_the_members() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(2, 1);
    assert_eq!(world.queries(), [], "the client knows epoch 1");

    world.answer_all(3, 2);
    assert_eq!(world.queries(), [at(3)]);
    world.report(3, 2, &[1, 2, 4]);
    assert_eq!(world.endpoint.epoch(), 2);
    assert_eq!(ids(&world), [1, 2, 4]);
    assert_eq!(
        world.endpoint.group().addresses(),
        [group_at(1), group_at(2), group_at(4)]
    );

    world.submit();
    let to: Vec<_> = world.take_sent().iter().map(|sent| sent.to).collect();
    assert_eq!(to, [Recipient::Group]);
    assert_eq!(
        (world.done.len(), world.endpoint.outstanding()),
        (1, 1),
        "queries do not count as operations"
    );
    assert_eq!(world.endpoint.search_counters().found, 1);
}

#[test]
fn a_client_without_an_epoch_asks_the_first_node_that_answers() {
    let mut world = World::new(&[2], 0);
    world.submit();
    world.open(2, 1);
    assert_eq!(world.queries(), [at(2)]);
    world.report(2, 1, &[1, 2, 3]);
    assert_eq!(
        ids(&world),
        [1, 2, 3],
        "the client learns the other nodes, although the membership has not changed"
    );
}

#[test]
fn operations_in_flight_are_sent_to_the_new_nodes() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.submit();
    let first = world.take_sent();

    world.answer(1, &first[0], Some(9));
    world.report(1, 9, &[4, 5, 6]);
    let again = world.take_sent();
    assert_eq!(
        again.len(),
        1,
        "only the unanswered operation is sent again"
    );
    assert_eq!(
        (again[0].to, again[0].header.rid),
        (Recipient::Group, first[1].header.rid)
    );

    world.answer(5, &again[0], Some(9));
    assert!(
        world
            .done
            .iter()
            .all(|done| matches!(done.outcome, Outcome::Ok(_)))
    );
    assert_eq!(world.queries(), []);
}

#[test]
fn other_nodes_are_asked_if_the_first_does_not_answer() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(3, 5);

    let mut asked = Vec::new();
    world.run_for(5000 * MS, |world| asked.extend(world.queries()));
    asked.dedup();
    assert_eq!(
        asked[..4],
        [at(3), at(1), at(2), at(3)],
        "one after the other"
    );

    let queries = world.endpoint.search_counters().asked_for_newer;
    assert!(
        (5..=12).contains(&queries),
        "{queries} queries in 5 s, despite the backoff"
    );

    // The first node to answer is lagging; the next one has the newer membership.
    while world.queries().is_empty() {
        world.step(Instant::FAR_FUTURE);
    }
    world.report(2, 1, &[1, 2, 3]);
    assert_eq!(world.endpoint.search_counters().nothing_new, 1);

    while world.queries().is_empty() {
        world.step(Instant::FAR_FUTURE);
    }
    world.report(1, 5, &[1, 2, 7]);
    assert_eq!(ids(&world), [1, 2, 7]);
    assert_eq!(world.endpoint.outstanding(), 0);
}

#[test]
fn a_distant_client_waits_long_enough_to_learn_of_new_members() {
    let round_trip = 150 * MS;
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    for epoch in [1; 20].into_iter().chain([2]) {
        world.submit();
        world.run_for(round_trip, |_| ());
        world.answer_all(3, epoch);
    }

    // Answer the first query, not one that the client sends after giving up on it.
    assert_eq!(world.queries(), [at(3)]);
    world.run_for(round_trip, |_| ());
    world.sent.clear();
    world.report(3, 2, &[1, 2, 4]);
    assert_eq!(ids(&world), [1, 2, 4]);
}

#[test]
fn a_pause_follows_a_useless_answer_of_a_distant_node() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(3, 5);
    let asked = |world: &World| world.endpoint.search_counters().asked_for_newer;

    world.run_for(30 * MS, |_| ());
    world.report(3, 1, &[1, 2, 3]);
    assert_eq!(asked(&world), 1);
    world.run_for(11 * MS, |_| ());
    assert_eq!(asked(&world), 2);
}

#[test]
fn a_useless_answer_does_not_hide_a_node_that_has_just_named_the_epoch() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(3, 5);
    assert_eq!(world.queries(), [at(3)]);

    world.run_for(MS, |_| ());
    world.submit();
    world.answer_all(7, 5);
    world.report(3, 1, &[1, 2, 3]);
    world.run_for(11 * MS, |_| ());
    assert_eq!(world.queries(), [at(7)]);
}

/// A client whose known nodes have all left must not lose the live one it just heard from.
#[test]
fn a_node_that_answers_is_asked_without_a_pause() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(1, 5);
    world.run_for(5000 * MS, |world| _ = world.queries());

    world.submit();
    world.answer_all(7, 5);
    assert_eq!(
        world.queries(),
        [at(7)],
        "the pause after five seconds of silence does not count"
    );

    world.submit();
    let submitted = world.now;
    while world.now.since(submitted) < 250 * MS {
        world.queries();
        world.step(Instant::FAR_FUTURE);
    }
    let mut asked = world.queries();
    while asked.len() < 4 && world.step(Instant::FAR_FUTURE) {
        asked = world.queries();
    }
    assert!(
        asked.contains(&at(7)),
        "{asked:?} are asked in silence, but not the node that has answered last"
    );
}

#[test]
fn without_answers_all_known_nodes_are_asked() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(1, 2);
    world.report(1, 2, &[4, 5, 6]);

    // All of the new nodes are down, and one of the original nodes is back.
    world.submit();
    let start = world.now;
    let mut asked = Vec::new();
    while asked.is_empty() {
        asked = world.queries();
        world.step(Instant::FAR_FUTURE);
    }
    assert!(world.now.since(start) >= 250 * MS);
    asked.sort();
    assert_eq!(asked, [1, 2, 3, 4, 5, 6].map(at));

    world.report(3, 3, &[3, 7, 8]);
    assert_eq!(ids(&world), [3, 7, 8]);
    world.answer_all(8, 3);
    assert_eq!(world.done.len(), 2);
    assert_eq!(world.endpoint.core().silent_since(), None);
}

#[test]
fn a_client_with_capacity_for_few_queries_asks_every_node_in_turn() {
    let config = ClientConfig {
        admin_max: 2,
        ..ClientConfig::default()
    };
    let mut world = World::with(config, &[1, 2, 3, 4], 1);
    world.submit();
    let mut asked = std::collections::BTreeSet::new();
    world.run_for(2000 * MS, |world| asked.extend(world.queries()));
    assert!(asked.into_iter().eq([1, 2, 3, 4].map(at)));
}

#[test]
fn during_a_long_silence_the_client_asks_rarely() {
    let mut world = World::new(&[1, 2, 3, 4, 5, 6, 7, 8, 9], 1);
    world.submit();

    let mut queries: Vec<Address> = Vec::new();
    world.run_for(9000 * MS, |world| {
        let sent = world.queries();
        assert!(sent.len() <= 8, "{sent:?}");
        queries.extend(sent);
    });

    let asked = world.endpoint.search_counters().asked_in_silence;
    assert!((60..=130).contains(&asked), "{asked} nodes asked in 9 s");
    assert!(
        (1..=9).all(|node| queries.contains(&at(node))),
        "each node is asked"
    );

    while world.step(Instant::FAR_FUTURE) {}
    assert_eq!(
        world.done.len(),
        1,
        "only the operation is reported, not the queries"
    );
    assert_eq!(world.endpoint.outstanding(), 0);
    assert_eq!(
        world.endpoint.core().outstanding(),
        0,
        "an idle client sends no queries"
    );
}

#[test]
fn an_invalid_report_is_ignored() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(1, 2);

    let query = world.take_query();
    world.respond(1, &query, query.header.extensions, b"hello");
    let counters = *world.endpoint.search_counters();
    assert_eq!((counters.unreadable, counters.found), (1, 0));
    assert_eq!((world.endpoint.epoch(), ids(&world)), (1, vec![1, 2, 3]));
}

#[test]
fn a_report_of_another_group_is_ignored() {
    let mut world = World::new(&[1, 2, 3], 1);
    world.submit();
    world.open(1, 1);
    world.answer_all(1, 2);

    world.group = GroupId(8);
    world.report(1, 2, &[4, 5, 6]);
    assert_eq!(ids(&world), [1, 2, 3]);
    assert_eq!(world.endpoint.search_counters().other_group, 1);
}

#[test]
fn a_sessionless_client_sends_no_queries() {
    let config = ClientConfig {
        sessions: false,
        ..ClientConfig::default()
    };
    let mut world = World::with(config, &[1, 2, 3], 0);
    world.submit();
    let sent = world.take_sent().remove(0);
    while world.step(Instant::FAR_FUTURE) {}
    assert_eq!(world.queries(), []);
    assert_eq!(world.done.len(), 1);

    world.submit();
    let next = world.take_sent().remove(0);
    assert_ne!(next.header.rid, sent.header.rid);
    let extensions = Extensions {
        epoch: Some(8),
        ..Extensions::default()
    };
    world.respond(1, &next, extensions, b"");
    assert_eq!((world.queries(), world.done.len()), (vec![], 2));
}

#[test]
fn a_client_accepts_another_cluster_only_when_its_own_is_silent() {
    let own = ClusterId(1 << 32 | 1);
    let other = ClusterId(2 << 32 | 2);
    let config = ClientConfig {
        needs_cluster: true,
        ..ClientConfig::default()
    };
    let mut world = World::with(config, &[1, 2], 1);

    world.submit();
    assert!(
        world.take_sent().is_empty(),
        "the client does not know the cluster yet"
    );

    world.cluster = (own, Some(NodeId(1)));
    world.report(1, 1, &[1, 2]);
    assert_eq!(world.sent_cluster(), Some(own.0));
    world.open(1, 1);
    assert_eq!(world.sent_cluster(), Some(own.0));

    // From here on, only nodes of another cluster answer.
    world.cluster = (other, Some(NodeId(2)));
    let begun = world.now;
    while world.done.is_empty() {
        assert!(world.step(Instant::FAR_FUTURE));
        if !world.queries().is_empty() {
            world.report(2, 1, &[1, 2]);
        }
    }
    assert_eq!(world.done[0].outcome, Outcome::ClusterReplaced);
    assert!(world.now.since(begun) >= 500 * MS);

    world.take_sent();
    world.submit();
    assert_eq!(world.sent_cluster(), Some(other.0));
}

#[test]
fn a_client_with_a_short_timeout_leaves_a_cluster_that_stays_without_a_leader() {
    let own = ClusterId(1 << 32 | 1);
    let other = ClusterId(2 << 32 | 2);
    let config = ClientConfig {
        needs_cluster: true,
        timeout: 1000 * MS,
        ..ClientConfig::default()
    };
    let mut world = World::with(config, &[1, 2], 1);
    world.submit();
    world.cluster = (own, Some(NodeId(1)));
    world.report(1, 1, &[1, 2]);
    world.open(1, 1);

    let mut answers = [(1, (own, None)), (2, (other, Some(NodeId(2))))]
        .into_iter()
        .cycle();
    let begun = world.now;
    while world.endpoint.search_counters().clusters_replaced == 0 {
        assert!(
            world.now.since(begun) < 10_000 * MS,
            "the client stays with its former cluster"
        );
        if world.endpoint.outstanding() == 0 {
            world.submit();
        }
        assert!(world.step(Instant::FAR_FUTURE));
        if !world.queries().is_empty() {
            let (from, cluster) = answers.next().unwrap();
            world.cluster = cluster;
            world.report(from, 1, &[1, 2]);
        }
    }
    assert!(world.now.since(begun) >= 3000 * MS);
}

#[test]
fn a_new_client_asks_ever_more_rarely_and_takes_a_late_reply() {
    let config = ClientConfig {
        needs_cluster: true,
        ..ClientConfig::default()
    };
    let mut world = World::with(config, &[1], 1);
    world.submit();
    let asked = |world: &World| world.endpoint.search_counters().asked_for_cluster;

    world.run_for(4000 * MS, |_| ());
    let before = asked(&world);
    assert!(before <= 10, "{before} queries in 4 s");
    while asked(&world) == before {
        assert!(world.step(Instant::FAR_FUTURE));
    }
    world.run_for(500 * MS, |_| ());
    assert_eq!(asked(&world), before + 1);

    // The first report has no leader, so the client retries soon.
    world.report(1, 1, &[1]);
    world.run_for(50 * MS, |_| ());
    assert_eq!(asked(&world), before + 2);

    world.cluster = (ClusterId(1 << 32 | 1), Some(NodeId(1)));
    world.report(1, 1, &[1]);
    assert_eq!(world.sent_cluster(), Some(1 << 32 | 1));
}

fn at(node: u16) -> Address {
    Address::v4(Ipv4Addr::new(127, 0, 0, node as u8), 1)
}

fn group_at(node: u16) -> Address {
    Address::new(at(node).ip(), 2)
}

fn ids(world: &World) -> Vec<u16> {
    world
        .endpoint
        .nodes()
        .iter()
        .map(|(node, _)| node.0)
        .collect()
}

struct Sent {
    to: Recipient,
    header: Header,
}

/// A client, a clock, and the packets that the client has sent.
struct World {
    now: Instant,
    endpoint: Endpoint,
    sent: Vec<Sent>,
    done: Vec<Completion>,
    timeout: Instant,
    /// The most recent membership query.
    query: Option<Sent>,
    /// The group to report.
    group: GroupId,
    /// The cluster and leader to report.
    cluster: (ClusterId, Option<NodeId>),
}

impl World {
    fn new(nodes: &[u16], epoch: u64) -> Self {
        Self::with(ClientConfig::default(), nodes, epoch)
    }

    fn with(config: ClientConfig, nodes: &[u16], epoch: u64) -> Self {
        let contacts = Contacts {
            group_id: GroupId(1),
            epoch,
            nodes: nodes
                .iter()
                .map(|node| (NodeId(*node), at(*node)))
                .collect(),
            group: Receivers::Unicast(nodes.iter().map(|node| group_at(*node)).collect()),
            has_frontend: false,
        };
        let endpoint = Endpoint::new(config, contacts, 7);
        Self {
            now: Instant::ZERO,
            endpoint,
            sent: Vec::new(),
            done: Vec::new(),
            timeout: Instant::FAR_FUTURE,
            query: None,
            group: GroupId(1),
            cluster: (ClusterId::UNKNOWN, None),
        }
    }

    fn submit(&mut self) {
        self.endpoint
            .submit(self.now, Class::Write, Bytes::from_static(b"x"))
            .expect("the client accepts the operation");
        self.drain();
    }

    fn drain(&mut self) {
        loop {
            match self.endpoint.poll_output(self.now) {
                EndpointOutput::Transmit { to, packet } => {
                    let packet = Packet::new_checked(&packet[..]).expect("the packet is complete");
                    let header = Header::parse(&packet).expect("the header is valid");
                    self.sent.push(Sent { to, header });
                }
                EndpointOutput::Done(completion) => self.done.push(completion),
                EndpointOutput::Timeout(at, _) => {
                    self.timeout = at;
                    return;
                }
            }
        }
    }

    /// Advances by `time`, and calls `before_step` before each timeout.
    fn run_for(&mut self, time: Duration, mut before_step: impl FnMut(&mut Self)) {
        let end = self.now + time;
        while self.now < end {
            before_step(self);
            self.step(end);
        }
    }

    /// Advances to the next timeout, but not beyond `end`. Returns false if there is none.
    fn step(&mut self, end: Instant) -> bool {
        let next = self.timeout.min(end);
        if next == Instant::FAR_FUTURE {
            return false;
        }
        self.now = self.now.max(next);
        self.endpoint.handle_timeout(self.now);
        self.drain();
        true
    }

    fn respond(&mut self, node: u16, sent: &Sent, extensions: Extensions, body: &[u8]) {
        let mut packets = Vec::new();
        write_response(sent.header.rid, extensions, body, 1472, &mut |packet| {
            packets.push(packet)
        })
        .expect("the reply fits a packet");
        for packet in packets {
            self.endpoint.handle_datagram(self.now, at(node), &packet);
        }
        self.drain();
    }

    /// Drains all sent packets except membership queries.
    fn take_sent(&mut self) -> Vec<Sent> {
        let (queries, sent) = std::mem::take(&mut self.sent)
            .into_iter()
            .partition(|sent| sent.header.extensions.admin);
        self.sent = queries;
        sent
    }

    /// The cluster id in the first packet that isn't a membership query.
    fn sent_cluster(&self) -> Option<u64> {
        self.sent
            .iter()
            .find(|sent| !sent.header.extensions.admin)?
            .header
            .extensions
            .cluster
    }

    fn answer(&mut self, node: u16, sent: &Sent, epoch: Option<u64>) {
        let extensions = Extensions {
            session: sent.header.extensions.session,
            epoch,
            ..Extensions::default()
        };
        self.respond(node, sent, extensions, b"");
    }

    fn answer_all(&mut self, node: u16, epoch: u64) {
        for sent in self.take_sent() {
            self.answer(node, &sent, Some(epoch));
        }
    }

    fn open(&mut self, node: u16, epoch: u64) {
        let open = self.take_sent().remove(0);
        let nonce = open
            .header
            .extensions
            .session
            .expect("the client requests a session");
        let session = Some(Session {
            client: 77,
            ..nonce
        });
        let extensions = Extensions {
            session,
            epoch: Some(epoch),
            ..Extensions::default()
        };
        self.respond(node, &open, extensions, b"");
    }

    /// Returns the distinct nodes queried since the last call, and keeps the last query for
    /// `report`.
    fn queries(&mut self) -> Vec<Address> {
        let mut asked: Vec<Address> = Vec::new();
        let is_query = |sent: &mut Sent| sent.header.extensions.admin;
        for sent in self.sent.extract_if(.., is_query) {
            if let Recipient::Address(to) = sent.to
                && !asked.contains(&to)
            {
                asked.push(to);
            }
            self.query = Some(sent);
        }
        asked
    }

    fn take_query(&mut self) -> Sent {
        self.queries();
        self.query.take().expect("the client has sent a query")
    }

    /// Answers the last query as node `from`.
    fn report(&mut self, from: u16, epoch: u64, nodes: &[u16]) {
        let voter = |node: &u16| {
            let peers = Address::new(at(*node).ip(), 3);
            let addresses = Addresses {
                peers,
                requests: at(*node),
                group_requests: Some(group_at(*node)),
            };
            (MemberId::new(NodeId(*node), Incarnation(1)), addresses)
        };
        let membership = Membership {
            epoch,
            ..Membership::from_voters(nodes.iter().map(voter))
        };
        let (cluster, leader) = self.cluster;
        let report = MembersReport {
            group: self.group,
            cluster,
            membership,
            leader,
            term: 1,
            ..Default::default()
        }
        .encode();

        let query = self.take_query();
        let extensions = Extensions {
            epoch: Some(epoch),
            ..query.header.extensions
        };
        self.respond(from, &query, extensions, &report);
    }
}
