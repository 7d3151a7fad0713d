//! Each operation in a bundle has its own deadline, outcome and size limit.
//!
//! The swarm doesn't cover this, because its clients never reach a deadline and its nodes accept
//! more than a packet. See docs/internals/protocol/bundles.md.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::client::{Class, Outcome, Ticket};
use rand::RngExt;

use super::load::{CALLER, LOADER};
use super::site::Site;
use crate::common::{MS, SECOND};
use lab::Scenario;
use simulator::Party;
use simulator::registers::Request::{Add, Get};
use simulator::registers::decode_reply;

/// Maximum number of operations submitted together.
const BURST_MAX: u64 = 12;

/// A request size limit that no bundle in this scenario reaches, in bytes.
const PACKET: usize = 1_000;

/// Client timeout for clusters whose nodes ignore oversized bundles.
const TIMEOUT: Duration = Duration::from_secs(10);

/// First register for the bursts. Each write gets its own, so that its effect is visible.
const FIRST: u64 = 1_000;

/// Writes have different deadlines and some are cancelled, while their requests or replies are
/// lost. In some clusters, a bundle exceeds the request limit even though each of its writes fits.
pub(super) fn own_fates(site: &mut Site) {
    let mut config = site.config(&[1, 3]);
    let limit = site.pick(&[40, 100, PACKET, PACKET]);
    // A client that doesn't know the limit pays two timeouts per bundle, and timeouts keep
    // doubling.
    let timeout = if limit < PACKET {
        TIMEOUT
    } else {
        site.between(200 * MS..=400 * MS)
    };

    // The client checkers detect missed deadlines, and retransmissions of completed operations.
    config.checks = true;
    config.client.timeout = timeout;
    config.client.bundle_max = site.pick(&[2, 4, 32]);
    config.client.direct_reads = site.rng().random();
    config.node.limits.request_max = limit;
    if limit == PACKET && site.rng().random() {
        // Only a retransmission that comes after some of the deadlines reveals which deadline a
        // bundle uses.
        let client = &mut config.client;
        let late = timeout * 9 / 10;
        client.retransmit_initial = late;
        client.retransmit_min = late;
        client.retransmit_max = late;
    }

    let s = &mut site.start(config);
    println!("requests of up to {limit} bytes");

    let mut next = FIRST;
    for _ in 0..3 {
        let writes = submit_turn(s, &mut next, Duration::ZERO);
        for (register, outcome) in outcomes(s, writes) {
            assert!(
                is_first_effect(&outcome),
                "the write to {register} completed as {outcome:?}"
            );
        }
    }

    if limit < PACKET {
        return;
    }

    let lost = s.pick(&["request", "response"]);
    let outage = s.between(timeout / 8..=timeout * 5 / 4);
    println!("each {lost} is lost for {outage:?}, and operations end after {timeout:?}");
    let rule = s
        .lose(lost)
        .which(|flight| [flight.from, flight.to].contains(&Party::Client(LOADER)));
    let writes = submit_turn(s, &mut next, timeout * 2 / 5);

    for &ticket in writes.keys() {
        if s.chance(0.15) {
            s.client_mut(LOADER).cancel(ticket);
        }
    }

    s.run_for(outage);
    s.stop(&rule);

    for (register, outcome) in outcomes(s, writes) {
        let effects = s.client(CALLER).value_within(SECOND, Get(register));
        let is_right = match &outcome {
            Outcome::Unknown => effects <= 1,
            Outcome::NotExecuted(_) => effects == 0,
            answered => is_first_effect(answered) && effects == 1,
        };
        assert!(
            is_right,
            "the write to {register} has {effects} effects, and completed as {outcome:?}"
        );
    }
}

/// Submits some writes over a period of up to `span`, and only then lets the client send them, so
/// that a bundle has different deadlines. Returns their registers.
fn submit_turn(s: &mut Scenario, next: &mut u64, mut span: Duration) -> BTreeMap<Ticket, u64> {
    let registers = *next..*next + s.rng().random_range(2..=BURST_MAX);
    *next = registers.end;
    let mut writes = BTreeMap::new();

    for register in registers {
        if !writes.is_empty() && s.chance(0.3) {
            let pause = s.between(Duration::ZERO..=span);
            span -= pause;
            s.run_for(pause);
        }
        let ticket = s
            .client_mut(LOADER)
            .enqueue(Class::Write, Add(register, 1).encode());
        writes.insert(
            ticket.expect("the client has no other operations"),
            register,
        );
    }

    s.client_mut(LOADER).drive();
    writes
}

/// Waits for `writes` to complete, and returns the outcome for each register.
fn outcomes(s: &mut Scenario, writes: BTreeMap<Ticket, u64>) -> Vec<(u64, Outcome)> {
    let timeout = s.config().client.timeout;
    s.within(timeout + MS, "a burst has completed", |world| {
        world.client(LOADER).outstanding() == 0
    });
    s.client_mut(LOADER)
        .take_completions()
        .into_iter()
        .map(|(_, end)| (writes[&end.ticket], end.outcome))
        .collect()
}

fn is_first_effect(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Ok(reply) if decode_reply(reply) == Some(1))
}
