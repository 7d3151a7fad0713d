//! Datagrams that look right, but belong to something else.
//!
//! A restored cluster uses the addresses of its predecessor, and session ids, seqs and request ids
//! all recur. So a stray reply or request can equal a real one in all but one field. Real clusters
//! rarely coincide that closely, so we copy a real packet, change that field, and deliver the copy
//! first. It must have no effect.

use bytes::Bytes;
use hovercraft_core::GroupId;
use hovercraft_core::admin::MembersReport;
use hovercraft_core::client::Endpoint;
use hovercraft_core::message::Message;
use hovercraft_multicast::gateway::Gateway;
use hovercraft_multicast::{Output, Role};
use r2p2::client::Client;
use r2p2::wire::{Header, MessageType, Packet};
use r2p2::{Address, Instant};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::checkers::{self, Violation};
use crate::flight::{Party, internal_kind, message};
use crate::streams::stream;

/// Fraction of packets that get a stray.
const SHARE: f64 = 0.1;
/// Turns a session id, seq or nonce into one that isn't in use.
const HIGH_BIT: u64 = 1 << 40;

#[derive(Debug)]
pub(crate) struct Strays {
    rng: SmallRng,
}

impl Strays {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: stream(seed, "strays", 0),
        }
    }

    /// May feed a client a variant of the `packet` that it's about to receive, and checks that it
    /// ignores it.
    pub(crate) fn attack_client(
        &mut self,
        now: Instant,
        number: usize,
        endpoint: &mut Endpoint,
        from: Address,
        packet: &Bytes,
    ) -> checkers::Result {
        let Some((mut header, payload)) = self.pick(packet) else {
            return Ok(());
        };
        let Some(what) = misaddress(&mut self.rng, &mut header, endpoint.core()) else {
            return Ok(());
        };

        let footprint = |core: &Client| {
            let counters = core.counters();
            (
                (core.outstanding(), core.last_heard(), counters.in_progress),
                (core.session(), core.session_used(), core.is_updating()),
                (core.newest_entry(), core.newest_epoch()),
                (counters.messages_received, counters.messages_duplicated),
            )
        };
        let before = footprint(endpoint.core());
        endpoint.handle_datagram(now, from, &encode(&header, payload));
        if footprint(endpoint.core()) == before {
            return Ok(());
        }
        Err(Violation::InvalidMessageAccepted {
            receiver: Party::Client(number),
            what,
        })
    }

    /// If `packet` answers a query for the members, may return the answer that a node of another
    /// group would give at the same address.
    pub(crate) fn report_of_other_group(&mut self, packet: &Bytes) -> Option<Bytes> {
        let (header, payload) = self.pick(packet)?;
        if !header.extensions.admin || !header.first || !header.last {
            return None;
        }

        let mut report = MembersReport::decode(payload)?;
        report.group = GroupId(report.group.0 ^ 1);
        report.cluster.0 ^= HIGH_BIT;
        report.membership.epoch += 100;
        Some(encode(&header, &report.encode()))
    }

    /// May feed a gateway the request in `packet` as one for another cluster, and checks that it
    /// neither forwards nor answers it.
    pub(crate) fn attack_gateway(
        &mut self,
        now: Instant,
        gateway: &mut Gateway,
        from: Address,
        packet: &Bytes,
    ) -> checkers::Result {
        let Some((mut header, payload)) = self.pick(packet) else {
            return Ok(());
        };
        // A gateway forwards all requests until it has learned the cluster id.
        if header.kind != MessageType::Request || gateway.cluster() == 0 {
            return Ok(());
        }

        header.extensions.cluster = Some(gateway.cluster() ^ HIGH_BIT);
        gateway.handle_packet(now, from, &encode(&header, payload));
        match gateway.poll_output(now) {
            Output::Timeout(_) => Ok(()),
            _ => Err(Violation::InvalidMessageAccepted {
                receiver: Party::Gateway,
                what: "another cluster id",
            }),
        }
    }

    /// May flip a bit of a request's body in a message between nodes, so that it no longer belongs
    /// to its entry. The [checker](crate::checkers::bodies) notices if it reaches a log.
    ///
    /// The network's own bit flips never hit an Append's bodies, and rarely those of a large fetch.
    pub(crate) fn damage_body(&mut self, packet: &mut Bytes) {
        let Some((header, _)) = self.pick(packet) else {
            return;
        };
        let ends_in_body = match (internal_kind(packet), message(packet)) {
            ("bodies", _) => !header.last,
            (_, Some((_, Message::Append(append)))) => {
                append.entries.0.last().is_some_and(|item| {
                    item.entry.needs_body() && item.body.as_ref().is_some_and(|it| !it.is_empty())
                })
            }
            _ => false,
        };

        if ends_in_body && let Some((last, rest)) = packet.split_last() {
            *packet = [rest, &[last ^ 1]].concat().into();
        }
    }

    /// Parses `packet` if it's one of those to attack.
    fn pick<'a>(&mut self, packet: &'a Bytes) -> Option<(Header, &'a [u8])> {
        if !self.rng.random_bool(SHARE) {
            return None;
        }
        let packet = Packet::new_checked(&packet[..]).ok()?;
        Some((Header::parse(&packet).ok()?, packet.payload()))
    }
}

/// Changes one of the fields that tie a packet to `client`, and describes the change. Returns
/// `None` if the client isn't expected to notice.
fn misaddress(rng: &mut SmallRng, header: &mut Header, client: &Client) -> Option<&'static str> {
    use MessageType::{Event, InProgress, Response};

    // An ACK or DROP may be matched by its rid alone, because it only affects retransmissions.
    if !matches!(header.kind, Response | Event | InProgress) {
        return None;
    }
    let extensions = &mut header.extensions;
    let Some(session) = &mut extensions.session else {
        *extensions.entry_index.as_mut()? ^= HIGH_BIT;
        return Some("another nonce");
    };

    match rng.random_range(0..3) {
        0 if client.cluster() != 0 => {
            *extensions.cluster.as_mut()? ^= 1 << rng.random_range(0..64);
            Some("another cluster id")
        }
        // The reply that opens a session may have any id.
        1 if client.session() == Some(session.client) => {
            session.client ^= HIGH_BIT;
            Some("another session id")
        }
        2 if header.kind == Response && session.seq == 0 => {
            session.first_unacked ^= 1 << 20;
            Some("the number of another session update")
        }
        2 if header.kind != Event => {
            session.seq ^= HIGH_BIT;
            Some("another seq")
        }
        _ => None,
    }
}

fn encode(header: &Header, payload: &[u8]) -> Bytes {
    let mut packet = vec![0; header.header_len()];
    header.emit(&mut packet);
    packet.extend_from_slice(payload);
    packet.into()
}
