//! Events and large replies reach their clients quickly, without flooding a link.
//!
//! See docs/internals/protocol/services.md#events and
//! docs/internals/protocol/wire.md#multi-packet-messages.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::client::Notification;
use r2p2::wire::{MESSAGE_COST, UNASKED_PACKETS};
use rand::RngExt;

use super::load::{CALLER, LOADER, load_until, tolerates};
use super::service::{WATCHER, publish};
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use lab::Scenario;
use simulator::registers::Request::{Get, Set};
use simulator::{NetworkConfig, Party};

/// Starts a cluster that sends its events to the [`CALLER`].
fn watched(site: &mut Site) -> Scenario {
    let mut config = site.config(&[1, 3]);
    config.node.timing.tick = 2 * TICK;
    let mut s = site.start(config);
    s.client(CALLER).value(Set(WATCHER, 0));
    s
}

/// Asserts that the watcher receives the first `count` events in order, within `limit`.
fn takes_all(s: &mut Scenario, count: usize, limit: Duration) {
    let end = s.now() + limit;
    let mut taken = 0;
    while taken < count as u64 {
        assert!(
            s.now() < end,
            "only {taken} events arrived within {limit:?}"
        );
        s.run_for(TICK);
        for (_, event) in s.client_mut(CALLER).take_events() {
            taken += 1;
            let is_next = matches!(event, Notification::Event { number, .. } if number == taken);
            assert!(
                is_next,
                "the watcher received {event:?} instead of event {taken}"
            );
        }
    }
}

/// One of many events is lost. The watcher reports the gap, so the repair doesn't wait 50 ms for a
/// probe.
pub(super) fn lost_message(site: &mut Site) {
    let s = &mut watched(site);
    let count = s.rng().random_range(3..=30);
    let lost = s.rng().random_range(1..count);
    println!("message {lost} of {count} is lost");

    s.lose("event").every(lost as u64).first(1);
    s.client(LOADER).value_within(SECOND, publish(count, 1_000));
    takes_all(s, count, 25 * MS);
}

/// The watcher is cut off while events pile up, and comes back behind a slow link. It should get
/// only small probes in the meantime, and then each event about once.
pub(super) fn absent_watcher(site: &mut Site) {
    let s = &mut watched(site);
    let (count, len) = s.pick(&[(1_200, 20), (500, 1_000), (50, 12_000)]);
    let count = s.rng().random_range(count..count * 5 / 4);
    let silence = s.between(100 * MS..=300 * MS);
    println!("the watcher misses {count} messages of {len} B, and is silent for {silence:?}");

    let bytes = Rc::new(Cell::new(0));
    let sent = Rc::clone(&bytes);
    s.watch("event").which(move |flight| {
        sent.set(sent.get() + flight.packet.len());
        false
    });
    let outage = s.lose("*").to(Party::Client(CALLER));
    s.client(LOADER).value_within(SECOND, publish(count, len));

    s.run_for(TICK);
    bytes.set(0);
    s.run_for(silence);
    let probes = bytes.replace(0);
    assert!(probes <= 1_000, "the silent watcher is sent {probes} B");

    let narrow = NetworkConfig {
        bandwidth: Some(50_000_000),
        queue_max: 128 << 10,
        ..s.config().network
    };
    s.network_mut().set_config(narrow);
    s.stop(&outage);
    takes_all(s, count, 3 * SECOND);

    let backlog = count * (len + MESSAGE_COST);
    assert!(
        bytes.get() <= backlog * 3 / 2,
        "the leader sends {} B for a backlog of {backlog} B",
        bytes.get()
    );
}

/// A reply occupies a slow link for more than 150 ms. Another client's operations should only wait
/// for the packets already in flight.
pub(super) fn long_reply(site: &mut Site) {
    let mut config = site.config(&[1]);
    config.node.limits.reply_max = 1 << 20;
    let s = &mut site.start(config);
    let len = s.rng().random_range(400_000..600_000_u64);
    let bits = 20_000_000;
    println!("a reply has {len} B");

    let narrow = NetworkConfig {
        bandwidth: Some(bits),
        ..s.config().network
    };
    s.network_mut().set_config(narrow);
    s.client(CALLER).begin(Get(len << 32));

    load_until(s, 2 * TICK, 2 * SECOND, |world| {
        world.clients().has_completions_of(CALLER)
    });
    s.client(CALLER).answer_within(MS);
    let unasked = Duration::from_micros(u64::from(UNASKED_PACKETS) * 1_500 * 8 * 1_000_000 / bits);
    tolerates(s, 5 * unasked);
}
