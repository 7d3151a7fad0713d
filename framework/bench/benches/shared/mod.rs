//! The hot paths as repeatable in-memory operations, without sockets or clocks.

pub(crate) mod group;
mod typed;

use std::hint::black_box;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::in_flight::unordered::{Arrival, UnorderedLimits, UnorderedSet};
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::message::{Append, AppendEntries, AppendEntry, Envelope, Message};
use hovercraft_core::service::{Timers, Typed, encode};
use hovercraft_core::{GroupId, Incarnation, MemberId, Mode, NodeId, StateMachine};
use hovercraft_kv::{Kv, Request};
use hovercraft_measure::latencies::Latencies;
use r2p2::message::{MessageHead, write_packets};
use r2p2::reassembly::{Reassembler, ReassemblyLimits};
use r2p2::wire::{Extensions, Header, MessageType, Packet, Policy, Session};
use r2p2::{Address, Digest, DigestKey, Instant};

const BATCH: usize = 64;
/// Operations in one repetition of a [load](LOADS).
pub(crate) const BUNDLED: usize = 256;
/// Distinct keys that a load writes.
const RECORDS: u64 = 10_000;
const PACKET_MAX: usize = 1472;
const CLIENT: Address = Address::v4(Ipv4Addr::LOCALHOST, 9);

/// One hot path.
#[derive(Clone, Copy)]
pub(crate) struct Piece {
    pub(crate) name: &'static str,
    /// Sets the piece up and returns the repeatable operation.
    pub(crate) make: fn() -> Box<dyn FnMut()>,
}

pub(crate) const PIECES: &[Piece] = &[
    Piece {
        name: "header_parse",
        make: header_parse,
    },
    Piece {
        name: "request_write",
        make: request_write,
    },
    Piece {
        name: "reassembly_1_packet",
        make: || reassembly(24),
    },
    Piece {
        name: "reassembly_6_kb",
        make: || reassembly(6000),
    },
    Piece {
        name: "unordered_insert_take",
        make: unordered,
    },
    Piece {
        name: "append_build_64",
        make: append_build,
    },
    Piece {
        name: "append_parse_64",
        make: append_parse,
    },
    Piece {
        name: "histogram_record",
        make: histogram,
    },
    Piece {
        name: "timer_set_100k_pending",
        make: timer_set,
    },
    Piece {
        name: "typed_classify_apply",
        make: || typed::write(&[7_u64, 10_100, 5_000_000]),
    },
    Piece {
        name: "typed_echo_4k_string",
        make: || typed::write(&"a".repeat(4096)),
    },
    Piece {
        name: "typed_echo_4k_bytes",
        make: || typed::write(&vec![7_u8; 4096]),
    },
    Piece {
        name: "typed_snapshot_100_jobs",
        make: || typed::snapshot(2, false),
    },
    Piece {
        name: "typed_snapshot_and_check",
        make: || typed::snapshot(2, true),
    },
    Piece {
        name: "typed_snapshot_in_upgrade",
        make: || typed::snapshot(1, false),
    },
    Piece {
        name: "unreplicated_64_writes",
        make: || group(Mode::Unreplicated, 1),
    },
    Piece {
        name: "raft_3_64_writes",
        make: || group(Mode::Raft, 3),
    },
    Piece {
        name: "hovercraft_3_64_writes",
        make: || group(Mode::Hovercraft, 3),
    },
    Piece {
        name: "hovercraft_5_64_writes",
        make: || group(Mode::Hovercraft, 5),
    },
    Piece {
        name: "hovercraft_3_1_write",
        make: || group_of_writes(Mode::Hovercraft, 3, 1),
    },
    Piece {
        name: "hovercraft_5_1_write",
        make: || group_of_writes(Mode::Hovercraft, 5, 1),
    },
];

/// Writes to three nodes in full bundles, with 16-byte keys and 24-byte values.
pub(crate) const LOADS: &[Piece] = &[
    Piece {
        name: "kv_set",
        make: || {
            load::<Kv>(|key, value| {
                Request::Set {
                    key: key.into(),
                    value: value.into(),
                }
                .encode()
            })
        },
    },
    Piece {
        name: "typed_put",
        make: || load::<Typed<typed::Store>>(|key, value| encode(&(key, value))),
    },
];

fn load<M: StateMachine + Default>(write: fn(String, String) -> Bytes) -> Box<dyn FnMut()> {
    // A prime stride visits the keys out of order.
    let requests = (0..RECORDS).map(|number| {
        write(
            format!("user{:012}", number * 7919 % RECORDS),
            format!("{number:024}"),
        )
    });
    let mut group = group::Group::with_bundles::<M>(requests.collect());
    Box::new(move || group.write(BUNDLED))
}

fn head(rid: u16, seq: u64) -> MessageHead {
    let session = Some(Session {
        client: 7,
        seq,
        first_unacked: 1,
    });
    MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid,
        extensions: Extensions {
            session,
            no_handshake: true,
            ..Extensions::default()
        },
    }
}

fn packets(rid: u16, seq: u64, len: usize) -> Vec<Bytes> {
    let mut packets = Vec::new();
    write_packets(
        &head(rid, seq),
        &vec![0x5a; len],
        PACKET_MAX,
        &mut |packet| packets.push(packet),
    )
    .expect("the message is short enough");
    packets
}

fn header_parse() -> Box<dyn FnMut()> {
    let packet = packets(1, 1, 24).remove(0);
    Box::new(move || {
        let packet = Packet::new_checked(&black_box(&packet)[..]).expect("the packet is valid");
        black_box(Header::parse(&packet).expect("the packet is valid"));
    })
}

fn request_write() -> Box<dyn FnMut()> {
    let head = head(1, 1);
    let body = [0x5a; 24];
    Box::new(move || {
        write_packets(black_box(&head), &body, PACKET_MAX, &mut |packet| {
            black_box(packet);
        })
        .expect("the message is short enough");
    })
}

fn reassembly(len: usize) -> Box<dyn FnMut()> {
    // Unlike a real client's, these packets carry no digest, so any key will do.
    let mut reassembler = Reassembler::new(ReassemblyLimits::default(), DigestKey::default());
    let packets = packets(1, 1, len);
    Box::new(move || {
        let mut whole = false;
        for packet in &packets {
            whole |= reassembler
                .accept(Instant::ZERO, CLIENT, packet)
                .expect("the packet is valid")
                .is_some();
        }
        assert!(black_box(whole), "all packets together form a message");
    })
}

fn unordered() -> Box<dyn FnMut()> {
    let mut set = UnorderedSet::new(UnorderedLimits::default());
    let body = Bytes::from_static(&[0x5a; 24]);
    let mut number = 0_u128;
    let mut insert = move |set: &mut UnorderedSet| {
        number += 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c834;
        let head = RequestHead {
            identity: Digest(number),
            body_len: 24,
            ..RequestHead::NONE
        };
        set.insert(
            Instant::ZERO,
            Arrival::at(Instant::ZERO),
            &head,
            body.clone(),
        )
        .expect("the set is not full");
        head.identity
    };
    for _ in 0..1000 {
        insert(&mut set);
    }
    Box::new(move || {
        let identity = insert(&mut set);
        black_box(set.take(&identity));
    })
}

fn envelope() -> Envelope {
    Envelope::new(GroupId(1), MemberId::new(NodeId(1), Incarnation(1)), 1, 2)
}

fn append() -> Append {
    let entry = |number: u64| {
        let request = RequestHead {
            client: CLIENT,
            rid: number as u16,
            session: Some(Session {
                client: 7,
                seq: number,
                first_unacked: 1,
            }),
            identity: Digest(u128::from(number)),
            body_len: 24,
            ..RequestHead::NONE
        };
        let entry = Entry {
            mark: r2p2::wire::Mark::NONE,
            kind: EntryKind::Request,
            read_only: false,
            replier: NodeId(1 + (number % 3) as u16),
            request,
            time: Instant::from_nanos(number),
        };
        AppendEntry { entry, body: None }
    };
    let entries = AppendEntries((1..=BATCH as u64).map(entry).collect());
    Append {
        prev: 10,
        prev_term: 2,
        commit: 10,
        persisted: 10,
        arm: 0,
        entries_term: 2,
        entries,
        skips: Vec::new(),
    }
}

fn append_build() -> Box<dyn FnMut()> {
    let message = Message::Append(append());
    let envelope = envelope();
    Box::new(move || {
        black_box(black_box(&message).emit(&envelope));
    })
}

fn append_parse() -> Box<dyn FnMut()> {
    let bytes = Bytes::from(Message::Append(append()).emit(&envelope()));
    Box::new(move || {
        black_box(Message::parse(black_box(&bytes)).expect("the message is valid"));
    })
}

fn histogram() -> Box<dyn FnMut()> {
    let mut latencies = Latencies::default();
    latencies.record(Duration::from_secs(1));
    let mut nanos = 0_u64;
    Box::new(move || {
        nanos = (nanos + 7919) % 1_000_000;
        latencies.record(Duration::from_nanos(nanos));
    })
}

/// Reschedules one of 100,000 pending timers.
fn timer_set() -> Box<dyn FnMut()> {
    let mut timers = Timers::default();
    let mut number = 0_u64;
    let mut set = move |timers: &mut Timers| {
        number += 1;
        let at = Instant::from_nanos(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20);
        timers
            .set(number % 100_000, at)
            .expect("the timer limit is not reached");
    };
    for _ in 0..100_000 {
        set(&mut timers);
    }
    Box::new(move || set(black_box(&mut timers)))
}

fn group(mode: Mode, nodes: u16) -> Box<dyn FnMut()> {
    group_of_writes(mode, nodes, BATCH)
}

/// With a `count` of 1, a single write pays the costs that a batch would amortize.
fn group_of_writes(mode: Mode, nodes: u16, count: usize) -> Box<dyn FnMut()> {
    let mut group = group::Group::start(mode, nodes);
    Box::new(move || group.write(count))
}
