//! Checks a gateway by watching its packets (see docs/internals/protocol/flow-control.md).
//!
//! A gateway protects a group from overload by limiting the requests in flight. Each admitted
//! request holds a *credit* until a node reports it as answered in a FEEDBACK message. A gateway
//! must:
//!
//! - keep the requests in flight within its limit;
//! - forward every retransmission of an admitted operation;
//! - forward every session update and SACK (no run has enough clients to hit their limit);
//! - forward either all packets of a message or none;
//! - reject requests only at its limit, and ignore only those that no node would serve;
//! - release a credit when new FEEDBACK reports its request, and otherwise only at the deadline.
//!
//! The checker allows for header fields altered in transit, which a gateway can't detect. It treats
//! an operation as answered once any FEEDBACK mentions it, so it never counts more requests in
//! flight than the gateway does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_multicast::credit::RpcId;
use hovercraft_multicast::gateway::{Gateway, GatewayConfig};
use r2p2::reassembly::COPY_AGE_MAX;
use r2p2::wire::{
    Answered, Feedback, Header, MessageType, Nodes, Packet, Policy, SEAL_TAG_LEN, Sack,
};
use r2p2::{Address, Instant};

use super::violation::{Operation, Result, Violation};

/// How late a gateway may be in forgetting an operation, since it only does so when it wakes up.
const EXPIRY_MARGIN: Duration = Duration::from_millis(5);
const PRUNE_INTERVAL: usize = 4096;

/// Tracks what one gateway process has admitted and rejected.
#[derive(Debug, Default)]
pub struct Admission {
    credit_deadline: Duration,
    remember_for: Duration,
    admitted: BTreeMap<Operation, AdmittedRequest>,
    by_rpc: BTreeMap<RpcId, Operation>,
    partly_rejected_at: BTreeMap<Operation, Instant>,
    announced_clusters: BTreeSet<u64>,
    /// Addresses from which the gateway always accepts FEEDBACK.
    configured_nodes: BTreeSet<Address>,
    /// Highest count of answered requests seen in FEEDBACK, by sender and epoch.
    answered_counts: BTreeMap<(Address, u64), u64>,
}

#[derive(Clone, Copy, Debug)]
struct AdmittedRequest {
    admitted_at: Instant,
    is_answered: bool,
}

impl Admission {
    /// Creates a checker for a new gateway process.
    pub fn new(config: &GatewayConfig) -> Self {
        Self {
            credit_deadline: config.credit_deadline,
            remember_for: config.remember,
            configured_nodes: config.nodes.clone(),
            ..Self::default()
        }
    }

    /// Checks the packets that a gateway `sent` in response to `packet`.
    pub fn check(
        &mut self,
        now: Instant,
        limit: usize,
        from: Address,
        is_node: bool,
        packet: &[u8],
        sent: &[Bytes],
    ) -> Result {
        let Ok(packet) = Packet::new_checked(packet) else {
            return Ok(());
        };
        if packet.kind() == MessageType::Feedback && is_node {
            match Nodes::of(&packet) {
                Ok(None) => self.mark_answered(packet.payload()),
                Ok(Some(nodes)) if nodes.cluster != 0 => {
                    self.announced_clusters.insert(nodes.cluster);
                }
                _ => {}
            }
            return Ok(());
        }

        let Ok(header) = Header::parse(&packet) else {
            return Ok(());
        };
        let is_replicated = matches!(
            header.policy,
            Policy::Replicated | Policy::ReplicatedNoSideEffects
        );
        if header.kind != MessageType::Request || !is_replicated {
            return Ok(());
        }

        let rpc = RpcId {
            client: from,
            rid: header.rid,
        };
        let key = header.extensions.key.map_or(0, |key| key.number);
        let operation = match header.extensions.session {
            Some(session) if session.client != 0 => {
                Operation::Session(session.client, session.seq, key)
            }
            Some(opening) => Operation::Opening(from, opening.seq, key),
            None => Operation::Plain(rpc),
        };

        let has_sent = |kind| sent.iter().any(|packet| has_kind(packet, kind));
        let is_single_packet = header.first && header.last;
        let is_update = matches!(operation, Operation::Session(_, 0, _)) && is_single_packet;
        let is_oversized = is_update && packet.payload().len() > Sack::LEN_MAX + SEAL_TAG_LEN;
        let is_for_other_cluster = header
            .extensions
            .cluster
            .is_some_and(|cluster| self.announced_clusters.iter().any(|id| *id != cluster));
        let may_ignore =
            is_oversized || is_for_other_cluster || header.extensions.forwarded.is_some();
        if sent.is_empty() && may_ignore {
            return Ok(());
        }

        // Session updates need no credit, so they must always be forwarded.
        if is_update {
            if has_sent(MessageType::Request) {
                return Ok(());
            }
        } else if has_sent(MessageType::Request) {
            return self.check_admitted(now, limit, rpc, operation);
        } else if has_sent(MessageType::Drop) {
            self.check_rejected(now, operation)?;
            if !is_single_packet && !header.wants_ack() {
                self.partly_rejected_at.insert(operation, now);
            }
            return Ok(());
        } else if self.partly_rejected_at.contains_key(&operation) {
            // After a pause, a gateway drains its socket before it forgets earlier rejections.
            return Ok(());
        }
        Err(Violation::RequestIgnored { operation })
    }

    /// Checks that a gateway released credits only with cause, and released all that new FEEDBACK
    /// reports.
    ///
    /// Call this after [`check`](Self::check) has seen the same `packet`.
    pub fn check_credits(
        &mut self,
        now: Instant,
        from: Address,
        packet: &[u8],
        core: &Gateway,
        in_flight_before: usize,
    ) -> Result {
        let miscounted = |what| Err(Violation::CreditMiscounted { what });
        if core.in_flight() < in_flight_before && core.in_flight() < self.in_flight(now) {
            return miscounted(format!(
                "counts {} of {} requests in flight",
                core.in_flight(),
                self.in_flight(now)
            ));
        }

        let Ok(packet) = Packet::new_checked(packet) else {
            return Ok(());
        };
        if packet.kind() != MessageType::Feedback {
            return Ok(());
        }
        self.forget_released(packet.payload(), core);

        if !self.configured_nodes.contains(&from) {
            return Ok(());
        }
        let (Ok(Some(answered)), Ok(None)) = (Answered::of(&packet), Nodes::of(&packet)) else {
            return Ok(());
        };

        let (items, rest) = packet.payload().as_chunks::<{ Feedback::LEN }>();
        let highest_count = self
            .answered_counts
            .entry((from, answered.epoch))
            .or_default();
        let new_items = answered.count.saturating_sub(*highest_count);
        *highest_count += new_items;

        // Bit flips may have made the FEEDBACK unreadable.
        let is_count_plausible = (items.len() as u64..1 << 32).contains(&answered.count);
        if !rest.is_empty() || !is_count_plausible {
            return Ok(());
        }

        // The newly answered requests are the last items.
        let retained = items
            .iter()
            .rev()
            .take(new_items as usize)
            .filter_map(|item| Feedback::parse(item).ok())
            .map(|Feedback { rid, client }| RpcId { client, rid })
            .find(|rpc| core.has_credit(rpc));
        match retained {
            Some(rpc) => miscounted(format!(
                "kept the credit for {rpc:?} after FEEDBACK from {from}"
            )),
            None => Ok(()),
        }
    }

    /// Returns the number of requests in flight at which a gateway may reject `packet`.
    ///
    /// With a client key this is 7/8 of `limit`, because one key may hold at most seven times the
    /// free credits (see docs/internals/protocol/keys.md).
    pub fn limit_for(packet: &[u8], limit: usize) -> usize {
        let header = Packet::new_checked(packet).and_then(|packet| Header::parse(&packet));
        if header.is_ok_and(|header| header.extensions.key.is_some()) {
            limit * 7 / 8
        } else {
            limit
        }
    }

    /// Checks that a gateway `sent` a DROP only if its own `in_flight` count had reached `limit`.
    pub fn check_rejection(in_flight: usize, limit: usize, sent: &[Bytes]) -> Result {
        let is_drop = |packet: &Bytes| has_kind(packet, MessageType::Drop);
        if in_flight < limit && sent.iter().any(is_drop) {
            return Err(Violation::RefusedNeedlessly { in_flight, limit });
        }
        Ok(())
    }

    /// Returns a lower bound on the number of requests in flight.
    pub fn in_flight(&self, now: Instant) -> usize {
        self.admitted
            .values()
            .filter(|passed| !passed.is_answered && now < passed.admitted_at + self.credit_deadline)
            .count()
    }

    /// Checks that a gateway had a credit for an operation that it forwarded, and records the
    /// admission.
    fn check_admitted(
        &mut self,
        now: Instant,
        limit: usize,
        rpc: RpcId,
        operation: Operation,
    ) -> Result {
        if let Some(&refused_at) = self.partly_rejected_at.get(&operation)
            && now < refused_at + COPY_AGE_MAX
        {
            return Err(Violation::MessagePartlyForwarded { operation });
        }
        if !self.is_certainly_new(now, operation) {
            return Ok(());
        }

        // If the RPC id is being reused, the client has stopped waiting for the earlier operation.
        if let Some(earlier) = self.by_rpc.insert(rpc, operation)
            && let Some(passed) = self.admitted.get_mut(&earlier)
        {
            passed.is_answered = true;
        }

        let in_flight = self.in_flight(now);
        if in_flight >= limit {
            return Err(Violation::AdmittedTooMany {
                operation,
                in_flight,
                limit,
            });
        }

        self.admitted.insert(
            operation,
            AdmittedRequest {
                admitted_at: now,
                is_answered: false,
            },
        );
        if self.admitted.len().is_multiple_of(PRUNE_INTERVAL) {
            self.prune(now);
        }
        Ok(())
    }

    fn prune(&mut self, now: Instant) {
        let remember = self.remember_for + EXPIRY_MARGIN;
        self.admitted
            .retain(|_, passed| now < passed.admitted_at + remember);
        self.by_rpc
            .retain(|_, operation| self.admitted.contains_key(operation));
        self.partly_rejected_at
            .retain(|_, at| now < *at + COPY_AGE_MAX);
    }

    /// Checks that a gateway didn't reject an admitted operation that it must still remember.
    fn check_rejected(&self, now: Instant, operation: Operation) -> Result {
        let Some(passed) = self.admitted.get(&operation) else {
            return Ok(());
        };

        let is_remembered = match operation {
            Operation::Plain(_) => {
                !passed.is_answered && now < passed.admitted_at + self.credit_deadline
            }
            Operation::Session(..) | Operation::Opening(..) => {
                now < passed.admitted_at + self.remember_for
            }
        };
        if is_remembered {
            return Err(Violation::AdmittedOperationRefused { operation });
        }
        Ok(())
    }

    /// Returns whether the gateway has never admitted `operation`, or must have forgotten it by
    /// now.
    fn is_certainly_new(&self, now: Instant, operation: Operation) -> bool {
        let Some(passed) = self.admitted.get(&operation) else {
            return true;
        };
        let remembered_for = match operation {
            Operation::Plain(_) if passed.is_answered => return false,
            Operation::Plain(_) => self.credit_deadline,
            Operation::Session(..) | Operation::Opening(..) => self.remember_for,
        };
        now > passed.admitted_at + remembered_for + EXPIRY_MARGIN
    }

    fn mark_answered(&mut self, payload: &[u8]) {
        for item in payload.chunks(Feedback::LEN) {
            let Ok(Feedback { rid, client }) = Feedback::parse(item) else {
                continue;
            };
            let operation = self.by_rpc.get(&RpcId { client, rid });
            if let Some(passed) = operation.and_then(|operation| self.admitted.get_mut(operation)) {
                passed.is_answered = true;
            }
        }
    }

    /// Forgets the sessionless requests whose credits a FEEDBACK released, so that their next copy
    /// counts as new.
    ///
    /// If the gateway still holds the credit, it took the item for a duplicate and the original
    /// deadline applies.
    fn forget_released(&mut self, payload: &[u8], core: &Gateway) {
        for item in payload.chunks(Feedback::LEN) {
            let Ok(Feedback { rid, client }) = Feedback::parse(item) else {
                continue;
            };

            let rpc = RpcId { client, rid };
            let operation = Operation::Plain(rpc);
            if !core.has_credit(&rpc)
                && let Some(passed) = self.admitted.get(&operation)
                && passed.is_answered
            {
                self.admitted.remove(&operation);
            }
        }
    }
}

fn has_kind(packet: &[u8], kind: MessageType) -> bool {
    Packet::new_checked(packet).is_ok_and(|packet| packet.kind() == kind)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use r2p2::message::{MessageHead, write_packets};
    use r2p2::wire::{Extensions, Session, write_drop, write_feedback, write_nodes};

    use super::*;

    const CLIENT: Address = Address::v4(Ipv4Addr::new(10, 1, 0, 1), 5000);
    const NODE: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 1), 9000);

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn records() -> Admission {
        let config = GatewayConfig {
            credit_deadline: Duration::from_millis(100),
            remember: Duration::from_secs(1),
            ..GatewayConfig::default()
        };
        Admission::new(&config)
    }

    fn request(seq: u64, len: usize) -> Vec<Bytes> {
        let session = Some(Session {
            client: 7,
            seq: seq + 1,
            first_unacked: 0,
        });
        let extensions = Extensions {
            session,
            no_handshake: len > 1400,
            ..Extensions::default()
        };
        let rid = seq as u16;
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            rid,
            extensions,
        };
        head.packets(&vec![1; len], 1472).unwrap()
    }

    fn pass(records: &mut Admission, now: Instant, packet: &Bytes) -> Result {
        records.check(now, 2, CLIENT, false, packet, std::slice::from_ref(packet))
    }

    fn refuse(records: &mut Admission, now: Instant, packet: &Bytes) -> Result {
        records.check(now, 2, CLIENT, false, packet, &[write_drop(1)])
    }

    #[test]
    fn one_request_past_the_limit_is_found() {
        let mut records = records();
        let packets: Vec<Bytes> = (0..4).map(|seq| request(seq, 5).remove(0)).collect();
        assert_eq!(pass(&mut records, at(0), &packets[0]), Ok(()));
        assert_eq!(pass(&mut records, at(0), &packets[1]), Ok(()));
        assert_eq!(pass(&mut records, at(1), &packets[0]), Ok(()), "again");
        assert!(matches!(
            pass(&mut records, at(1), &packets[2]),
            Err(Violation::AdmittedTooMany { .. })
        ));

        let feedback = write_feedback(&Feedback {
            rid: 0,
            client: CLIENT,
        });
        assert_eq!(
            records.check(at(2), 2, CLIENT, false, &feedback, &[]),
            Ok(()),
            "FEEDBACK from a client is ignored"
        );
        assert_eq!(records.in_flight(at(2)), 2);

        assert_eq!(records.check(at(2), 2, NODE, true, &feedback, &[]), Ok(()));
        assert_eq!(pass(&mut records, at(2), &packets[2]), Ok(()));
        assert_eq!(
            records.in_flight(at(100)),
            1,
            "the credit deadline has passed"
        );
        assert_eq!(pass(&mut records, at(101), &packets[3]), Ok(()));
    }

    #[test]
    fn an_admitted_operation_must_not_be_refused() {
        let mut records = records();
        let packet = request(0, 5).remove(0);
        assert_eq!(refuse(&mut records, at(0), &packet), Ok(()));
        assert_eq!(pass(&mut records, at(0), &packet), Ok(()));
        assert!(matches!(
            refuse(&mut records, at(999), &packet),
            Err(Violation::AdmittedOperationRefused { .. })
        ));
        assert_eq!(
            refuse(&mut records, at(1000), &packet),
            Ok(()),
            "the gateway may have forgotten it"
        );
    }

    #[test]
    fn a_needless_refusal_and_an_ignored_request_are_found() {
        assert_eq!(Admission::check_rejection(2, 2, &[write_drop(1)]), Ok(()));
        assert_eq!(Admission::check_rejection(1, 2, &request(0, 5)), Ok(()));
        let needless = Violation::RefusedNeedlessly {
            in_flight: 1,
            limit: 2,
        };
        assert_eq!(
            Admission::check_rejection(1, 2, &[write_drop(1)]),
            Err(needless)
        );
        let ignored = records().check(at(0), 2, CLIENT, false, &request(0, 5)[0], &[]);
        assert!(matches!(ignored, Err(Violation::RequestIgnored { .. })));
    }

    #[test]
    fn a_gateway_may_ignore_a_request_for_another_cluster_than_its_nodes_have_announced() {
        for (announced, is_exempt) in [(0, false), (5, false), (6, true)] {
            let mut records = records();
            let mut packets = Vec::new();
            let extensions = Extensions {
                cluster: Some(5),
                ..Extensions::default()
            };
            let head = MessageHead {
                kind: MessageType::Request,
                policy: Policy::Replicated,
                rid: 1,
                extensions,
            };
            write_packets(&head, b"write", 1472, &mut |packet| packets.push(packet)).unwrap();

            let nodes = [r2p2::wire::NodeAddresses {
                requests: NODE,
                group_requests: NODE,
            }];
            assert_eq!(
                records.check(
                    at(0),
                    2,
                    NODE,
                    true,
                    &write_nodes(announced, 1, 0, nodes.into_iter()),
                    &[]
                ),
                Ok(())
            );

            assert_eq!(
                records
                    .check(at(0), 2, CLIENT, false, &packets[0], &[])
                    .is_ok(),
                is_exempt,
                "{announced}"
            );
        }
    }

    #[test]
    fn a_partly_forwarded_message_is_found() {
        let mut records = records();
        let packets = request(0, 2000);
        assert_eq!(refuse(&mut records, at(0), &packets[0]), Ok(()));
        assert!(matches!(
            pass(&mut records, at(1), &packets[1]),
            Err(Violation::MessagePartlyForwarded { .. })
        ));
        assert_eq!(
            pass(&mut records, at(20), &packets[0]),
            Ok(()),
            "a retransmission"
        );
        assert!(matches!(
            refuse(&mut records, at(21), &packets[1]),
            Err(Violation::AdmittedOperationRefused { .. })
        ));
    }
}
