use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use hovercraft_core::admin::{
    AdminMessage, AdminReply, Founders, Precondition, Query, RefusalReason, provisional_cluster_id,
};
use hovercraft_core::client::{Contacts, Endpoint, Receivers};
use hovercraft_core::config::NodeConfig;
use hovercraft_core::id::{ClusterId, GroupId, MemberId, NodeId};
use hovercraft_core::membership::Addresses;
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::BoxError;
use prost::Message as _;
use r2p2::Instant;
use r2p2::client::{ClientConfig, Completion};
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{ClientKey, Extensions, Header, MessageType, Packet, Policy};

use super::*;

const PROOF: StaleStore = StaleStore::RolledBack {
    by: NodeId(2),
    stored: 40,
};
const BOOT_ID: u64 = 5;

fn addresses(node: u16) -> Addresses {
    let at = Address::v4(Ipv4Addr::LOCALHOST, 7000 + node);
    Addresses {
        peers: at,
        requests: at,
        group_requests: None,
    }
}

fn member(node: u16, incarnation: u32) -> MemberId {
    MemberId::new(NodeId(node), Incarnation(incarnation))
}

/// The configuration of node 1 of three.
fn config() -> StartConfig {
    let first = Membership::from_voters((1..=3).map(|node| (member(node, 1), addresses(node))));
    StartConfig {
        group: GroupId(1),
        node: NodeId(1),
        name: None,
        is_replicated: true,
        configured: (1..=3)
            .map(|node| (NodeId(node), addresses(node)))
            .collect(),
        join: false,
        learner: false,
        versions: NodeConfig::new(member(1, 1), first.clone()).service,
        initial_membership: first,
        boot_id: BOOT_ID,
        status: StatusReport::default(),
    }
}

/// A host that no member answers. It receives one request per minute, and stops after the last.
struct Machine {
    now: Instant,
    endpoint: Endpoint,
    requests: VecDeque<Bytes>,
    next_request: Instant,
    replies: Vec<Bytes>,
    writes: Vec<Write>,
}

impl Transport for Machine {
    fn now(&self) -> Instant {
        self.now
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        call(&mut self.endpoint, self.now);
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move {
            self.now += timeout;
            Ok(Vec::new())
        })
    }
}

impl Host for Machine {
    fn addresses(&self) -> Addresses {
        addresses(1)
    }

    fn receive(&mut self) -> Option<(Socket, Address, Bytes)> {
        if self.now < self.next_request {
            return None;
        }
        let request = self.requests.pop_front()?;
        self.next_request = self.now + Duration::from_secs(60);
        let header = Header::parse(&Packet::new_checked(&request).unwrap()).unwrap();
        let socket = match header.kind {
            MessageType::RaftMessage => Socket::Peers,
            _ => Socket::Requests,
        };
        Some((socket, addresses(9).requests, request))
    }

    fn send(&mut self, _: Socket, _: Address, packet: Bytes) {
        self.replies.push(Bytes::copy_from_slice(
            Packet::new_checked(&packet).unwrap().payload(),
        ));
    }

    fn is_stopping(&self) -> bool {
        self.requests.is_empty() && self.now >= self.next_request
    }

    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            self.writes.push(write);
            Ok(())
        })
    }
}

fn run(
    config: &StartConfig,
    found: DataDirState,
    requests: Vec<Bytes>,
) -> (Machine, Result<Startup, Refusal>) {
    let contacts = Contacts {
        group_id: GroupId(1),
        epoch: 0,
        nodes: Vec::new(),
        group: Receivers::Unicast(Vec::new()),
        has_frontend: false,
    };
    let mut host = Machine {
        now: Instant::ZERO,
        endpoint: Endpoint::new(ClientConfig::default(), contacts, 1),
        requests: requests.into(),
        next_request: Instant::ZERO + Duration::from_secs(60),
        replies: Vec::new(),
        writes: Vec::new(),
    };

    let polled = pin!(Start::new(config, &mut host).run(found))
        .poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(decision) = polled else {
        panic!("this host never waits")
    };
    (host, decision)
}

fn request(message: &AdminMessage, key: Option<ClientKey>) -> Bytes {
    let extensions = Extensions {
        admin: true,
        key,
        ..Extensions::default()
    };
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Fixed,
        rid: 1,
        extensions,
    };
    let mut packets = vec![];
    write_packets(&head, &message.encode(), 1200, &mut |packet| {
        packets.push(packet)
    })
    .unwrap();
    packets.remove(0)
}

fn from_peer(message: &Message) -> Bytes {
    let body = message.emit(&Envelope {
        group: GroupId(1),
        from: member(9, 1),
        cluster: ClusterId::UNKNOWN,
        boot_id: 9,
        term: 1,
        stored: 0,
        process: 1,
    });
    let head = MessageHead {
        kind: MessageType::RaftMessage,
        policy: Policy::Fixed,
        rid: 0,
        extensions: Extensions::default(),
    };
    let mut packets = Vec::new();
    write_packets(&head, &body, 1000, &mut |packet| packets.push(packet)).unwrap();
    packets.remove(0)
}

fn boot_ids(all: &[u64]) -> BTreeMap<NodeId, u64> {
    (1..).map(NodeId).zip(all.iter().copied()).collect()
}

fn init_command(all: &[u64]) -> AdminMessage {
    AdminMessage::Command(
        AdminCommand::Init(Founders::new(&boot_ids(all))),
        Precondition::default(),
    )
}

fn init(all: &[u64]) -> Bytes {
    request(&init_command(all), None)
}

fn refusal(reply: &[u8]) -> Option<RefusalReason> {
    if let AdminReply::Refused(refusal) = AdminReply::decode(reply)? {
        Some(refusal.reason)
    } else {
        None
    }
}

fn marked(data: Data) -> DataDirState {
    DataDirState {
        data,
        mark: Some(Mark::stale(Incarnation(1), PROOF)),
    }
}

fn store(incarnation: u32) -> Data {
    Data::Store(Identity {
        member: member(1, incarnation),
        ..config().first_identity()
    })
}

#[test]
fn a_process_without_data_waits_and_advises_init_only_for_a_new_cluster() {
    for join in [false, true] {
        let requests =
            [Query::Status, Query::Members].map(|query| request(&AdminMessage::Query(query), None));
        let (host, decision) = run(
            &StartConfig { join, ..config() },
            DataDirState::default(),
            requests.into(),
        );
        assert!(
            host.writes.is_empty() && matches!(decision, Err(Refusal::Stopped)),
            "{decision:?}"
        );

        let status = StatusReport::decode(&*host.replies[0]).unwrap();
        assert!(status.is_waiting() && status.boot_id == Some(BOOT_ID));
        let reason = status.unready().unwrap();
        let advises_init = reason.contains("never run, create it with `hovercraft cluster init`");
        assert_eq!(advises_init, !join);
        assert_eq!(refusal(&host.replies[1]), Some(RefusalReason::Waiting));
    }
}

/// A peer that has just restarted doesn't know yet that this node's membership was committed.
#[test]
fn a_peer_that_did_not_list_this_node_is_asked_again_if_no_other_is_heard() {
    let outdated = Membership::from_voters([(member(9, 1), addresses(9))]);
    let messages = [
        Message::TimeoutNow,
        Message::Members(outdated),
        Message::TimeoutNow,
    ];
    let packets = messages.iter().map(from_peer).collect();
    let (host, _) = run(&config(), DataDirState::default(), packets);

    let is_query =
        |sent: &&Bytes| matches!(Message::parse(sent), Ok((_, Message::MembersQuery(_))));
    assert_eq!(host.replies.iter().filter(is_query).count(), 2);
}

#[test]
fn init_counts_only_from_an_operator_for_this_process_and_the_configured_nodes() {
    let all = [BOOT_ID, 6, 7];
    let writer = Some(ClientKey {
        number: 1,
        rights: ClientKey::WRITE,
        epoch: 1,
    });
    let forbidden = request(&init_command(&all), writer);
    let (host, decision) = run(
        &config(),
        DataDirState::default(),
        vec![forbidden, init(&[4, 6, 7]), init(&[BOOT_ID]), init(&all)],
    );

    let refusals: Vec<_> = host.replies.iter().map(|reply| refusal(reply)).collect();
    let conflict = Some(RefusalReason::Conflict);
    assert_eq!(
        refusals,
        [Some(RefusalReason::Forbidden), conflict, conflict, None]
    );

    let identity = decision.unwrap().identity;
    assert_eq!(
        (identity.member, identity.boot_id, identity.cluster),
        (
            member(1, 1),
            BOOT_ID,
            provisional_cluster_id(&boot_ids(&all))
        )
    );
    assert_eq!(host.writes, [Write::Store(identity)]);
}

#[test]
fn without_a_leader_only_a_complete_stale_store_runs() {
    let (host, decision) = run(&config(), marked(store(1)), Vec::new());
    assert_eq!(
        (host.writes, decision.unwrap().stale_store),
        (Vec::new(), Some(PROOF))
    );
}

#[test]
fn data_that_cannot_be_used_stays_unchanged_and_begins_no_cluster() {
    let damaged = |owner| Data::Damaged {
        owner,
        what: "segment 3 is missing".to_owned(),
    };
    let begun = Some(Mark::damaged(Incarnation(1)));
    let found = [
        (damaged(None), None),
        (damaged(Some(Incarnation(1))), None),
        (store(1), begun),
        (Data::None, begun),
    ];

    for found in found
        .map(|(data, mark)| DataDirState { data, mark })
        .into_iter()
        .chain([Data::Unreadable, Data::None].map(marked))
    {
        let (host, decision) = run(
            &config(),
            found,
            vec![
                request(&AdminMessage::Query(Query::Status), None),
                init(&[BOOT_ID, 6, 7]),
            ],
        );
        assert!(host.writes.is_empty() && matches!(decision, Err(Refusal::Stopped)));
        let status = StatusReport::decode(&*host.replies[0]).unwrap();
        assert!(status.boot_id.is_none() && !status.unready().unwrap().contains("cluster init"));
    }

    let alone = StartConfig {
        configured: [(NodeId(1), addresses(1))].into(),
        ..config()
    };
    let found = DataDirState {
        data: damaged(None),
        mark: None,
    };
    assert!(matches!(resume(&alone, &found), Err(Refusal::Alone { .. })));
}

#[test]
fn the_mark_of_a_replaced_copy_is_removed() {
    let (host, decision) = run(&config(), marked(store(2)), Vec::new());
    assert_eq!(
        (host.writes, decision.unwrap().stale_store),
        (vec![Write::RemoveMark], None)
    );
}

#[test]
fn only_the_first_membership_takes_the_addresses_of_the_configuration() {
    let mut moved = config();
    moved.configured.insert(NodeId(2), addresses(20));
    for (epoch, expected) in [(1, addresses(20)), (2, addresses(2))] {
        let identity = Identity {
            membership: Membership {
                epoch,
                ..config().initial_membership
            },
            ..config().first_identity()
        };
        let found = DataDirState {
            data: Data::Store(identity),
            mark: None,
        };
        let startup = resume(&moved, &found).unwrap().unwrap();

        let second = startup.identity.membership.get(member(2, 1));
        assert_eq!(second.map(|member| member.addresses), Some(expected));
    }
}
