//! Clients without sessions that use their request ids again, as those of the published C
//! implementation do (docs/internals/protocol/wire.md#multi-packet-messages,
//! docs/internals/protocol/sessions.md, docs/internals/protocol/flow-control.md).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::Address;
use r2p2::wire::{Policy, write_ack, write_drop};
use rand::Rng;

use super::load::PROMPT;
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use crate::protocol::clients::sessionless::{packets, port};
use lab::Scenario;
use simulator::registers::Request::{Add, Get};
use simulator::registers::decode_reply;
use simulator::world::{gateway_address, request_address};

/// The register of the sessionless writes.
const COUNTER: u64 = 2;
/// Length of a request that waits for an ACK after its first packet.
const LONG: usize = 2_000;
/// Time after which a request that went another way than to the group has no effect any more. Its
/// ForwardIds takes up to 50 ms, and 40 ms more if the leader ignores the first one. Followers then
/// expect its copy for 100 ms.
const FORGOTTEN_AFTER: Duration = Duration::from_millis(200);

/// Returns the numbers in the replies that have arrived at an address.
fn answers(s: &mut Scenario, at: Address) -> Vec<Option<u64>> {
    s.network_mut()
        .mailbox(at)
        .iter()
        .map(|packet| decode_reply(packet.get(r2p2::wire::HEADER_LEN..)?))
        .collect()
}

/// A client has one counter for all its ports, which wraps, or begins anew after a restart. Each id
/// always has the same request. A read gets one reply. So does a write, unless the nodes must still
/// remember it.
pub(super) fn reused_ids(site: &mut Site) {
    let mut config = site.config(&[3, 3, 5]);
    let remembered = site.pick(&[4, 6, 8]);
    (config.node.limits.plain.newer_max, config.node.timing.tick) = (remembered, 4 * TICK);
    config.node.limits.plain.age_max = 100 * SECOND;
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
    // The number of each write among the ordered requests.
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
            (ordered, value) = (ordered + 1, value + u64::from(is_write));
            assert!(
                got == [Some(value)] && newer.is_none_or(|newer| newer + 1 >= remembered),
                "{}",
                what()
            );
            writes.extend(is_write.then_some((rid, ordered)));
        }
        // A restart takes so long that the client has completed two requests before it.
        rid = if rid > 0 && s.chance(0.05) {
            0
        } else {
            (rid + 1) % ids
        };
    }
    s.assert_elections_at_most(0);
}

/// Sends a request on a random way, and waits for its effects. Returns a description of the way.
fn send(s: &mut Scenario, from: Address, rid: u16, mut packets: Vec<Bytes>) -> &'static str {
    let leader = request_address(s.first_leader());
    let first = packets.remove(0);
    let follower = request_address(s.pick(&s.followers()));
    let (way, wait) = match s.rng().random_range(0..16) {
        _ if !packets.is_empty() => {
            s.network_mut().send_raw_to_group(from, first);
            s.run_for(MS / 4);
            // A second ACK aborts the C client.
            let acks = s.network_mut().mailbox(from);
            assert!(
                acks == [write_ack(rid)],
                "the first packet with id {rid} gets {acks:?}"
            );
            packets
                .into_iter()
                .for_each(|packet| s.network_mut().send_raw(from, leader, packet));
            // The followers ask each other for the body in vain, before they ask the leader.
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

/// A client tries a long request again with the same id, while a gateway has no credit. Each
/// attempt gets a DROP, and the first one with a credit gets an ACK.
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
        let got = s.network_mut().mailbox(port(0));
        let expected = if attempt < refusals {
            write_drop(rid)
        } else {
            write_ack(rid)
        };
        assert!(got == [expected], "attempt {attempt} gets {got:?}");
    }
}
