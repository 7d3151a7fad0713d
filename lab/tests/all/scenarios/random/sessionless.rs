//! Clients without sessions that use their request ids again, as those of the published C
//! implementation do (protocol.md §3.2, §3.3, §9).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Mode;
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::RouterConfig;
use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, MessageType, Policy, write_ack, write_drop};
use rand::Rng;

use super::cluster::{Cluster, MS, PROMPT, Result, SECOND, Site, TICK, forbid, require};
use simulator::registers::Request::{self, Add, Get};
use simulator::registers::decode_reply;
use simulator::world::{gateway_address, request_address};

/// The register of the sessionless writes.
const COUNTER: u64 = 2;
/// Length of a request that waits for an ACK after its first packet.
const LONG: usize = 2_000;
/// Time after which a request that went another way than to the group has no effect any more. Its
/// Hint takes up to 50 ms, and 40 ms more if the leader ignores the first one. Followers then expect
/// its copy for 100 ms.
const FORGOTTEN_AFTER: Duration = Duration::from_millis(200);

fn port(number: u16) -> Address {
    Address::new([10, 9, 9, 9], 33_000 + number)
}

/// Returns the packets of a request whose body has at least `len` bytes.
fn packets(policy: Policy, rid: u16, request: Request, len: usize) -> Vec<Bytes> {
    let mut body = request.encode().to_vec();
    body.resize(body.len().max(len), 0);
    let head = MessageHead { kind: MessageType::Request, policy, rid, extensions: Extensions::default() };
    let mut packets = Vec::new();
    write_packets(&head, &body, 1_472, &mut |packet| packets.push(packet)).expect("the request is short");
    packets
}

/// Returns the numbers in the answers that have arrived at an address.
fn answers(c: &mut Cluster, at: Address) -> Vec<Option<u64>> {
    c.mailbox(at).iter().map(|packet| decode_reply(packet.get(r2p2::wire::HEADER_LEN..)?)).collect()
}

/// A client has one counter for all its ports, which wraps, or begins anew after a restart. Each id
/// always has the same request. A read gets one answer. So does a write, unless the nodes must still
/// remember it.
pub(super) fn reused_ids(site: &mut Site) -> Result {
    let (mut config, remembered) = (site.config(&[3, 3, 5]), site.pick(&[4, 6, 8]));
    (config.node.limits.plain.newer_max, config.node.timing.tick) = (remembered, 4 * TICK);
    config.node.limits.plain.age_max = 100 * SECOND;
    let c = site.start(config)?;
    let (ports, ids) = (c.pick(&[1, 4, 4]), 2 * remembered as u16);
    let draw =
        |c: &mut Cluster| c.pick(&[(Add(COUNTER, 1), 0), (Get(COUNTER), 0), (Get(COUNTER), 0), (Get(COUNTER), LONG)]);
    let requests: Vec<_> = (0..ids).map(|_| draw(c)).collect();
    c.note(format!("nodes remember a write for {remembered} requests; {ports} ports and {ids} ids"));
    // The number of each write among the ordered requests.
    let mut writes: BTreeMap<u16, u64> = BTreeMap::new();
    let (mut rid, mut ordered, mut value) = (0, 0_u64, 0);
    for _ in 0..3 * ids {
        let (from, (request, len)) = (port(rid % ports), requests[usize::from(rid)]);
        let way = send(c, from, rid, packets(Policy::Replicated, rid, request, len))?;
        let (got, is_write) = (answers(c, from), request != Get(COUNTER));
        let newer = writes.get(&rid).map(|number| ordered - number);
        let what = || format!("{request:?} with id {rid}, sent {way} after {newer:?} newer requests, gets {got:?}");
        require(!got.is_empty() || newer.is_some_and(|newer| newer <= remembered), what)?;
        if !got.is_empty() {
            (ordered, value) = (ordered + 1, value + u64::from(is_write));
            forbid(got != [Some(value)] || newer.is_some_and(|newer| newer + 1 < remembered), what)?;
            writes.extend(is_write.then_some((rid, ordered)));
        }
        // A restart takes so long that the client has completed two requests before it.
        rid = if rid > 0 && c.chance(0.05) { 0 } else { (rid + 1) % ids };
    }
    c.elects_at_most(0)
}

/// Sends a request on a random way, and waits for its effects. Returns a description of the way.
fn send(c: &mut Cluster, from: Address, rid: u16, mut packets: Vec<Bytes>) -> Result<&'static str> {
    let (leader, first) = (request_address(c.first_leader()), packets.remove(0));
    let follower = request_address(c.pick(&c.followers()));
    let (way, wait) = match c.rng().random_range(0..16) {
        _ if !packets.is_empty() => {
            c.send_raw_to_group(from, first);
            c.run_for(MS / 4);
            // A second ACK aborts the C client.
            let acks = c.mailbox(from);
            require(acks == [write_ack(rid)], || format!("the first packet with id {rid} gets {acks:?}"))?;
            packets.into_iter().for_each(|packet| c.send_raw(from, leader, packet));
            // The followers ask each other for the body in vain, before they ask the leader.
            ("in several packets", 2 * PROMPT)
        }
        0 => {
            c.send_raw(from, follower, first);
            ("to a follower", FORGOTTEN_AFTER)
        }
        1 => {
            c.send_raw(from, leader, first.clone());
            let delay = c.between(MS..=4 * TICK);
            c.run_for(delay);
            c.send_raw(from, follower, first);
            ("to the leader and later to a follower", FORGOTTEN_AFTER)
        }
        _ => {
            c.send_raw_to_group(from, first);
            ("to the group", PROMPT)
        }
    };
    c.run_for(wait);
    Ok(way)
}

/// A client tries a long request again with the same id, while a gateway has no credit. Each attempt
/// gets a DROP, and the first one with a credit gets an ACK.
pub(super) fn full_gateway(site: &mut Site) -> Result {
    let (mut config, credits) = (site.config(&[1, 3]), site.pick(&[1, 2, 3]));
    config.gateway = Some(GatewayConfig { in_flight_max: credits, ..GatewayConfig::default() });
    let c = site.start(config)?;
    c.run_for(2 * TICK);
    let (rid, refusals) = (c.rng().random(), c.rng().random_range(1..=3));
    c.note(format!("a request is tried {refusals} times while all {credits} credits are in use"));
    let feedback = c.hold("feedback");
    for other in 0..credits as u16 {
        c.send_raw(port(1), gateway_address(), packets(Policy::Replicated, other, Get(COUNTER), 0).remove(0));
    }
    for attempt in 0..=refusals {
        if attempt == refusals {
            c.release(&feedback);
        }
        c.run_for(TICK);
        c.send_raw(port(0), gateway_address(), packets(Policy::Replicated, rid, Get(COUNTER), LONG).remove(0));
        c.run_for(MS);
        let (got, expected) = (c.mailbox(port(0)), if attempt < refusals { write_drop(rid) } else { write_ack(rid) });
        require(got == [expected], || format!("attempt {attempt} gets {got:?}"))?;
    }
    Ok(())
}

/// The only worker of a router restarts, and its farewell may be late. A client that restarts too
/// sends several requests with the same id. Only its last request is executed.
pub(super) fn restarted_worker(site: &mut Site) -> Result {
    let mut config = site.config(&[1]);
    (config.node.mode, config.node.durable) = (Mode::Unreplicated, false);
    (config.router, config.plain_clients) = (Some(RouterConfig::default()), config.clients);
    let c = site.launch(config, true);
    c.run_for(TICK);
    let (is_late, rid, mut amount) = (c.chance(0.5), c.rng().random(), 0);
    c.note(format!("the worker restarts; its farewell is late: {is_late}"));
    let farewell = c.hold("feedback").first(is_late.into());
    c.resign(1);
    c.kill(1);
    if is_late {
        c.start(1);
        c.run_for(MS);
        c.release(&farewell);
    }
    // A request that a worker has got cannot be taken back.
    let count = if is_late { 1 } else { c.rng().random_range(2..=4) };
    for _ in 0..count {
        amount = c.rng().random_range(1..=20);
        c.run_for(MS);
        c.send_raw(port(0), gateway_address(), packets(Policy::LoadBalanced, rid, Add(COUNTER, amount), 0).remove(0));
    }
    c.run_for(MS);
    if !is_late {
        c.start(1);
    }
    c.run_for(TICK);
    let got = answers(c, port(0));
    require(got == [Some(amount)], || format!("the request that adds {amount} gets {got:?}"))
}
