//! Restarts and slow disks. Each schedule was found in review, and once broke a guarantee or
//! withheld a reply.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::common::{MS, SECOND, begin, call, converge, drain, durable, term_of};
use bytes::Bytes;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::message::{
    Append, AppendEntries, AppendEntry, Envelope, Message, PeerHelloAck, Vote,
};
use hovercraft_core::storage::{HardState, MemoryWal, Stored, StoredRecord};
use hovercraft_core::{
    GroupId, Incarnation, LogIndex, MemberId, Membership, Node, NodeConfig, NodeId, Output,
    StateMachine, Term,
};
use prerequisites::sample;
use r2p2::message::write_packets;
use r2p2::server::Via;
use r2p2::wire::{Extensions, MessageType, Policy};
use r2p2::{Instant, MessageHead};
use simulator::registers::Request::Add;
use simulator::world::{DiskConfig, addresses, peer_address};
use simulator::{Flight, Party, Registers};

/// A restarted node replays its log without replying. But entries that replace an uncommitted part
/// of that log are new, and it may be their replier.
///
/// 1. The leader, cut off with one client, writes 30 entries to its own disk only, and is killed.
/// 2. The other nodes elect a new leader.
/// 3. The old leader restarts, and new entries replace the 30 uncommitted ones.
/// 4. The restarted node must answer the new entries that are assigned to it.
#[test]
fn a_restarted_node_answers_entries_that_replace_its_uncommitted_ones() {
    let mut world = durable(1, 3, |config| config.clients = 2);
    let old = world.elect();
    call(&mut world, 0, Add(1, 1));
    call(&mut world, 1, Add(1, 1));

    // Isolate the leader with one client, so that its entries reach only its own disk.
    let before = world.node(old).unwrap().consensus().log().last();
    for id in (1..=3).filter(|id| *id != old) {
        world.network_mut().block(Party::Node(old), Party::Node(id));
        world.network_mut().block(Party::Node(id), Party::Node(old));
        world.network_mut().block(Party::Client(1), Party::Node(id));
    }
    let lost: Vec<_> = (0..30).map(|_| begin(&mut world, 1, Add(2, 1))).collect();
    world.run_for(2 * MS);
    assert!(
        world.node(old).unwrap().consensus().persisted() >= before + 20,
        "the entries are on the old leader's disk"
    );

    world.node_mut(old).kill();
    for ticket in lost {
        world.client_mut(1).cancel(ticket);
    }
    world.network_mut().heal();
    world.elect();

    let replies = Rc::new(Cell::new(0));
    let seen = Rc::clone(&replies);
    world.network_mut().lose_when(move |flight| {
        if flight.what == "response" && flight.from == Party::Node(old) {
            seen.set(seen.get() + 1);
        }
        false
    });

    world.node_mut(old).start();
    world.run_for(10 * MS);
    for _ in 0..20 {
        begin(&mut world, 0, Add(1, 1));
    }
    drain(&mut world, 0, 20);
    converge(&mut world);

    let node = world.node(old).unwrap();
    assert!(
        node.counters().entries_replaced >= 20,
        "its uncommitted entries were replaced"
    );

    let log = node.consensus().log();
    let term = node.consensus().term();
    let owed = (before + 1..=log.last())
        .filter_map(|index| log.get(index))
        .filter(|record| {
            record.term == term
                && record.entry.kind != EntryKind::TermStart
                && record.entry.replier == NodeId(old)
        });
    let owed = owed.count();
    assert!(owed >= 5, "it is the replier of several new entries");
    assert_eq!(replies.get(), owed);
}

/// A group of one needs no other vote, so it leads immediately. But it must not lead the same term
/// twice, so it orders nothing until the term is on disk.
///
/// 1. The node starts on a disk that takes 5 ms to sync, and becomes the leader.
/// 2. It is killed before its term is on disk, and restarts.
/// 3. It must lead in a new term and order requests.
#[test]
fn a_group_of_one_orders_nothing_before_its_term_is_on_disk() {
    for seed in 0..20 {
        let mut world = durable(seed, 1, |config| {
            config.disk = DiskConfig {
                latency: 5 * MS,
                jitter: MS,
            };
        });
        let ticket = begin(&mut world, 0, Add(1, 1));
        assert!(world.run_until(SECOND, |world| world.leader().is_some()));
        world.run_for(4 * MS);

        world.client_mut(0).cancel(ticket);
        world.client_mut(0).take_completions();
        world.node_mut(1).kill();
        world.node_mut(1).start();
        call(&mut world, 0, Add(2, 1));
    }
}

/// A vote takes two consecutive syncs. The group must elect a leader even if those take longer than
/// an election timeout.
#[test]
fn slow_disks_do_not_prevent_elections() {
    for (seed, millis) in sample([(1, 15), (2, 30), (3, 60), (4, 150)], 2) {
        for nodes in [3, 5] {
            let mut world = durable(seed, nodes, |_| {});
            let leader = world.elect();
            call(&mut world, 0, Add(1, 1));

            world.cluster_mut().set_disks(DiskConfig {
                latency: Duration::from_millis(millis),
                jitter: MS,
            });
            world.node_mut(leader).kill();
            let elected = world.run_until(20 * SECOND, |world| world.leader().is_some());
            assert!(elected, "{nodes} nodes, {millis} ms: {world:?}");

            world.node_mut(leader).start();
            assert_eq!(call(&mut world, 0, Add(1, 1)), 2);
            converge(&mut world);
        }
    }
}

/// The follower must learn the commit index and execute its log without any new entry or election.
#[test]
fn a_restarted_follower_of_an_idle_leader_executes_its_log() {
    for nodes in [2, 3, 5] {
        let mut world = durable(1, nodes, |_| {});
        let leader = world.elect();
        for _ in 0..5 {
            call(&mut world, 0, Add(1, 1));
        }
        converge(&mut world);
        let term = term_of(&world, leader);

        let follower = leader % nodes + 1;
        world.node_mut(follower).kill();
        world.node_mut(follower).start();
        converge(&mut world);

        let last = world.node(leader).unwrap().consensus().log().last();
        assert_eq!(world.node(follower).unwrap().applied(), last);
        assert_eq!(term_of(&world, leader), term, "no election was needed");
    }
}

/// A node only acknowledges entries in a term once that term is on disk.
///
/// Otherwise it could restart in an earlier term, whose leader could replace entries that it has
/// acknowledged. The later leader would still count on those, and would never resend them. See
/// docs/internals/protocol/invariants.md#rafts-guarantees.
#[test]
fn an_acknowledgement_waits_until_the_term_is_on_disk() {
    let mut core = Core::new(
        HardState {
            term: 1,
            vote: None,
        },
        &[1, 1],
    );

    core.append(3, 3, (2, 1), &[], 2);
    let said = core.outputs();
    let batch = said.iter().find_map(|output| match output {
        Output::Persist(batch) => Some(batch),
        _ => None,
    });
    assert_eq!(
        batch.and_then(|batch| batch.hard_state),
        Some(HardState {
            term: 3,
            vote: None
        })
    );
    assert!(
        matched(&said).iter().all(|matched| *matched == 0),
        "the term is not on disk yet"
    );

    core.persisted(1);
    assert_eq!(matched(&core.outputs()), [2]);
}

/// Entries that were replaced and then restored only count as persisted after their second write,
/// because until then the disk holds their replacements.
#[test]
fn entries_that_come_back_are_persisted_only_by_their_second_write() {
    for separate in [true, false] {
        let mut core = Core::new(HardState::default(), &[]);
        core.append(2, 2, (0, 0), &[2, 2, 2, 2], 0);
        let mut batches = persists(&core.outputs());
        core.append(3, 3, (0, 0), &[3], 0);
        if separate {
            batches += persists(&core.outputs());
        }

        // A third leader restores the entries from term 2.
        core.append(2, 4, (0, 0), &[2, 2, 2, 2], 0);
        if separate {
            batches += persists(&core.outputs());
        }

        core.persisted(1);
        assert_eq!(
            core.node.consensus().persisted(),
            0,
            "{batches} batches written"
        );

        batches += persists(&core.outputs());
        for number in 2..batches {
            core.persisted(number);
            assert_eq!(
                core.node.consensus().persisted(),
                0,
                "{number} of {batches}"
            );
        }

        core.persisted(batches);
        assert_eq!(core.node.consensus().persisted(), 4);
        assert_eq!(matched(&core.outputs()), [4]);
    }
}

/// Entries before a replaced suffix count as persisted once they're on disk, even while the
/// replacement is still being written.
#[test]
fn entries_before_a_replaced_part_are_persisted_without_it() {
    let mut core = Core::new(HardState::default(), &[]);
    core.append(2, 2, (0, 0), &[2, 2, 2, 2], 0);
    assert_eq!(persists(&core.outputs()), 1);

    core.append(3, 3, (2, 2), &[3], 0);
    core.persisted(1);
    assert_eq!(core.node.consensus().persisted(), 2);
    assert_eq!(persists(&core.outputs()), 1);

    core.persisted(2);
    assert_eq!(core.node.consensus().persisted(), 3);
}

/// In a group of three, the leader and one follower are a majority, so a follower can commit early,
/// but only what both have persisted. See docs/internals/protocol/normal-case.md#commit.
#[test]
fn a_follower_commits_early_only_what_it_has_persisted_itself() {
    let mut core = Core::new(HardState::default(), &[]);
    core.append(2, 1, (0, 0), &[1, 1], 2);
    core.receive(2, 0, &Message::PeerHelloAck(core.peer_hello_ack));
    core.outputs();
    assert_eq!(core.node.consensus().commit(), 0);

    core.persisted(1);
    assert_eq!(core.node.consensus().commit(), 2);
}

/// A restarted node honours the vote that it stored. See docs/internals/protocol/restart.md.
#[test]
fn a_restarted_node_does_not_vote_twice_in_a_term() {
    let vote = Vote {
        pre: false,
        transfer: false,
        last: 9,
        last_term: 4,
        commit: 0,
        commit_term: 0,
    };
    for (from, granted) in [(3, false), (2, true)] {
        let mut core = Core::new(
            HardState {
                term: 5,
                vote: Some(voter(2)),
            },
            &[1],
        );

        core.receive(from, 5, &Message::Vote(vote));
        let replies: Vec<bool> = messages(&core.outputs())
            .into_iter()
            .filter_map(|message| match message {
                Message::VoteReply(reply) => Some(!reply.reject),
                _ => None,
            })
            .collect();
        assert_eq!(replies, [granted], "n{from} asks");
    }
}

/// Node 1 of three, without a simulated world, so that the test decides when disk writes complete.
struct Core {
    node: Node,
    /// The PeerHelloAck that confirms this process.
    peer_hello_ack: PeerHelloAck,
}

impl Core {
    /// Restarts the node with one log entry for each of `terms`.
    fn new(hard_state: HardState, terms: &[Term]) -> Self {
        let mut config = NodeConfig::new(
            voter(1),
            Membership::from_voters((1..=3).map(|id| (voter(id), addresses(id)))),
        );
        config.durable = true;

        let records: Vec<_> = terms
            .iter()
            .map(|term| StoredRecord {
                term: *term,
                entry: Entry::term_start().to_bytes(),
                body: Bytes::new(),
            })
            .collect();
        let mut wal = MemoryWal::default();
        for (index, record) in (1..).zip(records) {
            wal.put_record(index, record);
        }

        let stored = Stored {
            hard_state,
            log: wal.terms().clone(),
            ..Stored::default()
        };
        let peer_hello_ack = PeerHelloAck {
            boot_id: config.boot_id,
            process: config.process(),
        };
        Self {
            node: Node::restart(
                Instant::ZERO,
                config,
                Registers::classify_in,
                stored,
                &mut wal,
            )
            .unwrap(),
            peer_hello_ack,
        }
    }

    fn receive(&mut self, from: u16, term: Term, message: &Message) {
        let envelope = Envelope::new(GroupId(1), voter(from), u64::from(from), term);
        let kind = MessageType::RaftMessage;
        let extensions = Extensions::default();
        let head = MessageHead {
            kind,
            policy: Policy::Fixed,
            rid: 1,
            extensions,
        };
        write_packets(&head, &message.emit(&envelope), 1472, &mut |packet| {
            self.node
                .handle_peer_packet(Instant::ZERO, Instant::ZERO, peer_address(from), &packet);
        })
        .unwrap();
    }

    /// Delivers an Append from the leader of `term`, following entry `prev`. All of `terms` must be
    /// equal.
    fn append(
        &mut self,
        from: u16,
        term: Term,
        (prev, prev_term): (LogIndex, Term),
        terms: &[Term],
        persisted: LogIndex,
    ) {
        let item = || AppendEntry {
            entry: Entry::term_start(),
            body: None,
        };
        let entries = AppendEntries(terms.iter().map(|_| item()).collect());
        let entries_term = terms.first().copied().unwrap_or(prev_term);
        let append = Append {
            prev,
            prev_term,
            commit: 0,
            persisted,
            arm: 0,
            entries_term,
            entries,
            skips: Vec::new(),
        };
        self.receive(from, term, &Message::Append(append));
    }

    fn persisted(&mut self, number: u64) {
        self.node.handle_persisted(Instant::ZERO, number);
    }

    fn outputs(&mut self) -> Vec<Output> {
        let next = || {
            Some(self.node.poll_output(Instant::ZERO))
                .filter(|next| !matches!(next, Output::Timeout(..)))
        };
        std::iter::from_fn(next).collect()
    }
}

fn voter(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

fn persists(outputs: &[Output]) -> u64 {
    outputs
        .iter()
        .filter(|output| matches!(output, Output::Persist(_)))
        .count() as u64
}

fn messages(outputs: &[Output]) -> Vec<Message> {
    let at = Instant::ZERO;
    let from = Party::Node(1);
    let to = Party::Raw;
    let via = Via::Unicast;
    let packets = outputs.iter().filter_map(|output| match output {
        Output::Peers { packet, .. } => Some(packet),
        _ => None,
    });
    packets
        .filter_map(|packet| {
            Flight {
                at,
                from,
                to,
                via,
                what: "",
                packet,
                wire: packet,
            }
            .message()
        })
        .collect()
}

/// Returns the indexes that `outputs` acknowledge.
fn matched(outputs: &[Output]) -> Vec<LogIndex> {
    let acks = messages(outputs)
        .into_iter()
        .filter_map(|message| match message {
            Message::AppendAck(ack) => Some(ack.matched),
            _ => None,
        });
    acks.collect()
}
