//! Sessionless clients that reuse their rids, as the published C implementation does.
//!
//! See docs/internals/protocol/sessions.md and
//! docs/internals/protocol/wire.md#multi-packet-messages.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::Address;
use r2p2::wire::{Policy, write_ack, write_drop};
use rand::RngExt;

use super::load::PROMPT;
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use crate::protocol::clients::sessionless::{packets, port};
use lab::Scenario;
use simulator::registers::Request::{Add, Get};
use simulator::registers::decode_reply;
use simulator::world::{gateway_address, request_address};

/// The register that sessionless writes add to.
const COUNTER: u64 = 2;
/// Size of a request that has to wait for an ACK after its first packet.
const LONG: usize = 2_000;
/// How long a request that wasn't sent to the group can still have effects.
///
/// Its ForwardIds takes up to 50 ms, plus 40 ms if the leader ignores the first one. Followers then
/// expect their copy for 100 ms.
const FORGOTTEN_AFTER: Duration = Duration::from_millis(200);

/// Returns the values in the replies that have arrived at `at`.
fn answers(s: &mut Scenario, at: Address) -> Vec<Option<u64>> {
    s.network_mut()
        .take_received(at)
        .iter()
        .map(|packet| decode_reply(packet.get(r2p2::wire::HEADER_LEN..)?))
        .collect()
}

/// A client shares one rid counter among its ports, which wraps or restarts from zero, and each rid
/// always carries the same request. Every read gets one reply, and so does every write that the
/// nodes no longer have to remember.
pub(super) fn reused_ids(site: &mut Site) {
    let mut config = site.config(&[3, 3, 5]);
    let remembered = site.pick(&[4, 6, 8]);
    config.node.limits.sessionless.newer_max = remembered;
    config.node.timing.tick = 4 * TICK;
    config.node.limits.sessionless.age_max = 100 * SECOND;
    let s = &mut site.start(config);

    let ports = s.pick(&[1, 4, 4]);
    let ids = 2 * remembered as u16;
    let draw = |s: &mut Scenario| {
        s.pick(&[
            (Add(COUNTER, 1), 0),
            (Get(COUNTER), 0),
            (Get(COUNTER), 0),
            (Get(COUNTER), LONG),
        ])
    };
    let requests: Vec<_> = (0..ids).map(|_| draw(s)).collect();
    println!("nodes remember a write for {remembered} requests; {ports} ports and {ids} ids");

    // Each write's position among the ordered requests.
    let mut writes: BTreeMap<u16, u64> = BTreeMap::new();
    let mut rid = 0;
    let mut ordered = 0_u64;
    let mut value = 0;
    for _ in 0..3 * ids {
        let from = port(rid % ports);
        let (request, len) = requests[usize::from(rid)];
        let way = send(s, from, rid, packets(Policy::Replicated, rid, request, len));
        let got = answers(s, from);

        let is_write = request != Get(COUNTER);
        let newer = writes.get(&rid).map(|number| ordered - number);
        let what = || {
            format!(
                "{request:?} with id {rid}, sent {way} after {newer:?} newer requests, gets \
                 {got:?}"
            )
        };
        assert!(
            !got.is_empty() || newer.is_some_and(|newer| newer <= remembered),
            "{}",
            what()
        );

        if !got.is_empty() {
            ordered += 1;
            if is_write {
                value += 1;
            }
            assert!(
                got == [Some(value)] && newer.is_none_or(|newer| newer + 1 >= remembered),
                "{}",
                what()
            );
            if is_write {
                writes.insert(rid, ordered);
            }
        }

        // A client completes at least two requests before it restarts.
        rid = if rid > 0 && s.chance(0.05) {
            0
        } else {
            (rid + 1) % ids
        };
    }

    s.assert_elections_at_most(0);
}

/// Sends a request by a random route, waits for its effects, and returns a description of the
/// route.
fn send(s: &mut Scenario, from: Address, rid: u16, mut packets: Vec<Bytes>) -> &'static str {
    let leader = request_address(s.first_leader());
    let first = packets.remove(0);
    let follower = request_address(s.pick(&s.followers()));

    let (way, wait) = match s.rng().random_range(0..16) {
        _ if !packets.is_empty() => {
            s.network_mut().send_raw_to_group(from, first);
            s.run_for(MS / 4);
            // A second ACK aborts the C client.
            let acks = s.network_mut().take_received(from);
            assert!(
                acks == [write_ack(rid)],
                "the first packet with id {rid} gets {acks:?}"
            );
            for packet in packets {
                s.network_mut().send_raw(from, leader, packet);
            }
            // The followers first ask each other for the body, and only then the leader.
            ("in several packets", 2 * PROMPT)
        }
        0 => {
            s.network_mut().send_raw(from, follower, first);
            ("to a follower", FORGOTTEN_AFTER)
        }
        1 => {
            s.network_mut().send_raw(from, leader, first.clone());
            let delay = s.between(MS..=4 * TICK);
            s.run_for(delay);
            s.network_mut().send_raw(from, follower, first);
            ("to the leader and later to a follower", FORGOTTEN_AFTER)
        }
        _ => {
            s.network_mut().send_raw_to_group(from, first);
            ("to the group", PROMPT)
        }
    };

    s.run_for(wait);
    way
}

/// A client retries a large request with the same rid while the gateway has no credits. Each
/// attempt gets a DROP, until one finds a credit and gets an ACK.
pub(super) fn full_gateway(site: &mut Site) {
    let mut config = site.config(&[1, 3]);
    let credits = site.pick(&[1, 2, 3]);
    config.gateway = Some(GatewayConfig {
        in_flight_max: credits,
        ..GatewayConfig::default()
    });
    let s = &mut site.start(config);
    s.run_for(2 * TICK);

    let rid = s.rng().random();
    let refusals = s.rng().random_range(1..=3);
    println!("a request is tried {refusals} times while all {credits} credits are in use");

    let feedback = s.hold("feedback");
    for other in 0..credits as u16 {
        s.network_mut().send_raw(
            port(1),
            gateway_address(),
            packets(Policy::Replicated, other, Get(COUNTER), 0).remove(0),
        );
    }

    for attempt in 0..=refusals {
        if attempt == refusals {
            s.release(&feedback);
        }
        s.run_for(TICK);
        s.network_mut().send_raw(
            port(0),
            gateway_address(),
            packets(Policy::Replicated, rid, Get(COUNTER), LONG).remove(0),
        );
        s.run_for(MS);
        let got = s.network_mut().take_received(port(0));
        let expected = if attempt < refusals {
            write_drop(rid)
        } else {
            write_ack(rid)
        };
        assert!(got == [expected], "attempt {attempt} gets {got:?}");
    }
}
