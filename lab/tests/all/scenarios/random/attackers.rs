//! Attackers without the key of a node, while the network keeps the truth from their victims
//! (protocol.md §3.5, §8).

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use rand::Rng;

use super::cluster::{CALLER, Cluster, MS, PROMPT, Result, Site, TICK, forbid};
use lab::scenario::Rule;
use simulator::registers::Request::{Add, Get};
use simulator::streams::stream;
use simulator::swarm::forger::Forger;
use simulator::world::{client_address, request_address};
use simulator::{Party, World};

/// Position of the request id in a packet.
const RID: std::ops::Range<usize> = 4..6;

/// Returns the packets that a rule matches from now on.
fn record(rule: Rule) -> Rc<RefCell<Vec<Bytes>>> {
    let packets = Rc::new(RefCell::new(Vec::new()));
    let recorded = Rc::clone(&packets);
    rule.which(move |flight| {
        recorded.borrow_mut().push(flight.packet.clone());
        true
    });
    packets
}

/// An attacker records all packets to a client, and then answers its requests in place of the nodes.
/// No operation ends, and no lease becomes longer.
///
/// A seal keeps an attacker from changing a packet. But request ids recur, so a long recording has
/// an answer with each. This attacker writes the id instead.
pub(super) fn recorded_answers(site: &mut Site) -> Result {
    let (mut config, expiry) = (site.config(&[1, 3]), site.between(200 * MS..=400 * MS));
    let has_sessions = site.rng().random_bool(0.5);
    (config.client.nonce_seed, config.node.timing.tick) = (Some(site.rng().random()), 2 * TICK);
    (config.plain_clients, config.client.session_expiry) = if has_sessions { (0, Some(expiry)) } else { (2, None) };
    let (c, client) = (site.launch(config, true), Party::Client(CALLER));
    c.note(format!("an attacker repeats answers; the client has a session: {has_sessions}"));
    let answers = record(c.watch("*").to(client));
    c.open()?;
    let operation = |c: &mut Cluster| c.pick(&[Add(1, 1), Get(1)]);
    for _ in 0..3 {
        let (request, pause) = (operation(c), c.between(MS..=expiry / 2));
        c.call(request)?;
        c.run_for(pause);
    }
    let requests = record(c.lose("request").from(client));
    c.run_for(4 * TICK);
    let (lease, request) = (World::client(c, CALLER).session_until(), operation(c));
    c.client(CALLER).begin(request);
    c.run_for(expiry / 3);
    let mut rids: Vec<Bytes> = requests.take().iter().map(|request| request.slice(RID)).collect();
    rids.sort_unstable();
    rids.dedup();
    let (answers, leader) = (answers.take(), request_address(c.first_leader()));
    for (rid, answer) in rids.iter().flat_map(|rid| answers.iter().map(move |answer| (rid, answer))) {
        c.send_raw(leader, client_address(CALLER), [&answer[..RID.start], rid, &answer[RID.end..]].concat().into());
    }
    c.run_for(MS);
    forbid(c.has_completions_of(CALLER), || "a recorded packet ends an operation".to_owned())?;
    forbid(World::client(c, CALLER).session_until() > lease, || "a recorded packet extends a lease".to_owned())
}

/// The [`Forger`] has captured the aggregator of a cluster with keys, and only a minority has the last
/// entries. No node commits them.
pub(super) fn captured_aggregator(site: &mut Site) -> Result {
    let mut config = site.aggregated_config();
    config.node.digest_key = r2p2::DigestKey::new(site.rng().random());
    let c = site.start_busy(config)?;
    let forger = Forger::default();
    forger.listen(c);
    c.burst(2);
    c.tolerates(PROMPT)?;
    c.run_for(TICK);
    let (followers, committed) = (c.followers(), c.last(c.first_leader()));
    let reached = c.rng().random_range(0..followers.len() / 2);
    c.note(format!("{reached} followers get the next entries"));
    followers[reached..].iter().for_each(|id| _ = c.lose("append").to(*id));
    c.burst(2);
    let mut rng = stream(c.config().seed, "forgeries", 0);
    for _ in 0..4 {
        let pause = c.between(MS / 10..=MS);
        c.run_for(pause);
        forger.forge(c, true, &mut rng);
    }
    c.run_for(MS);
    let commit = c.all().into_iter().map(|id| c.commit(id)).max().unwrap_or(0);
    forbid(commit > committed, || format!("a node commits entry {commit}, which only a minority has"))
}
