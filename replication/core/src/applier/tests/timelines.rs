use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::session::REPLY_OVERHEAD;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(128, 16)))]

    #[test]
    fn each_seq_takes_effect_at_most_once_and_replicas_agree(
        sent in prop::collection::vec(sent(), 1..60),
        order in prop::collection::vec((any::<prop::sample::Index>(), 1u16..=3, 0u64..5), 1..150),
        restore_at in any::<prop::sample::Index>(),
        cache_replies in 0usize..20,
    ) {
        let mut group = Group::with(|config| {
            config.settings.sessions.sessions_max = 3;
            config.settings.sessions.seq_window = 8;
            config.settings.sessions.session_expiry = 100 * TICK;
            config.settings.sessions.cache_bytes_max = cache_replies * (REPLY_OVERHEAD + 8);
        });
        group.nodes.push(group.applier(3));
        let mut sessions = vec![group.open(), group.open()];

        // Operations in the order the clients send them, each with a unique seq.
        let mut operations = Vec::new();
        let mut next = BTreeMap::new();
        for Sent { session, read, behind, open } in sent {
            if open {
                sessions.push(group.open());
            }
            let session = sessions[session.index(sessions.len())];
            let seq = next.entry(session).and_modify(|seq| *seq += 1).or_insert(1u64);
            let body = if read { "read".to_owned() } else { format!("append {session}.{seq},") };
            operations.push(((session, *seq, seq.saturating_sub(behind).max(1)), body));
        }

        // The log has them in any order, with any number of duplicates and any replier.
        let restore_at = restore_at.index(order.len());
        let mut replies: BTreeMap<(u64, u64), BTreeSet<Vec<u8>>> = BTreeMap::new();
        for (at, (which, replier, pause)) in order.into_iter().enumerate() {
            let (key, body) = &operations[which.index(operations.len())];
            group.time += TICK * (pause * pause) as u32;
            let (_, packets) = group.execute(replier, Some(*key), body);
            prop_assert!(
                packets.iter().all(|packet| packet.from == replier),
                "only the replier answers"
            );
            prop_assert!(packets.len() <= 1);
            for packet in packets {
                let is_success =
                    packet.kind == MessageType::Response && packet.extensions.status.is_none();
                if body != "read" && is_success {
                    let index = packet.extensions.entry_index.unwrap().to_be_bytes();
                    let reply = [&index, &packet.body[..]].concat();
                    replies.entry((key.0, key.1)).or_default().insert(reply);
                }
            }

            if at == restore_at {
                let bytes = group.nodes[0].snapshot();
                let mut restored = group.applier(2);
                prop_assert_eq!(restored.restore(&mut &bytes[..]), Ok(()));
                group.nodes[1] = restored;
            }
            for node in &group.nodes {
                prop_assert_eq!(node.state_hash(), group.nodes[0].state_hash());
                let sessions = node.sessions();
                prop_assert!(sessions.cached_bytes() <= sessions.limits().cache_bytes_max);
                prop_assert!(sessions.len() <= 3);
            }

            // A retransmission gets the original reply or none.
            let (entry, _) = group.request(1, Some(*key), body);
            let (_, packets) = group.resend_reply(3, &entry.request);
            for packet in packets.iter().filter(|packet| packet.extensions.status.is_none()) {
                let index = packet.extensions.entry_index.unwrap().to_be_bytes();
                prop_assert!(body != "read");
                let reply = [&index, &packet.body[..]].concat();
                replies.entry((key.0, key.1)).or_default().insert(reply);
            }
        }

        prop_assert!(
            replies.values().all(|replies| replies.len() == 1),
            "all replies to one write are equal"
        );
        let text = &group.service(0).text;
        let executed: Vec<&str> = text.split_terminator(',').collect();
        let once: BTreeSet<&str> = executed.iter().copied().collect();
        prop_assert_eq!(executed.len(), once.len(), "{}", text);
        for node in &group.nodes {
            prop_assert_eq!(node.snapshot(), group.nodes[0].snapshot());
        }
    }
}

#[derive(Clone, Debug)]
struct Sent {
    session: prop::sample::Index,
    read: bool,
    /// How many earlier seqs the client is still waiting for.
    behind: u64,
    open: bool,
}

fn sent() -> impl Strategy<Value = Sent> {
    (
        any::<prop::sample::Index>(),
        prop::bool::weighted(0.2),
        0u64..10,
        prop::bool::weighted(0.05),
    )
        .prop_map(|(session, read, behind, open)| Sent {
            session,
            read,
            behind,
            open,
        })
}
