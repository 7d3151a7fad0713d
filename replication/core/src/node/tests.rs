//! Tests of a single node. They stand in for its leader and snapshot source, and check its outputs.

use std::net::Ipv4Addr;

use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, MessageType, Policy};
use r2p2::{Address, Digest, Instant};

use super::Node;
use super::fixture::{addresses, append, blanks, group, member, settings};
use super::snapshots::{Meta, SessionlessWrite};
use crate::applier::Work;
use crate::applier::digests::StateDigest;
use crate::checkpoint::execute_work;
use crate::config::{BuildInfo, Mode, NodeConfig};
use crate::id::{GroupId, LogIndex, NodeId, Term};
use crate::in_flight::sessionless_dedup::SessionlessDedup;
use crate::log::entry::{Entry, EntryKind, RequestHead};
use crate::membership::{Member, MemberRole, Membership};
use crate::message::{
    Append, AppendAck, AppendEntries, Behind, Bodies, Envelope, ForwardIds, Heartbeat, Installed,
    Message, Piece, RepairFetch, SnapshotChunk, SnapshotFetch,
};
use crate::node::output::{Destination, Output};
use crate::service::Class;
use crate::snapshot::{
    ChunkRequester, MemorySnapshotStore, Sealed, SnapshotInfo, SnapshotStore, SnapshotStoreEvent,
    SnapshotStoreWork,
};
use crate::storage::MemoryWal;
use crate::storage::{HardState, Persist, StorageError, Stored, StoredRecord};

const SESSIONLESS: Address = Address::v4(Ipv4Addr::LOCALHOST, 999);

/// The snapshot's source knows a later term than this node's leader. The node must adopt that term,
/// because the old leader may have a different entry at that index.
#[test]
fn a_stale_leader_is_not_followed_behind_a_snapshot() {
    let mut core = Core::new(&[1, 1], 2);
    let (info, mut source) = snapshot(6, 2, 4);

    core.hear_behind(6);
    let outputs = core.transfer(3, info, &mut source);
    assert!(outputs.iter().any(
        |output| matches!(output, Output::Apply(Work::Install(installed)) if *installed == info)
    ));

    let persists: Vec<&Persist> = outputs
        .iter()
        .filter_map(|output| match output {
            Output::Persist(batch) => Some(batch),
            _ => None,
        })
        .collect();
    assert!(
        persists.iter().any(|batch| batch.compacted == Some((6, 2))),
        "{persists:?}"
    );
    assert!(
        persists.iter().any(|batch| batch.hard_state
            == Some(HardState {
                term: 4,
                vote: None
            })),
        "{persists:?}"
    );
    assert_eq!(
        (core.node.consensus().term(), core.node.consensus().commit()),
        (4, 6)
    );

    // The leader of term 2 has other entries at the indices of the snapshot.
    core.append(2, 2, (4, 1), &[2, 2, 2, 2]);
    let log = core.node.consensus().log();
    assert_eq!(
        (log.last(), log.term_at(6)),
        (6, Some(2)),
        "the Append is refused"
    );

    // A sessionless request ordered before the snapshot is still recognized as a duplicate.
    let head = RequestHead {
        client: SESSIONLESS,
        identity: Digest(77),
        ..RequestHead::NONE
    };
    assert!(core.node.parts.bodies.was_ordered(core.now, &head));
}

/// Entries after the snapshot may have been acknowledged and counted.
#[test]
fn a_snapshot_whose_last_entry_is_in_the_log_leaves_the_log_as_it_is() {
    let mut core = Core::new(&[1, 1, 1, 2, 2, 2, 2, 2], 2);
    let (info, mut source) = snapshot(6, 2, 2);

    core.hear_behind(6);
    let outputs = core.transfer(3, info, &mut source);
    assert!(
        !outputs
            .iter()
            .any(|output| matches!(output, Output::Apply(Work::Install(_))))
    );

    let consensus = core.node.consensus();
    assert_eq!(consensus.commit(), 6);
    assert_eq!((consensus.log().first(), consensus.log().last()), (1, 8));
    assert_eq!(core.node.counters().snapshots_outdated, 1);
}

#[test]
fn a_node_that_is_elected_while_its_snapshot_is_checked_does_not_install_it() {
    let mut core = Core::leading_a_learner(&[1, 1]);
    core.outputs();
    core.seal_snapshot(90);
    assert!(core.node.consensus().is_leader());
    assert_eq!(core.node.counters().snapshots_installed, 0);
    assert_eq!(core.node.counters().snapshots_outdated, 1);
}

/// The majority runs another build, so this node may have the last correct state.
#[test]
fn a_snapshot_does_not_replace_a_state_whose_repair_is_held() {
    let mut core = Core::new(&[1], 2);
    core.diverge_from_build(7);
    core.seal_snapshot(6);
    assert_eq!(
        (core.node.diverged_at(), core.node.consensus().log().last()),
        (Some(1), 1)
    );
    assert_eq!(core.node.counters().snapshots_outdated, 1);
}

#[test]
fn a_chunk_is_not_sent_if_the_state_has_diverged_while_it_was_read() {
    let mut core = Core::new(&[1, 1, 1, 2, 2, 2, 2, 2], 2);
    let (info, mut source) = snapshot(6, 2, 2);
    core.hear_behind(6);
    core.transfer(3, info, &mut source);
    let chunk = core.snapshot_store.read(info.id, 0).unwrap().unwrap();

    core.diverge_from_build(0);

    core.node.handle_snapshot_store(
        core.now,
        SnapshotStoreEvent::Read {
            to: ChunkRequester::Peer(NodeId(3)),
            info,
            chunk,
        },
    );
    assert!(
        core.sent()
            .iter()
            .any(|(_, message)| matches!(message, Message::SnapshotMissing(_)))
    );
    assert_eq!(core.node.counters().snapshot_chunks_sent, 0);
}

/// Entries from before a restart were mostly executed long ago, so reordering them would execute
/// them twice.
#[test]
fn requests_from_before_a_restart_are_not_ordered_again_after_a_snapshot() {
    let head = RequestHead {
        client: SESSIONLESS,
        rid: 5,
        identity: Digest(5),
        body_len: 1,
        ..RequestHead::NONE
    };
    let entry = Entry {
        kind: EntryKind::Request,
        request: head,
        ..Entry::term_start()
    };
    let old = StoredRecord {
        term: 1,
        entry: entry.to_bytes(),
        body: Bytes::from_static(b"x"),
    };
    let hard_state = HardState {
        term: 2,
        vote: None,
    };
    let stored = Stored {
        hard_state,
        ..Stored::default()
    };
    let node = restarted(config(group()), stored, (0, 0), vec![old; 3]).unwrap();

    let mut core = Core {
        node,
        snapshot_store: MemorySnapshotStore::new(),
        now: Instant::ZERO,
    };
    core.hear_heartbeat(2);

    let (info, mut source) = snapshot(6, 2, 2);
    core.hear_behind(6);
    core.transfer(3, info, &mut source);
    assert_eq!(
        (core.node.consensus().commit(), core.node.unordered().len()),
        (6, 0)
    );
}

/// With back-to-back snapshots, a slow applier would never execute an entry, and a snapshot could
/// be removed before it is installed.
#[test]
fn the_next_transfer_waits_until_the_last_snapshot_is_installed() {
    let mut core = Core::new(&[1], 2);
    let (info, mut source) = snapshot(6, 2, 2);
    core.hear_behind(6);
    core.transfer(3, info, &mut source);

    core.hear_behind(90);
    let asks = |core: &mut Core| {
        core.sent()
            .iter()
            .any(|(_, message)| matches!(message, Message::SnapshotFetch(_)))
    };
    assert!(!asks(&mut core));

    core.node
        .handle_snapshot_store(core.now, SnapshotStoreEvent::Installed(info));
    core.hear_behind(90);
    assert!(asks(&mut core));
}

/// A batch that compacts its own records makes the WAL unreadable.
#[test]
fn the_wal_is_compacted_only_up_to_its_last_record() {
    let mut core = Core::new(&[1, 1, 1], 2);
    let (info, mut source) = snapshot(6, 2, 2);
    core.hear_behind(6);

    let mut held = Vec::new();
    for number in 0..info.chunks() {
        let chunk = source.read(info.id, number).unwrap().unwrap();
        core.receive(3, 2, &chunk_message(info, chunk));
    }

    for _ in 0..100 {
        for output in core.outputs() {
            let Output::SnapshotStore(work) = output else {
                continue;
            };
            match execute_work(
                &mut core.snapshot_store,
                (&mut MemoryWal::default(), None),
                work,
            )
            .unwrap()
            {
                Some(sealed @ SnapshotStoreEvent::Sealed { .. }) => held.push(sealed),
                Some(event) => core.node.handle_snapshot_store(core.now, event),
                None => {}
            }
        }
    }

    // Meanwhile the node catches up through Appends, and sees both in the same batch.
    let entries = AppendEntries(blanks(4));
    let append = Append {
        prev: 3,
        prev_term: 1,
        commit: 0,
        persisted: 0,
        arm: 0,
        entries_term: 2,
        entries,
        skips: Vec::new(),
    };
    core.receive(2, 2, &Message::Append(append));
    core.node.handle_snapshot_store(core.now, held.remove(0));

    let batches = |core: &mut Core| -> Vec<Persist> {
        let outputs = core.outputs().into_iter();
        outputs
            .filter_map(|output| match output {
                Output::Persist(batch) => Some(batch),
                _ => None,
            })
            .collect()
    };
    let first = batches(&mut core);
    assert_eq!((first[0].first, first[0].compacted), (4, None));

    core.node.handle_persisted(core.now, first[0].number);
    let later = batches(&mut core);
    assert!(
        later
            .iter()
            .any(|batch| batch.compacted == Some((6, 2)) && batch.records.is_empty()),
        "{later:?}"
    );
}

/// A paused member acknowledges to a former leader that has never heard from it. Found by swarm
/// seed 352452260824.
#[test]
fn a_steady_node_stores_a_new_process_immediately_even_if_it_ignores_its_message() {
    let mut core = Core::new(&[2], 2);
    assert!(core.node.is_steady());
    core.receive(3, 1, &Message::AppendAck(AppendAck::default()));
    let outputs = core.outputs();
    let stores = |output: &Output| match output {
        Output::Persist(batch) => batch.boot_ids == [(member(3), 3)],
        _ => false,
    };
    assert!(outputs.iter().any(stores), "{outputs:?}");
}

#[test]
fn a_damaged_chunk_is_dropped_and_can_arrive_again() {
    let mut core = Core::new(&[1], 2);
    let (info, mut source) = snapshot(6, 2, 2);
    core.hear_behind(6);
    core.outputs();

    let chunk = source.read(info.id, 0).unwrap().unwrap();
    let mut bytes = chunk.bytes.to_vec();
    bytes[9] ^= 4;
    let damaged = crate::snapshot::Chunk {
        bytes: bytes.into(),
        ..chunk.clone()
    };

    core.receive(3, 2, &chunk_message(info, damaged));
    assert!(
        !core
            .outputs()
            .iter()
            .any(|output| matches!(output, Output::SnapshotStore(_)))
    );
    assert_eq!(core.node.counters().snapshot_chunks_ignored_damaged, 1);

    core.receive(3, 2, &chunk_message(info, chunk));
    assert!(
        core.outputs()
            .iter()
            .any(|output| matches!(output, Output::SnapshotStore(SnapshotStoreWork::Receive(_))))
    );
}

#[test]
fn the_window_is_never_exceeded_and_a_silent_source_is_replaced() {
    let mut config = config(group());
    config.limits.snapshots.chunks_in_flight_max = 3;
    let mut core = Core::following(config, &[1], 2);
    core.hear_behind(6);

    let mut asked = Vec::new();
    let mut to = Vec::new();
    for _ in 0..400 {
        for (node, message) in core.sent() {
            if let Message::SnapshotFetch(SnapshotFetch { count, .. }) = message {
                asked.push(count);
                to.push(node);
            }
        }
        core.now += std::time::Duration::from_millis(10);
        core.node.handle_timeout(core.now);
    }

    assert!(asked.iter().all(|count| *count <= 3), "{asked:?}");
    assert_eq!(
        to[..5],
        [NodeId(3); 5],
        "five attempts with the follower first; the leader comes last"
    );
    assert!(to.contains(&NodeId(2)), "{to:?}");
    assert!(core.node.counters().snapshot_sources_changed > 1);
}

/// The failed leader had compacted more of its log. The new one can't take a newer snapshot until
/// other nodes follow it, so an older one must do.
///
/// Found by swarm seed 16568499539594831637, where two of five nodes failed and the rest
/// deadlocked.
#[test]
fn a_new_leader_may_accept_an_older_snapshot() {
    let mut core = Core::new(&[1], 2);
    core.hear_behind(90);
    core.append(3, 3, (1, 1), &[]);
    core.receive(3, 3, &Message::Behind(Behind { min: 6 }));
    core.outputs();

    core.now += std::time::Duration::from_secs(2);
    core.node.handle_timeout(core.now);
    let fetches = core
        .sent()
        .into_iter()
        .filter_map(|(_, message)| match message {
            Message::SnapshotFetch(fetch) => Some(fetch.min),
            _ => None,
        });
    assert_eq!(fetches.collect::<Vec<_>>(), [6]);
}

#[test]
fn a_leader_counts_an_installed_snapshot_only_if_its_log_has_the_last_entry() {
    let mut core = Core::leading_a_learner(&[1, 1]);
    core.outputs();
    assert!(core.node.consensus().is_leader());
    let matched = |core: &Core| core.node.status(core.now).peers[0].matched;

    core.receive(2, 2, &Message::Installed(Installed { index: 2, term: 7 }));
    let ignored = |core: &Core| core.node.counters().snapshot_reports_ignored;
    assert_eq!((matched(&core), ignored(&core)), (0, 1));

    core.receive(
        2,
        2,
        &Message::Installed(Installed {
            index: 900,
            term: 2,
        }),
    );
    assert_eq!((matched(&core), ignored(&core)), (0, 2));

    core.receive(2, 2, &Message::Installed(Installed { index: 2, term: 1 }));
    assert_eq!((matched(&core), ignored(&core)), (2, 2));
}

#[test]
fn a_leader_steps_down_for_a_damaged_member_of_a_later_term() {
    let mut core = Core::leading_a_learner(&[1]);
    let fetch = Message::RepairFetch(RepairFetch {
        poll: 0,
        index: 9,
        term: 1,
        offset: 0,
        ends_snapshot: false,
    });
    for (term, leads) in [(2, true), (3, false)] {
        core.receive(2, term, &fetch);
        assert_eq!(core.node.consensus().is_leader(), leads);
    }
}

#[test]
fn a_leader_ignores_and_counts_an_append_of_its_own_term() {
    let mut core = Core::leading_a_learner(&[1]);
    let rival = Append {
        prev_term: 2,
        entries_term: 2,
        ..append(2, blanks(1))
    };
    core.receive(2, 2, &Message::Append(rival));
    assert!(core.node.consensus().is_leader());
    assert_eq!(core.node.consensus().log().last(), 2);
    assert_eq!(core.node.counters().peer_messages_ignored_unexpected, 1);
}

/// The write's entry is in a snapshot, so the leader doesn't recognize the forwarded id. Only the
/// fetched request reveals the duplicate.
#[test]
fn a_fetched_sessionless_write_is_not_ordered_twice() {
    for (was_ordered, pending) in [(false, 1), (true, 0)] {
        let mut core = Core::leading_a_learner(&[1]);
        let parts = &mut core.node.parts;
        let body = Bytes::from_static(b"write");
        let mut head = RequestHead {
            client: SESSIONLESS,
            rid: 5,
            body_len: 5,
            ..RequestHead::NONE
        };
        head.identity = parts.bodies.identity_of(&head, &body);
        if was_ordered {
            let mut in_snapshot = SessionlessDedup::new(parts.config.limits.sessionless);
            in_snapshot.remember(core.now, SESSIONLESS, head.identity);
            parts
                .bodies
                .restore(core.now, in_snapshot, std::iter::empty(), &mut parts.out);
        }

        core.receive(
            2,
            2,
            &Message::ForwardIds(ForwardIds {
                identities: vec![head.identity],
            }),
        );
        core.receive(
            2,
            2,
            &Message::Bodies(Bodies {
                found: vec![Piece::from_body(head, &body, 0)],
                missing: Vec::new(),
            }),
        );

        assert_eq!(
            (
                core.node.counters().bodies_fetched,
                core.node.pending_requests()
            ),
            (1, pending)
        );
    }
}

#[test]
fn a_restarted_node_continues_from_the_newer_of_snapshot_and_wal() {
    let (info, mut snapshot_store) = snapshot(3, 2, 4);
    let meta = snapshot_store.open(info.id).unwrap().unwrap().meta;
    let hard_state = HardState {
        term: 3,
        vote: Some(member(2)),
    };
    let restart = |base, terms: &[Term], has_snapshot: bool| {
        let snapshot = has_snapshot.then(|| (info, meta.clone()));
        restarted(
            config(group()),
            Stored {
                hard_state,
                snapshot,
                ..Stored::default()
            },
            base,
            records(terms),
        )
    };

    // (WAL base, terms of its records, snapshot at entry 3, expected first and last index)
    for (base, terms, has_snapshot, first, last) in [
        ((0, 0), &[1, 1, 2, 3][..], false, 1, 4),
        ((0, 0), &[1, 1, 2, 3], true, 4, 4),
        ((0, 0), &[1, 1, 1, 3], true, 4, 3),
        ((0, 0), &[1, 1], true, 4, 3),
        ((3, 2), &[3, 3], true, 4, 5),
        ((2, 1), &[2, 3], true, 4, 4),
    ] {
        let mut node = restart(base, terms, has_snapshot).unwrap();
        let log = node.consensus().log();
        assert_eq!(
            (log.first(), log.last()),
            (first, last),
            "{base:?} {terms:?}"
        );

        let expected = if has_snapshot {
            HardState {
                term: 4,
                vote: None,
            }
        } else {
            hard_state
        };
        assert_eq!(
            node.consensus().hard_state(),
            expected,
            "the node adopts the term in which the snapshot was known to be committed"
        );
        assert_eq!(node.consensus().commit(), first - 1);

        let installs = std::iter::from_fn(|| Some(node.poll_output(Instant::ZERO)))
            .take_while(|output| !matches!(output, Output::Timeout(..)))
            .filter(|output| matches!(output, Output::Apply(Work::Install(_))))
            .count();
        assert_eq!(installs, usize::from(has_snapshot));
    }

    for (base, has_snapshot) in [((1, 1), false), ((4, 2), true)] {
        let node = restart(base, &[2, 3], has_snapshot).unwrap();
        assert_eq!(
            node.damaged_at(),
            Some(base.0),
            "the snapshot before the WAL is lost"
        );
    }
}

/// Treating such a record as damage would discard data written by a later release.
#[test]
fn an_unknown_record_is_no_damage_behind_the_change_to_a_later_format() {
    let restart = |format| {
        let mut settings = settings();
        settings.service = settings.service.with_format(format).into();
        let body = settings.emit();
        let change = StoredRecord {
            term: 1,
            entry: Entry::settings(body.len(), Instant::ZERO).to_bytes(),
            body,
        };
        let unknown = StoredRecord {
            term: 1,
            entry: change.entry.map(|_| 0xff),
            body: Bytes::new(),
        };
        let stored = Stored {
            hard_state: HardState {
                term: 1,
                vote: None,
            },
            ..Stored::default()
        };
        restarted(config(group()), stored, (0, 0), vec![change, unknown]).err()
    };

    assert!(matches!(
        restart(crate::Format::NEWEST),
        Some(StorageError::Damaged(_))
    ));
    assert!(matches!(
        restart(crate::Format::NEWEST.next()),
        Some(StorageError::Version { .. })
    ));
}

#[test]
fn an_unreplicated_node_takes_no_snapshot_of_another_node() {
    let config = NodeConfig {
        mode: Mode::Unreplicated,
        durable: false,
        ..config(group())
    };
    let mut core = Core::following(config, &[], 2);

    let (info, mut source) = snapshot(6, 2, 2);
    core.hear_behind(6);
    let outputs = core.transfer(3, info, &mut source);
    assert!(
        !outputs
            .iter()
            .any(|output| matches!(output, Output::Apply(Work::Install(_)))),
        "{outputs:?}"
    );
    assert_eq!(core.node.consensus().leader(), None);
}

/// Starts a node whose WAL holds `records` after the entry `base`.
fn restarted(
    config: NodeConfig,
    stored: Stored,
    base: (LogIndex, Term),
    records: Vec<StoredRecord>,
) -> Result<Node, StorageError> {
    let mut wal = MemoryWal::default();
    wal.put_compacted(base);
    for (index, record) in (base.0 + 1..).zip(records) {
        wal.put_record(index, record);
    }

    Node::restart(
        Instant::ZERO,
        config,
        |_, _| Class::Write,
        Stored {
            log: wal.terms().clone(),
            ..stored
        },
        &mut wal,
    )
}

/// Node 1 with its snapshot store.
struct Core {
    node: Node,
    snapshot_store: MemorySnapshotStore,
    now: Instant,
}

impl Core {
    /// A follower of node 2 in `term`, in a group of three, with one log entry for each of `terms`.
    fn new(terms: &[Term], term: Term) -> Self {
        Self::following(config(group()), terms, term)
    }

    /// The only voter, which has campaigned for term 2. Node 2 is its learner.
    fn leading_a_learner(terms: &[Term]) -> Self {
        let mut membership = Membership::from_voters([(member(1), addresses(1))]);
        let learner = Member {
            role: MemberRole::Learner { promote: false },
            addresses: addresses(2),
        };
        membership.members.insert(member(2), learner);
        let config = NodeConfig {
            durable: false,
            ..config(membership)
        };
        let mut core = Self::with(config, terms, 1);
        core.node.campaign(core.now);
        core
    }

    fn following(config: NodeConfig, terms: &[Term], term: Term) -> Self {
        let mut core = Self::with(config, terms, term);
        core.hear_heartbeat(term);
        core.outputs();
        core
    }

    fn with(config: NodeConfig, terms: &[Term], term: Term) -> Self {
        let hard_state = HardState { term, vote: None };
        let stored = Stored {
            hard_state,
            ..Stored::default()
        };
        let node = restarted(config, stored, (0, 0), records(terms)).unwrap();
        Self {
            node,
            snapshot_store: MemorySnapshotStore::new(),
            now: Instant::ZERO,
        }
    }

    fn receive(&mut self, from: u16, term: Term, message: &Message) {
        let envelope = Envelope::new(GroupId(1), member(from), from.into(), term);
        let head = MessageHead {
            kind: MessageType::RaftMessage,
            policy: Policy::Fixed,
            rid: 1,
            extensions: Extensions::default(),
        };
        write_packets(&head, &message.emit(&envelope), 60_000, &mut |packet| {
            self.node
                .handle_peer_packet(self.now, self.now, addresses(from).peers, &packet);
        })
        .unwrap();
    }

    /// Delivers a heartbeat from node 2 as the leader of `term`.
    fn hear_heartbeat(&mut self, term: Term) {
        let heartbeat = Heartbeat {
            is_copy: false,
            is_optional: false,
            last: 0,
            commit: 0,
            time: Instant::ZERO,
        };
        self.receive(2, term, &Message::Heartbeat(heartbeat));
    }

    /// Has node 2, the leader of term 2, demand a snapshot of at least index `min`.
    fn hear_behind(&mut self, min: LogIndex) {
        self.receive(2, 2, &Message::Behind(Behind { min }));
    }

    fn append(
        &mut self,
        from: u16,
        term: Term,
        (prev, prev_term): (LogIndex, Term),
        terms: &[Term],
    ) {
        let entries = AppendEntries(blanks(terms.len()));
        let entries_term = terms.first().copied().unwrap_or(prev_term);
        let append = Append {
            prev,
            prev_term,
            commit: 0,
            persisted: 0,
            arm: 0,
            entries_term,
            entries,
            skips: Vec::new(),
        };
        self.receive(from, term, &Message::Append(append));
        self.outputs();
    }

    /// Has nodes 2 and 3, running `build`, report a different hash for entry 1 than this node
    /// (build 0).
    fn diverge_from_build(&mut self, build: u64) {
        let own = StateDigest {
            index: 1,
            version: 1,
            replies: 1,
            state: None,
            is_table_hash: false,
            fields: crate::applier::FieldDigest::Skipped,
        };
        self.node.handle_digest(self.now, own);

        let program = BuildInfo {
            build,
            ..self.node.parts.config.build_info()
        };
        let other = Message::StateHash(StateDigest { replies: 2, ..own }.to_comparable(program));
        for from in [2, 3] {
            self.receive(from, 2, &other);
        }
    }

    /// Reports a snapshot of `index` in term 2 as received and verified.
    fn seal_snapshot(&mut self, index: LogIndex) {
        let (info, mut source) = snapshot(index, 2, 2);
        let meta = source.open(info.id).unwrap().map(|opened| opened.meta);
        self.node.handle_snapshot_store(
            self.now,
            SnapshotStoreEvent::Sealed {
                sealed: Sealed::Complete(info),
                meta,
            },
        );
    }

    fn outputs(&mut self) -> Vec<Output> {
        let next = || match self.node.poll_output(self.now) {
            Output::Timeout(..) => None,
            output => Some(output),
        };
        std::iter::from_fn(next).collect()
    }

    /// Drains the outputs and returns the unicast peer messages.
    fn sent(&mut self) -> Vec<(NodeId, Message)> {
        let sent = self
            .outputs()
            .into_iter()
            .filter_map(|output| match output {
                Output::Peers {
                    to: Destination::Peer { node, .. },
                    packet,
                } => {
                    let body = packet.slice(r2p2::wire::HEADER_LEN..);
                    Some((node, Message::parse(&body).ok()?.1))
                }
                _ => None,
            });
        sent.collect()
    }

    /// Delivers a whole snapshot from `from` and runs the snapshot store. Returns all other
    /// outputs.
    fn transfer(
        &mut self,
        from: u16,
        info: SnapshotInfo,
        source: &mut MemorySnapshotStore,
    ) -> Vec<Output> {
        let mut outputs = Vec::new();
        for number in 0..info.chunks() {
            let chunk = source.read(info.id, number).unwrap().unwrap();
            self.receive(from, 2, &chunk_message(info, chunk));
        }

        for _ in 0..100 {
            for output in self.outputs() {
                let Output::SnapshotStore(work) = output else {
                    outputs.push(output);
                    continue;
                };
                let wal = &mut MemoryWal::default();
                let event = execute_work(&mut self.snapshot_store, (wal, None), work).unwrap();
                if let Some(event) = event {
                    self.node.handle_snapshot_store(self.now, event);
                }
            }
        }
        outputs
    }
}

/// A snapshot that another node took in term `known_in`.
fn snapshot(index: LogIndex, term: Term, known_in: Term) -> (SnapshotInfo, MemorySnapshotStore) {
    let sessionless = vec![SessionlessWrite {
        client: SESSIONLESS,
        identity: Digest(77),
        age: std::time::Duration::ZERO,
    }];
    let meta = Meta {
        index,
        term,
        known_in,
        log_time: Instant::ZERO,
        membership: group(),
        settings: settings(),
        used_keys: Default::default(),
        sessionless,
    };
    let mut snapshot_store = MemorySnapshotStore::new();
    let info = snapshot_store
        .put(index, term, &meta.emit(), Box::new(vec![7; 30_000]))
        .unwrap();
    (info, snapshot_store)
}

fn config(membership: Membership) -> NodeConfig {
    NodeConfig {
        durable: true,
        ..NodeConfig::new(member(1), membership)
    }
}

fn records(terms: &[Term]) -> Vec<StoredRecord> {
    terms
        .iter()
        .map(|term| StoredRecord {
            term: *term,
            entry: Entry::term_start().to_bytes(),
            body: Bytes::new(),
        })
        .collect()
}

fn chunk_message(info: SnapshotInfo, chunk: crate::snapshot::Chunk) -> Message {
    let held = std::time::Duration::ZERO;
    Message::SnapshotChunk(SnapshotChunk { info, chunk, held })
}
