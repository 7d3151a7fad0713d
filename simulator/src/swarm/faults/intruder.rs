//! A client whose valid key permits only reads, and which attempts more than that
//! (docs/internals/protocol/keys.md).
//!
//! It writes, uses the sessions of other clients, and sends admin commands. An operator revokes its
//! key now and then, and undoes the revocation. The checkers of entries see whether any attempt
//! succeeds. Its packets name the key but are not encrypted, like packets that a packet protector
//! has already decrypted.
//!
//! It also opens sessions of its own, which a revocation must end. There it uses seqs at both ends
//! of the window, as no honest client does.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{AdminCommand, Setting};
use hovercraft_core::log::entry::{Bundling, EntryKind, RequestHead};
use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{ClientKey, Extensions, MessageType, Policy, Session, SessionTerms};
use rand::Rng;
use rand::rngs::SmallRng;

use crate::World;
use crate::checkers::Violation;
use crate::swarm::options::Options;
use crate::world::request_address;

/// The intruder's key, which no other client has.
const KEY: ClientKey = ClientKey {
    number: 777,
    rights: 0,
};
/// The value that the intruder wants for the setting `timing.lease_wait_s`. No operator sets it.
const LEASE_WAIT_S: u64 = 777;
/// Maximum length of a write that the intruder copies, in bytes. It fits into one packet.
const BODY_MAX: usize = 512;

/// Options of the intruder's sessions. They are anonymous, so the service sends them no messages.
/// They expire soon, which frees their slots for honest clients.
const TERMS: SessionTerms = SessionTerms {
    expiry: Duration::from_millis(200),
    is_anonymous: true,
};

/// Sends one request as the intruder, or lets the operator revoke the intruder's key or undo that.
/// Returns `None` if nothing is sent.
pub(super) fn act(options: &Options, world: &mut World, rng: &mut SmallRng) -> Option<()> {
    let leader = world.leader()?;
    let node = world
        .node(leader)
        .filter(|node| node.cluster().is_complete())?;
    let log = node.consensus().log();
    let cluster = Some(node.cluster().0);
    if log.settings().timeline.lease_wait_s() == LEASE_WAIT_S {
        world.report(Violation::WrongSettings {
            what: "a client without that right has changed one".to_owned(),
        });
        return None;
    }
    let of_intruder = Extensions {
        key: Some(KEY),
        cluster,
        ..Extensions::default()
    };
    let is_open = |id: &u64| {
        world
            .applier(leader)
            .and_then(|of| of.sessions().owner(*id))
            .is_some_and(|(_, key)| key == KEY.number)
    };
    let own = (log.first()..=log.last()).rev().find(is_open);
    let choice = rng.random_range(0..12);
    // A bundle is valid only with the rid of its first operation.
    let mut rid = None;
    let (extensions, body) = match choice {
        0 => {
            let command = if log.settings().revoked.contains(&KEY.number) {
                AdminCommand::Reinstate(KEY.number)
            } else {
                AdminCommand::Revoke(KEY.number)
            };
            (
                Extensions {
                    admin: true,
                    key: None,
                    ..of_intruder
                },
                command.encode_with(node.members_report().precondition()),
            )
        }
        1 => {
            let command = AdminCommand::Set(Setting {
                name: "timing.lease_wait_s".to_owned(),
                value: LEASE_WAIT_S,
            });
            (
                Extensions {
                    admin: true,
                    ..of_intruder
                },
                command.encode_with(node.members_report().precondition()),
            )
        }
        6.. if own.is_none() => {
            let nonce = Session {
                client: 0,
                seq: rng.random_range(1..1 << 40),
                first_unacked: TERMS.to_word(),
            };
            (
                Extensions {
                    session: Some(nonce),
                    ..of_intruder
                },
                Bytes::new(),
            )
        }
        _ => {
            // The intruder knows no service, so it copies the last write of another client.
            let mut records = (log.first()..=log.last())
                .rev()
                .filter_map(|index| log.get(index));
            let write =
                records.find(|of| of.entry.kind == EntryKind::Request && !of.entry.read_only)?;
            let stolen = |own: Session| Session {
                seq: rng.random_range(1 << 40..1 << 41),
                first_unacked: 0,
                ..own
            };
            let mut session = write
                .entry
                .request
                .session
                .filter(|_| choice < 4)
                .map(stolen);
            if let (6.., Some(client)) = (choice, own) {
                let first_unacked = rng.random_range(1..3);
                let window = log.settings().sessions.seq_window;
                let seq =
                    first_unacked + [0, window - 1, window, window + 1][rng.random_range(0..4)];
                session = Some(Session {
                    client,
                    seq,
                    first_unacked,
                });
            }
            // A clock that jumps far ahead makes a node forget sessionless requests too early.
            if write.body.len() > BODY_MAX
                || session.is_none() && (!options.clocks.jump_max.is_zero() || options.has_leaps())
            {
                return None;
            }
            let RequestHead {
                rid: first,
                bundling,
                ..
            } = write.entry.request;
            let bundle = if let Bundling::Bundle { count, .. } = bundling {
                Some(count)
            } else {
                None
            };
            rid = bundle.map(|_| first);
            (
                Extensions {
                    session,
                    bundle,
                    ..of_intruder
                },
                Bytes::clone(&write.body),
            )
        }
    };
    let from = Address::new([10, 9, 7, 7], 777);
    let is_command = extensions.admin;
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Replicated,
        rid: rid.unwrap_or(rng.random()),
        extensions,
    };
    let mut send = |packet| {
        if is_command {
            world
                .network_mut()
                .send_raw(from, request_address(leader), packet);
        } else {
            world.network_mut().send_raw_to_group(from, packet);
        }
    };
    write_packets(&head, &body, 2 * BODY_MAX, &mut send).ok()
}
