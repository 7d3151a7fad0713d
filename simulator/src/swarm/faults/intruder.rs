//! Simulates a malicious client that has a valid read-only key and tries to exceed its permissions.
//!
//! If an attempt succeeds, the checkers that inspect log entries detect it. The intruder's packets
//! are unencrypted, as if the receiver had already decrypted them.
//!
//! The intruder also opens sessions of its own, which must be closed when its key is revoked.
//! Unlike an honest client, it uses sequence numbers at both edges of the range that a session
//! allows.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{AdminCommand, Setting};
use hovercraft_core::log::entry::{Bundling, EntryKind};
use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{ClientKey, Extensions, MessageType, Policy, Session, SessionTerms};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::World;
use crate::checkers::Violation;
use crate::swarm::options::Options;
use crate::world::request_address;

const KEY: ClientKey = ClientKey {
    number: 777 << 40,
    rights: 0,
    epoch: 1,
};
/// The value that the intruder tries to give `timing.lease_wait_s`. No operator uses it.
const LEASE_WAIT_S: u64 = 777;
/// Size limit in bytes for a copied write, so that it fits in one packet.
const BODY_MAX: usize = 512;

/// The intruder's sessions are anonymous, so the service sends them no events, and expire quickly
/// to free their slots for honest clients.
const TERMS: SessionTerms = SessionTerms {
    expiry: Duration::from_millis(200),
    is_anonymous: true,
};

/// Sends one request as the intruder, or has the operator revoke or reinstate its key.
pub(super) fn act(options: &Options, world: &mut World, rng: &mut SmallRng) -> Option<()> {
    let leader = world.leader()?;
    let node = world
        .node(leader)
        .filter(|node| node.cluster().is_complete())?;
    let log = node.consensus().log();
    let cluster = Some(node.cluster().0);
    if log.settings().timeline.lease_wait_s() == LEASE_WAIT_S {
        world.report(Violation::WrongSettings {
            what: "a client without permission changed a setting".to_owned(),
        });
        return None;
    }

    let defaults = Extensions {
        key: Some(KEY),
        cluster,
        ..Extensions::default()
    };
    let is_own_session = |id: &u64| {
        world
            .applier(leader)
            .and_then(|applier| applier.sessions().owner(*id))
            .is_some_and(|owner| owner.key() == KEY.number)
    };
    let own_session = (log.first()..=log.last()).rev().find(is_own_session);
    // 0: the operator revokes or reinstates the key. 1: an admin command. 2: a direct read in a
    // session that isn't open yet. 3: a write in a stolen session. 4-5: a sessionless write. 6-11:
    // a write in the intruder's own session, which it opens first if necessary.
    let choice = rng.random_range(0..12);
    // A bundle is valid only with the rid of its first operation.
    let mut rid = None;
    let mut policy = Policy::Replicated;
    let (extensions, body) = match choice {
        0 => {
            let revoked = &log.settings().revoked;
            let command = if revoked
                .iter()
                .any(|revocation| revocation.key() == KEY.number)
            {
                AdminCommand::Reinstate(KEY.number)
            } else {
                AdminCommand::Revoke(KEY.number)
            };
            let extensions = Extensions {
                admin: true,
                key: None,
                ..defaults
            };
            let body = command.encode_with(node.members_report().precondition());
            (extensions, body)
        }
        1 => {
            let command = AdminCommand::Set(Setting {
                name: "timing.lease_wait_s".to_owned(),
                value: LEASE_WAIT_S,
            });
            let extensions = Extensions {
                admin: true,
                ..defaults
            };
            let body = command.encode_with(node.members_report().precondition());
            (extensions, body)
        }
        2 => {
            let read = (log.first()..=log.last())
                .filter_map(|index| log.get(index))
                .rfind(|record| record.entry.read_only && record.entry.request.operations() == 1)
                .filter(|record| record.body.len() <= BODY_MAX)?;
            let session = Session {
                client: log.last() + rng.random_range(1..100),
                seq: 1,
                first_unacked: 1,
            };
            let extensions = Extensions {
                session: Some(session),
                ..defaults
            };
            policy = Policy::Fixed;
            (extensions, Bytes::clone(&read.body))
        }
        6.. if own_session.is_none() => {
            let nonce = Session {
                client: 0,
                seq: rng.random_range(1..1 << 40),
                first_unacked: TERMS.to_word(),
            };
            let extensions = Extensions {
                session: Some(nonce),
                ..defaults
            };
            (extensions, Bytes::new())
        }
        _ => {
            // The intruder knows nothing about the service, so it copies another client's latest
            // write.
            let write = (log.first()..=log.last())
                .rev()
                .filter_map(|index| log.get(index))
                .find(|record| {
                    record.entry.kind == EntryKind::Request && !record.entry.read_only
                })?;

            let mut session = None;
            if choice < 4
                && let Some(stolen) = write.entry.request.session
            {
                session = Some(Session {
                    seq: rng.random_range(1 << 40..1 << 41),
                    first_unacked: 0,
                    ..stolen
                });
            }
            if choice >= 6
                && let Some(client) = own_session
            {
                let first_unacked = rng.random_range(1..3);
                let window = log.settings().sessions.seq_window;
                let offset = [0, window - 1, window, window + 1][rng.random_range(0..4)];
                let seq = first_unacked + offset;
                session = Some(Session {
                    client,
                    seq,
                    first_unacked,
                });
            }

            // A large clock jump makes a node forget sessionless requests too early.
            let clocks_jump = !options.clocks.jump_max.is_zero() || options.has_leaps();
            if write.body.len() > BODY_MAX || (session.is_none() && clocks_jump) {
                return None;
            }

            let mut bundle = None;
            if let Bundling::Bundle { count, .. } = write.entry.request.bundling {
                bundle = Some(count);
                rid = Some(write.entry.request.rid);
            }
            let extensions = Extensions {
                session,
                bundle,
                ..defaults
            };
            (extensions, Bytes::clone(&write.body))
        }
    };

    let from = Address::new([10, 9, 7, 7], 777);
    let is_for_leader = extensions.admin || policy == Policy::Fixed;
    let head = MessageHead {
        kind: MessageType::Request,
        policy,
        rid: rid.unwrap_or(rng.random()),
        extensions,
    };
    let mut send = |packet| {
        if is_for_leader {
            world
                .network_mut()
                .send_raw(from, request_address(leader), packet);
        } else {
            world.network_mut().send_raw_to_group(from, packet);
        }
    };
    write_packets(&head, &body, 2 * BODY_MAX, &mut send).ok()
}
