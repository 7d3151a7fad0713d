//! Attackers that have no node's key, while the network keeps real messages from their victims.
//!
//! See docs/internals/protocol/keys.md and docs/internals/protocol/aggregator.md.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use rand::RngExt;

use super::load::{CALLER, PROMPT, burst, tolerates};
use super::site::{Site, TICK, open};
use crate::common::MS;
use lab::Scenario;
use lab::scenario::Rule;
use simulator::registers::Request::{Add, Get};
use simulator::streams::stream;
use simulator::swarm::faults::Forger;
use simulator::world::{client_address, request_address};
use simulator::{Party, World};

/// Position of the rid in a packet.
const RID: std::ops::Range<usize> = 4..6;

/// Records the packets that `rule` matches from now on.
fn record(rule: Rule) -> Rc<RefCell<Vec<Bytes>>> {
    let packets = Rc::new(RefCell::new(Vec::new()));
    let recorded = Rc::clone(&packets);
    rule.which(move |flight| {
        recorded.borrow_mut().push(flight.packet.clone());
        true
    });
    packets
}

/// An attacker records all packets to a client, and then uses them to answer its requests. No
/// operation may complete, and no lease may be extended.
///
/// A seal prevents modifying a packet, but rids repeat, so a long enough recording has a reply for
/// each one. This attacker overwrites the rid to get the same effect.
pub(super) fn recorded_replies(site: &mut Site) {
    let mut config = site.config(&[1, 3]);
    let expiry = site.between(200 * MS..=400 * MS);
    let has_sessions = site.rng().random_bool(0.5);
    config.client.nonce_seed = Some(site.rng().random());
    config.node.timing.tick = 2 * TICK;
    config.plain_clients = if has_sessions { 0 } else { 2 };
    config.client.session_expiry = if has_sessions { Some(expiry) } else { None };
    let s = &mut site.launch(config, true);
    let client = Party::Client(CALLER);
    println!("an attacker repeats replies; the client has a session: {has_sessions}");

    let replies = record(s.watch("*").to(client));
    open(s);
    let operation = |s: &mut Scenario| s.pick(&[Add(1, 1), Get(1)]);
    for _ in 0..3 {
        let request = operation(s);
        let pause = s.between(MS..=expiry / 2);
        s.client(CALLER).value(request);
        s.run_for(pause);
    }

    let requests = record(s.lose("request").from(client));
    s.run_for(4 * TICK);
    let lease = World::client(s, CALLER).session_until();
    let request = operation(s);
    s.client(CALLER).begin(request);
    s.run_for(expiry / 3);

    let mut rids: Vec<Bytes> = requests
        .take()
        .iter()
        .map(|request| request.slice(RID))
        .collect();
    rids.sort_unstable();
    rids.dedup();
    let replies = replies.take();
    let leader = request_address(s.first_leader());
    for (rid, reply) in rids
        .iter()
        .flat_map(|rid| replies.iter().map(move |reply| (rid, reply)))
    {
        s.network_mut().send_raw(
            leader,
            client_address(CALLER),
            [&reply[..RID.start], rid, &reply[RID.end..]]
                .concat()
                .into(),
        );
    }
    s.run_for(MS);

    assert!(
        !s.clients().has_completions_of(CALLER),
        "a recorded packet completed an operation"
    );
    assert!(
        World::client(s, CALLER).session_until() <= lease,
        "a recorded packet extended a lease"
    );
}

/// The [`Forger`] has compromised the aggregator of a cluster with keys. No node may commit the
/// last entries, which only a minority has.
pub(super) fn captured_aggregator(site: &mut Site) {
    let mut config = site.aggregated_config();
    config.node.digest_key = r2p2::DigestKey::new(site.rng().random());
    let s = &mut site.start_busy(config);

    let forger = Forger::default();
    forger.listen(s);
    burst(s, 2);
    tolerates(s, PROMPT);
    s.run_for(TICK);

    let followers = s.followers();
    let committed = s.last(s.first_leader());
    let reached = s.rng().random_range(0..followers.len() / 2);
    println!("{reached} followers get the next entries");
    for id in &followers[reached..] {
        s.lose("append").to(*id);
    }
    burst(s, 2);

    let mut rng = stream(s.config().seed, "forgeries", 0);
    for _ in 0..4 {
        let pause = s.between(MS / 10..=MS);
        s.run_for(pause);
        forger.forge(s, true, &mut rng);
    }
    s.run_for(MS);

    let commit = s
        .all()
        .into_iter()
        .map(|id| s.commit(id))
        .max()
        .unwrap_or(0);
    assert!(
        commit <= committed,
        "a node committed entry {commit}, which only a minority has"
    );
}
