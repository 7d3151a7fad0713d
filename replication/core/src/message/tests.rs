use std::net::Ipv4Addr;

use proptest::prelude::*;
use r2p2::wire::{KeyEpochs, Session};
use r2p2::{Address, Digest, Instant};

use super::*;
use crate::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use crate::log::entry::{Credential, Entry, EntryKind, RequestHead};
use crate::membership::Addresses;
use crate::snapshot::{CHUNK_LEN, Chunk, SnapshotInfo};

#[test]
fn a_commit_notice_byte_by_byte() {
    let envelope = Envelope {
        cluster: ClusterId(0x5555_6666_7777_8888),
        stored: 9,
        process: 10,
        ..Envelope::new(
            GroupId(0x0102_0304),
            MemberId::new(NodeId(5), Incarnation(6)),
            0x1111_2222_3333_4444,
            7,
        )
    };
    let bytes = Message::CommitNotice(CommitNotice { commit: 0x99 }).emit(&envelope);
    let expected: [u8; ENVELOPE_LEN + 8] = [
        13, 4, 0, 5, 0, 0, 0, 6, 0x55, 0x55, 0x66, 0x66, 0x77, 0x77, 0x88, 0x88, 0x11, 0x11, 0x22,
        0x22, 0x33, 0x33, 0x44, 0x44, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 9, 1, 2, 3, 4,
        0, 0, 0, 10, 0, 0, 0, 0, 0, 0, 0, 0x99,
    ];
    assert_eq!(bytes, expected);
}

#[test]
fn another_version_is_refused_before_anything_else_is_read() {
    let good = Message::CommitNotice(CommitNotice { commit: 0x99 }).emit(&envelope());
    for theirs in [0, VERSION + 1, 255] {
        let mut bytes = good.clone();
        bytes[0] = theirs;
        let refused = Err(MessageError::Version {
            theirs,
            ours: VERSION,
        });
        assert_eq!(Message::parse(&bytes.clone().into()), refused);

        // Other versions may lay out the remaining bytes differently.
        bytes[1..].fill(0xff);
        assert_eq!(Message::parse(&bytes.into()), refused);

        let text = MessageError::Version {
            theirs,
            ours: VERSION,
        }
        .to_string();
        assert!(
            text.contains(&format!("version {theirs}")) && text.contains("upgrade the older"),
            "{text}"
        );
    }
}

#[test]
fn term_zero_is_refused_because_the_raft_crate_treats_it_as_local() {
    let message = Message::Heartbeat(Heartbeat {
        is_copy: false,
        is_optional: false,
        last: 1,
        commit: 1,
        time: Instant::from_nanos(1),
    });
    let bytes = Bytes::from(message.emit(&Envelope {
        term: 0,
        ..envelope()
    }));
    assert_eq!(Message::parse(&bytes), Err(MessageError::BadValue("term")));
}

#[test]
fn numbers_at_the_limit_and_one_below() {
    for (commit, good) in [(NUMBER_MAX - 1, true), (NUMBER_MAX, false)] {
        let bytes = Bytes::from(Message::CommitNotice(CommitNotice { commit }).emit(&envelope()));
        assert_eq!(Message::parse(&bytes).is_ok(), good, "{commit}");
    }
}

#[test]
fn an_append_with_an_index_but_no_term_before_it_is_refused() {
    let append = Append {
        prev: 3,
        prev_term: 0,
        commit: 0,
        persisted: 0,
        arm: 0,
        entries_term: 1,
        entries: AppendEntries::default(),
        skips: Vec::new(),
    };
    let bytes = Bytes::from(Message::Append(append).emit(&envelope()));
    assert_eq!(
        Message::parse(&bytes),
        Err(MessageError::BadValue("previous term"))
    );
}

#[test]
fn items_at_the_limit_and_one_past_it() {
    for (count, good) in [(ITEMS_MAX, true), (ITEMS_MAX + 1, false)] {
        let forward_ids = ForwardIds {
            identities: vec![Digest(1); count],
        };
        let bytes = Bytes::from(Message::ForwardIds(forward_ids).emit(&envelope()));
        assert_eq!(Message::parse(&bytes).is_ok(), good, "{count}");
    }
}

proptest! {
    #[test]
    fn an_encoded_message_is_decoded_unchanged(
        envelope in any_envelope(),
        message in any_message(),
    ) {
        let bytes = Bytes::from(message.emit(&envelope));
        prop_assert_eq!(Message::parse(&bytes), Ok((envelope, message)));
    }

    #[test]
    fn an_encoded_message_of_an_aggregator_is_decoded_unchanged(
        envelope in any_envelope(),
        message in any_of_aggregator(),
    ) {
        let envelope = Envelope { from: MemberId::new(NodeId::NONE, Incarnation(0)), ..envelope };
        let bytes = Bytes::from(message.emit(&envelope));
        prop_assert_eq!(Message::parse(&bytes), Ok((envelope, message)));
    }

    #[test]
    fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = Message::parse(&Bytes::from(bytes));
    }

    #[test]
    fn damaged_messages_never_panic(
        message in any_message(),
        at in any::<prop::sample::Index>(),
        value in any::<u8>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = message.emit(&envelope());
        let len = bytes.len();
        bytes[at.index(len)] = value;
        let _ = Message::parse(&Bytes::from(bytes.clone()));
        bytes.truncate(cut.index(len));
        prop_assert!(Message::parse(&Bytes::from(bytes)).is_err());
    }
}

fn envelope() -> Envelope {
    Envelope::new(GroupId(1), MemberId::new(NodeId(1), Incarnation(1)), 1, 1)
}

fn any_envelope() -> impl Strategy<Value = Envelope> {
    let sender = (1..=NodeId::MAX, any::<u32>())
        .prop_map(|(node, number)| MemberId::new(NodeId(node), Incarnation(number)));
    (any::<[u32; 2]>(), sender, any::<[u64; 3]>(), 1..NUMBER_MAX).prop_map(
        |([group, process], from, [cluster, boot_id, stored], term)| Envelope {
            group: GroupId(group),
            from,
            cluster: ClusterId(cluster),
            boot_id,
            term,
            stored,
            process,
        },
    )
}

fn any_body() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

prop_compose! {
    fn any_head()(
        ip in any::<u32>(), port in any::<u16>(), rid in any::<u16>(), identity in any::<u128>(),
        session in prop::option::of((any::<u64>(), 0..NUMBER_MAX, any::<u64>())),
        key in any::<u64>(), nonce in any::<u64>(), credential in any::<u8>(),
    ) -> RequestHead {
        RequestHead {
            client: Address::v4(Ipv4Addr::from(ip), port),
            rid,
            session: session
                .map(|(client, seq, first_unacked)| Session { client, seq, first_unacked }),
            identity: Digest(identity),
            nonce: if session.is_none() { nonce } else { 0 },
            body_len: 0,
            key,
            credential: Credential::from_bits(credential),
            ..RequestHead::NONE
        }
    }
}

prop_compose! {
    fn any_append_entry()(
        head in any_head(), body in any_body(), inline in any::<bool>(), read_only in any::<bool>(),
        replier in any::<u16>(), time in any::<u64>(), open in any::<bool>(), mark in any::<u8>(),
    ) -> AppendEntry {
        let entry = Entry {
            kind: if open { EntryKind::SessionOpen } else { EntryKind::Request },
            read_only,
            mark: r2p2::wire::Mark::from_bits(mark),
            replier: NodeId(replier),
            request: RequestHead { body_len: body.len() as u32, ..head },
            time: Instant::from_nanos(time),
        };
        AppendEntry { entry, body: inline.then_some(body) }
    }
}

fn any_message() -> impl Strategy<Value = Message> {
    let number = || 0..NUMBER_MAX;
    let append = (
        1..NUMBER_MAX,
        1..1000u64,
        number(),
        number(),
        any::<u64>(),
        prop::collection::vec((any_append_entry(), any::<Option<u64>>()), 0..5),
    )
        .prop_map(|(prev, prev_term, commit, persisted, arm, items)| {
            let (entries, skips): (_, Vec<_>) = items.into_iter().unzip();
            let skips = (prev + 1..)
                .zip(skips)
                .filter_map(|(index, bits)| Some((index, crate::Skip::from_bits(bits?))))
                .collect();
            Message::Append(Append {
                prev,
                prev_term,
                commit,
                persisted,
                arm,
                entries_term: prev_term + 1,
                entries: AppendEntries(entries),
                skips,
            })
        });
    let reject = (number(), number(), number()).prop_map(|(index, hint, hint_term)| Reject {
        index,
        hint,
        hint_term,
    });
    let ack = (
        number(),
        number(),
        number(),
        any::<u64>(),
        any::<bool>(),
        prop::option::of(reject),
    )
        .prop_map(|(matched, applied, commit, arm, heartbeat, reject)| {
            let is_direct = heartbeat || reject.is_some() || arm == 0;
            let (arm, epoch, clock) = if is_direct { (0, 0, 9) } else { (arm, 3, 0) };
            let of_copy = heartbeat && matched > applied;
            let version = 7;
            Message::AppendAck(AppendAck {
                tag: arm.rotate_left(7),
                matched,
                applied,
                commit,
                arm,
                epoch,
                clock,
                version,
                format: crate::Format::new(clock as u8 % 64 + 1).unwrap(),
                fingerprint: clock.rotate_left(3),
                heartbeat,
                answers_unicast_copy: of_copy,
                disk_wait_us: if heartbeat { applied as u32 } else { 0 },
                service_wait_us: if heartbeat { commit as u32 } else { 0 },
                disk_size: (heartbeat && commit % 2 == 1).then_some(commit),
                key_epochs: KeyEpochs::from_bits(if heartbeat { commit as u16 } else { u16::MAX }),
                arrived: if heartbeat { applied } else { 0 },
                reject,
            })
        });
    let vote = (
        any::<bool>(),
        any::<bool>(),
        number(),
        number(),
        number(),
        number(),
    )
        .prop_map(|(pre, transfer, last, last_term, commit, commit_term)| {
            Message::Vote(Vote {
                pre,
                transfer,
                last,
                last_term,
                commit,
                commit_term,
            })
        });
    let reply = (any::<bool>(), any::<bool>(), number(), number()).prop_map(
        |(pre, reject, commit, commit_term)| {
            Message::VoteReply(VoteReply {
                pre,
                reject,
                commit,
                commit_term,
                boot_id: !commit,
                process: commit as u32,
            })
        },
    );
    let items = prop::collection::vec((number(), any::<u128>()), 0..ITEMS_MAX).prop_map(|items| {
        let item = |(index, identity)| FetchItem {
            index,
            identity: Digest(identity),
            piece: identity as u32,
        };
        Message::Fetch(Fetch {
            items: items.into_iter().map(item).collect(),
        })
    });
    let body = (any_head(), 0..3 * PIECE_LEN, 0..4u32).prop_map(|(head, len, number)| {
        Piece::from_body(
            RequestHead {
                body_len: len as u32,
                ..head
            },
            &vec![7; len].into(),
            number,
        )
    });
    let bodies = (
        prop::collection::vec(body, 0..5),
        prop::collection::vec(any::<u128>(), 0..5),
    )
        .prop_map(|(found, missing)| {
            Message::Bodies(Bodies {
                found,
                missing: missing.into_iter().map(Digest).collect(),
            })
        });
    prop_oneof![
        append,
        ack,
        vote,
        reply,
        items,
        bodies,
        (any::<bool>(), number(), number(), number()).prop_map(|(is_copy, last, commit, time)| {
            Message::Heartbeat(Heartbeat {
                is_copy,
                is_optional: !is_copy && last > commit,
                last,
                commit,
                time: Instant::from_nanos(time),
            })
        }),
        number().prop_map(|commit| Message::CommitNotice(CommitNotice { commit })),
        Just(Message::TimeoutNow),
        any::<(u64, u32, u64)>().prop_map(|(boot_id, process, stored)| {
            Message::Refused(Refused {
                reason: Refusal::StaleStore,
                boot_id,
                process,
                stored,
            })
        }),
        prop::collection::vec((any::<u32>(), number()), 0..=STARTS_MAX).prop_map(|starts| {
            let starts = starts
                .into_iter()
                .map(|(process, loaded)| Start {
                    process,
                    last_loaded_batch: loaded,
                })
                .collect();
            Message::MembersQuery(MembersQuery { starts })
        }),
        any::<(u64, u32)>().prop_map(|(boot_id, process)| Message::PeerHelloAck(PeerHelloAck {
            boot_id,
            process
        })),
        (number(), any::<(u64, Option<u64>, u32, u64)>()).prop_map(
            |(index, (replies, state, version, build))| {
                Message::StateHash(StateHash {
                    index,
                    replies,
                    state,
                    is_table_hash: build % 2 == 1,
                    fields: None,
                    build_info: BuildInfo { version, build },
                })
            }
        ),
        any::<(u64, u64, u32, u64)>().prop_map(|(index, hash, version, build)| {
            Message::FieldHash(FieldHash {
                index,
                hash,
                build_info: BuildInfo { version, build },
            })
        }),
        snapshot_messages(),
        prop::collection::vec(any::<u128>(), 0..5).prop_map(|ids| Message::ForwardIds(
            ForwardIds {
                identities: ids.into_iter().map(Digest).collect()
            }
        )),
    ]
}

fn any_of_aggregator() -> impl Strategy<Value = Message> {
    let number = || 0..NUMBER_MAX;
    let figures =
        (1..=NodeId::MAX, number(), number()).prop_map(|(node, matched, applied)| MemberProgress {
            tag: !matched,
            id: MemberId::new(NodeId(node), Incarnation(1)),
            matched,
            applied,
        });
    let members = prop::collection::vec(figures, 0..10);
    prop_oneof![
        (any::<u64>(), 1..=u64::MAX)
            .prop_map(|(request, arm)| Message::Armed(Armed { request, arm })),
        (1..=u64::MAX, any::<u64>(), number(), members).prop_map(
            |(arm, epoch, commit, members)| Message::AggCommit(AggCommit {
                arm,
                epoch,
                commit,
                members
            })
        ),
    ]
}

fn snapshot_messages() -> impl Strategy<Value = Message> {
    let number = || 0..NUMBER_MAX;
    let info = (1..=u64::MAX, number(), number(), 1..=u64::MAX);
    let info = info.prop_map(|(id, index, term, len)| SnapshotInfo {
        id,
        index,
        term,
        len,
    });
    let chunk = (info, number(), any::<(u64, u32)>(), any_body()).prop_map(
        |(info, number, (checksum, held), bytes)| {
            Message::SnapshotChunk(SnapshotChunk {
                info,
                held: std::time::Duration::from_micros(held.into()),
                chunk: Chunk {
                    number,
                    checksum,
                    bytes,
                },
            })
        },
    );
    let fetch =
        (any::<u64>(), number(), number(), 0..=CHUNKS_MAX).prop_map(|(id, min, first, count)| {
            Message::SnapshotFetch(SnapshotFetch {
                id,
                min,
                first,
                count,
            })
        });
    let missing = (any::<u64>(), number(), any::<bool>()).prop_map(|(id, written, soon)| {
        Message::SnapshotMissing(SnapshotMissing {
            id,
            written,
            is_in_progress: soon,
        })
    });
    prop_oneof![
        chunk,
        fetch,
        missing,
        number().prop_map(|min| Message::Behind(Behind { min })),
        any::<u64>().prop_map(Message::Locate),
        (
            any::<(bool, bool)>(),
            prop::collection::vec(any::<u64>(), 0..=Occupation::METHODS_MAX)
        )
            .prop_map(|((is_free, wants_restart), methods)| Message::Occupation(
                Occupation {
                    is_free,
                    wants_restart,
                    methods,
                }
            )),
        (0..100u16).prop_map(Message::Probe),
        any::<u16>().prop_map(Message::Probed),
        any::<u8>().prop_map(Message::Deaf),
        any::<u32>().prop_map(|index| Message::Stands(index.into())),
        any::<(u8, u32, [u64; 4], [bool; 3])>().prop_map(|(kind, index, numbers, flags)| {
            let execution = match kind % 3 {
                0 => Execution::Running,
                1 => Execution::Diverged,
                _ => Execution::Halted(FailedCalls {
                    index: index.into(),
                    calls: crate::Skip::from_bits(numbers[0]),
                    verdict: crate::Skip::from_bits(numbers[1]),
                    location: numbers[2],
                    is_given_up: flags[0],
                    was_stored: flags[1],
                    may_have_finished: flags[2],
                }),
            };
            let build = numbers[3];
            Message::ExecutionReport(ExecutionReport { build, execution })
        }),
        Just(Message::SlowService),
        (
            prop::option::of(1..NUMBER_MAX),
            number(),
            any::<u32>(),
            0..4u16
        )
            .prop_map(|(round, commit, process, count)| {
                let time = Instant::from_nanos(commit / 3);
                let reply = |node| ReadIndex {
                    node: NodeId(node),
                    process,
                    query: commit / 2,
                    index: commit / 5,
                    time,
                };
                Message::ReadRound(ReadRound {
                    round,
                    commit,
                    replies: (0..count).map(reply).collect(),
                })
            }),
        (
            prop::option::of(1..NUMBER_MAX),
            prop::option::of((1..NUMBER_MAX, any::<bool>()))
        )
            .prop_map(|(round, query)| {
                let query = query.map(|(number, needs_entry)| ReadQuery {
                    number,
                    needs_entry,
                    awaits_commits: number % 2 == 0,
                });
                Message::ReadAck(ReadAck { round, query })
            }),
        repair_fetch().prop_map(Message::RepairFetch),
        (repair_fetch(), holding()).prop_map(|(fetch, holding)| Message::RepairReply(
            RepairReply {
                fetch,
                offer: holding
            }
        )),
        (any::<u64>(), any::<std::net::IpAddr>(), any::<bool>()).prop_map(
            |(proof, ip, has_group)| {
                let at = Address::new(ip, 7400);
                let addresses = Addresses {
                    peers: at,
                    requests: at,
                    group_requests: has_group.then_some(at),
                };
                let name = crate::membership::HostName::parse(&b"node"[..proof as usize % 4]);
                Message::Located(Located {
                    nonce: proof,
                    addresses,
                    name,
                })
            }
        ),
        number().prop_map(|after| Message::Hold(Hold {
            after: after.checked_sub(1)
        })),
        (number(), number())
            .prop_map(|(index, term)| Message::Installed(Installed { index, term })),
    ]
}

#[test]
fn chunks_at_the_limit_and_one_past_it() {
    for (count, good) in [(CHUNKS_MAX, true), (CHUNKS_MAX + 1, false)] {
        let fetch = SnapshotFetch {
            id: 1,
            min: 1,
            first: 0,
            count,
        };
        let bytes = Bytes::from(Message::SnapshotFetch(fetch).emit(&envelope()));
        assert_eq!(Message::parse(&bytes).is_ok(), good, "{count}");
    }

    for (len, good) in [(CHUNK_LEN, true), (CHUNK_LEN + 1, false)] {
        let info = SnapshotInfo {
            id: 1,
            index: 1,
            term: 1,
            len: 1,
        };
        let chunk = Chunk {
            number: 0,
            checksum: 0,
            bytes: vec![0; len].into(),
        };
        let held = std::time::Duration::ZERO;
        let bytes = Bytes::from(
            Message::SnapshotChunk(SnapshotChunk { info, chunk, held }).emit(&envelope()),
        );
        assert_eq!(Message::parse(&bytes).is_ok(), good, "{len}");
    }
}

fn repair_fetch() -> impl Strategy<Value = RepairFetch> {
    (any::<(u64, u32, bool)>(), 0..NUMBER_MAX, 0..NUMBER_MAX).prop_map(
        |((poll, offset, ends_snapshot), index, term)| RepairFetch {
            poll,
            index,
            term,
            offset,
            ends_snapshot,
        },
    )
}

fn holding() -> impl Strategy<Value = RepairOffer> {
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..99)
            .prop_map(|bytes| RepairOffer::Records(bytes.into())),
        Just(RepairOffer::Compacted),
        Just(RepairOffer::Unreadable),
        (0..NUMBER_MAX, any::<bool>()).prop_map(|(last_term, has_leader)| RepairOffer::Absent {
            last_term,
            has_leader
        }),
    ]
}
