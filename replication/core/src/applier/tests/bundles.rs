//! Bundles (docs/internals/protocol/bundles.md).

use prerequisites::sample;
use r2p2::wire::{BundleWriter, Items};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::log::entry::{Bundling, Credential};

/// An operation's seq, status and reply.
type Answered = (u64, Option<ReplyStatus>, String);

impl Group {
    /// Builds the next entry: a bundle from session 1, with node 1 as the replier.
    fn bundle(&mut self, first_unacked: u64, operations: &[(u64, &str)]) -> Committed {
        let mut writer = BundleWriter::default();
        for (at, (seq, body)) in operations.iter().enumerate() {
            assert!(writer.push((5 + at as u16, *seq), None, body.as_bytes(), usize::MAX));
        }

        self.index += 1;
        self.time += TICK;
        let (mut entry, _) = self.request(1, Some((1, operations[0].0, first_unacked)), "");
        let body = Bytes::copy_from_slice(writer.as_bytes());
        let is_read = |body: &str| u32::from(Text::classify(body.as_bytes()) == Class::Read);
        let reads = operations
            .iter()
            .zip(0..)
            .map(|((_, body), at)| is_read(body) << at)
            .sum();
        entry.request.bundling = Bundling::Bundle {
            count: writer.count(),
            reads,
            refused: 0,
        };
        entry.request.body_len = body.len() as u32;
        assert_eq!(Entry::parse(&entry.to_bytes()), Some(entry));

        Committed {
            index: self.index,
            entry,
            body,
            received: Instant::ZERO,
            replayed: false,
            part: Part::WHOLE,
        }
    }

    /// Applies a bundle on every node and returns the replies, grouped by packet.
    fn apply_bundle(
        &mut self,
        first_unacked: u64,
        operations: &[(u64, &str)],
    ) -> Vec<Vec<Answered>> {
        let bundle = self.bundle(first_unacked, operations);
        let replies = self
            .nodes
            .iter_mut()
            .flat_map(|node| execute(node, &bundle))
            .collect();
        assert_eq!(
            self.nodes[0].state_hash().unwrap(),
            self.nodes[1].state_hash().unwrap()
        );
        replies
    }
}

fn execute(node: &mut Applier, bundle: &Committed) -> Vec<Vec<Answered>> {
    let mut packets = Vec::new();
    let mut send = |to, packet: Bytes| packets.push(receive(1, to, &packet));
    _ = node.handle(Work::Apply(bundle.clone()), &mut send);
    assert_eq!(node.check(), Ok(()));
    node.flush(&mut send);

    let replies = |packet: Received| {
        let Received {
            rid,
            extensions,
            body,
            ..
        } = packet;
        let first = extensions.session.unwrap().seq;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into();
        let Some(count) = extensions.bundle else {
            return vec![(first, extensions.status, text(&body))];
        };
        let items = Items::parse(&body, rid, count).unwrap();
        items
            .map(|item| {
                (
                    first + u64::from(item.offset),
                    item.status,
                    text(&body[item.body]),
                )
            })
            .collect()
    };
    packets.into_iter().map(replies).collect()
}

fn ok(seq: u64, reply: &str) -> Answered {
    (seq, None, reply.to_owned())
}

fn opened() -> Group {
    let mut group = Group::with(|config| config.settings.reply_max = 240);
    group.open();
    group
}

#[test]
fn operations_run_in_order_and_share_their_reply() {
    let replies = opened().apply_bundle(1, &[(1, "append a"), (2, "read"), (4, "append b")]);
    assert_eq!(replies, [[ok(1, "a"), ok(2, "a"), ok(4, "ab")]]);
}

#[test]
fn each_operation_is_executed_once_and_fenced_alone() {
    let mut group = opened();
    group.execute(1, Some((1, 2, 2)), "append b");
    let replies = group.apply_bundle(1, &[(1, "append a"), (2, "append b"), (3, "append c")]);
    assert_eq!(
        replies,
        [[ok(2, "b")], [ok(3, "bc")]],
        "the copy names its first entry"
    );

    let (effects, packets) = group.execute(1, Some((1, 3, 2)), "append c");
    assert_eq!(
        (effects[0], &only(packets).body[..]),
        (Effect::Duplicate, &b"bc"[..])
    );
}

#[test]
fn a_long_reply_leaves_alone_and_each_has_its_own_limit() {
    let replies = opened().apply_bundle(
        1,
        &[
            (1, "append a"),
            (2, "long 240"),
            (3, "long 241"),
            (4, "append b"),
        ],
    );
    assert_eq!(replies[0], [ok(2, &"L".repeat(240))]);
    let statuses: Vec<_> = replies[1]
        .iter()
        .map(|(seq, status, _)| (*seq, *status))
        .collect();
    assert_eq!(
        statuses,
        [(1, None), (3, Some(ReplyStatus::ServiceError)), (4, None)]
    );
}

#[test]
fn each_write_has_its_own_index_token_and_seed_also_after_a_snapshot() {
    let mut group = opened();
    group.apply_bundle(1, &[(1, "context"), (2, "context"), (3, "context")]);

    let snapshot = group.nodes[0].snapshot();
    group.nodes[1] = group.applier(2);
    group.nodes[1].restore(&mut &snapshot[..]).unwrap();
    group.apply_bundle(1, &[(4, "context"), (5, "context")]);

    let [all, restored] = [0, 1].map(|at| group.service(at).contexts.clone());
    // The callback for the new session took the token of its own entry.
    assert_eq!(
        all.iter()
            .map(|at| (at.index(), at.token()))
            .collect::<Vec<_>>(),
        [2, 3, 4, 5, 6].map(|n| (n, n))
    );
    assert_eq!(
        all.iter()
            .map(QueryContext::seed)
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        5
    );
    assert_eq!((&restored[..], group.nodes[0].applied()), (&all[3..], 3));
}

#[test]
fn the_state_within_a_bundle_belongs_to_no_index() {
    let mut group = opened();
    let mut rest = group.bundle(1, &[(1, "append a"), (2, "append b")]);
    let node = &mut group.nodes[0];
    assert_eq!(
        node.apply(&mut rest, &mut |_, _| (), &mut |_, _, _| false),
        Ok(false)
    );
    assert_eq!(
        (node.applied(), node.state_hash(), rest.count()),
        (1, None, 1)
    );
    assert_eq!(execute(node, &rest), [[ok(1, "a"), ok(2, "ab")]]);
}

#[test]
fn an_evicted_reply_within_a_bundle_names_the_bundles_index() {
    let mut group = Group::with(|config| config.settings.sessions.cache_bytes_max = 0);
    group.open();
    let mut rest = group.bundle(1, &[(1, "append a"), (2, "append b")]);
    let is_done = group.nodes[0].apply(&mut rest, &mut |_, _| (), &mut |_, _, _| false);
    assert_eq!((is_done, group.nodes[0].applied()), (Ok(false), 1));

    let (write, _) = group.request(1, Some((1, 1, 1)), "append a");
    let again = only(group.resend_reply(1, &write.request).1).extensions;
    assert_eq!(
        (again.status, again.entry_index),
        (Some(ReplyStatus::ReplyGone), Some(rest.index))
    );
}

#[test]
fn a_decision_skips_only_the_operation_that_has_panicked() {
    let mut group = opened();
    let snapshot = group.nodes[0].snapshot();
    let mut skip = Skip::default();
    let bundle = group.bundle(
        1,
        &[
            (1, "append a"),
            (2, "boom"),
            (3, "append b"),
            (4, "boom"),
            (5, "append c"),
        ],
    );

    let node = &mut group.nodes[0];
    for (position, answered) in [(1, 1), (3, 3)] {
        assert_eq!(execute(node, &bundle)[0].len(), answered);
        assert_eq!(
            node.halt(),
            Some(Halt {
                index: 2,
                position,
                cause: Cause::Write,
                failure: None,
            })
        );
        skip = skip.union(node.halt().unwrap().skip());
        node.handle(Work::Reset, &mut |_, _| ()).unwrap();
        node.restore(&mut &snapshot[..]).unwrap();
        node.handle(Work::Skip(2, skip), &mut |_, _| ()).unwrap();
    }

    let succeeded: Vec<_> = execute(node, &bundle)
        .concat()
        .into_iter()
        .filter(|(_, status, _)| status.is_none())
        .collect();
    assert_eq!(succeeded, [ok(1, "a"), ok(3, "ab"), ok(5, "abc")]);
}

#[test]
fn a_key_without_write_permission_gets_only_its_reads_executed() {
    let mut group = opened();
    let mut bundle = group.bundle(1, &[(1, "append a"), (2, "read")]);
    bundle.entry.request.credential = Credential::new(1, 0);
    let replies = execute(&mut group.nodes[0], &bundle).concat();
    assert_eq!(
        (replies[0].1, &replies[1]),
        (Some(ReplyStatus::Refused), &ok(2, ""))
    );
}

/// Generates a log of two sessions with duplicates, dissolved bundles, large replies and panics.
fn random_log(group: &mut Group, rng: &mut SmallRng) -> Vec<Committed> {
    let mut log = Vec::new();
    let mut first_unacked = [1_u64, 1];
    while log.len() < 60 {
        let session = rng.random_range(0..2);
        first_unacked[session] += rng.random_range(0..8);
        let mut seq = first_unacked[session].saturating_sub(3) + rng.random_range(0..12);
        let kinds = [
            "append a",
            "append bc",
            "append d",
            "context",
            "read",
            "long 39",
            "long 200",
            "long 241",
        ];
        let mut operation = || {
            seq += rng.random_range(1..3);
            let body = if seq.is_multiple_of(61) {
                "boom"
            } else {
                kinds[(seq * seq / 3) as usize % kinds.len()]
            };
            (seq, body)
        };
        let operations: Vec<_> = (0..2 + log.len() % 9).map(|_| operation()).collect();

        let mut entry = group.bundle(1, &operations);
        let named = entry.entry.request.session.as_mut().unwrap();
        named.client = 1 + session as u64;
        named.first_unacked = first_unacked[session];
        if rng.random_ratio(1, 20) {
            entry.entry.request.credential = Credential::new(1, 0);
        }
        if rng.random_ratio(1, 4) {
            let request = RequestHead {
                bundling: Bundling::Single,
                ..entry.entry.request
            };
            entry.body = Bytes::copy_from_slice(operations[0].1.as_bytes());
            entry.entry.request = RequestHead {
                body_len: entry.body.len() as u32,
                ..request
            };
            entry.entry.read_only = operations[0].1 == "read";
        }
        log.push(entry);
    }
    log
}

/// Runs a generated log through `apply`, skipping whatever panics, and hashes all packets, state
/// hashes and session snapshots.
fn transcript(seed: u64, mut apply: impl FnMut(&mut Applier, Committed, &mut Transmit<'_>)) -> u64 {
    let mut group = Group::with(|config| {
        config.settings.reply_max = 240;
        config.settings.sessions.cache_bytes_max = [300, 2000, 1 << 20][seed as usize % 3];
        config.settings.sessions.seq_window = 24;
    });
    group.open();
    group.open();
    let log = random_log(&mut group, &mut SmallRng::seed_from_u64(seed));

    let mut seen = Vec::new();
    let node = &mut group.nodes[0];
    for entry in log {
        let before = node.snapshot();
        let mut skip = Skip::default();
        loop {
            let send = &mut |_, packet: Bytes| seen.extend_from_slice(&packet);
            apply(node, entry.clone(), send);
            node.flush(send);
            let Some(halt) = node.halt() else { break };
            skip = skip.union(halt.skip());
            node.handle(Work::Reset, send).unwrap();
            node.restore(&mut &before[..]).unwrap();
            node.handle(Work::Skip(entry.index, skip), send).unwrap();
        }
        assert_eq!(node.check(), Ok(()));
        seen.extend(node.state_hash().unwrap().to_be_bytes());
        seen.extend(node.sessions().snapshot());
    }
    mix_bytes(&seen)
}

#[test]
fn a_bundle_has_the_same_results_whole_with_pauses_and_one_by_one() {
    for seed in sample(0..60, 6) {
        let one_by_one = transcript(seed, |node, entry, send| {
            for operation in entry.split() {
                _ = node.handle(Work::Apply(operation), send);
            }
        });
        let whole = transcript(seed, |node, entry, send| {
            _ = node.handle(Work::Apply(entry), send)
        });
        let mut rng = SmallRng::seed_from_u64(seed);
        let paused = transcript(seed, |node, mut rest, send| {
            while node.apply(&mut rest, send, &mut |_, _, _| rng.random()) == Ok(false) {}
        });
        assert_eq!([whole, paused], [one_by_one; 2], "seed {seed}");
    }
}
