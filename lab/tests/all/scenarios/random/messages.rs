//! Messages of the service and long replies reach their clients soon, and crowd no link (protocol.md
//! §3.2, §5.10).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use hovercraft_core::client::Event;
use r2p2::wire::{MESSAGE_COST, UNASKED_PACKETS};
use rand::Rng;

use super::cluster::{CALLER, Cluster, LOADER, MS, Result, SECOND, Site, TICK, forbid, require};
use super::service::{WATCHER, publish};
use simulator::registers::Request::{Get, Set};
use simulator::{NetworkConfig, Party};

/// Starts a cluster whose messages go to the [`CALLER`].
fn watched(site: &mut Site) -> Result<&mut Cluster> {
    let mut config = site.config(&[1, 3]);
    config.node.timing.tick = 2 * TICK;
    let c = site.start(config)?;
    c.call(Set(WATCHER, 0))?;
    Ok(c)
}

/// Checks that the watcher takes the first `count` messages in order and within `limit`.
fn takes_all(c: &mut Cluster, count: usize, limit: Duration) -> Result {
    let (end, mut taken) = (c.now() + limit, 0);
    while taken < count as u64 {
        require(c.now() < end && c.violation().is_none(), || format!("{taken} messages arrive within {limit:?}"))?;
        c.run_for(TICK);
        for (_, event) in c.events(CALLER) {
            taken += 1;
            let is_next = matches!(event, Event::Message { number, .. } if number == taken);
            forbid(!is_next, || format!("the watcher takes {event:?} in place of message {taken}"))?;
        }
    }
    Ok(())
}

/// One message of many is lost. The watcher reports the gap, so the repair does not wait for a probe,
/// which comes after 50 ms.
pub(super) fn lost_message(site: &mut Site) -> Result {
    let c = watched(site)?;
    let count = c.rng().random_range(3..=30);
    let lost = c.rng().random_range(1..count);
    c.note(format!("message {lost} of {count} is lost"));
    c.lose("event").every(lost as u64).first(1);
    c.call_as(LOADER, publish(count, 1_000), SECOND)?;
    takes_all(c, count, 25 * MS)
}

/// The watcher is cut off while messages pile up, and returns behind a narrow link. It gets only
/// short probes meanwhile, and then each message about once.
pub(super) fn absent_watcher(site: &mut Site) -> Result {
    let c = watched(site)?;
    let (count, len) = c.pick(&[(1_200, 20), (500, 1_000), (50, 12_000)]);
    let (count, silence) = (c.rng().random_range(count..count * 5 / 4), c.between(100 * MS..=300 * MS));
    c.note(format!("the watcher misses {count} messages of {len} B, and is silent for {silence:?}"));
    let bytes = Rc::new(Cell::new(0));
    let sent = Rc::clone(&bytes);
    c.watch("event").which(move |flight| {
        sent.set(sent.get() + flight.packet.len());
        false
    });
    let outage = c.lose("*").to(Party::Client(CALLER));
    c.call_as(LOADER, publish(count, len), SECOND)?;
    c.run_for(TICK);
    bytes.set(0);
    c.run_for(silence);
    let probes = bytes.replace(0);
    require(probes <= 1_000, || format!("the silent watcher is sent {probes} B"))?;
    let narrow = NetworkConfig { bandwidth: Some(50_000_000), queue_max: 128 << 10, ..c.config().network };
    c.set_network(narrow);
    c.stop(&outage);
    takes_all(c, count, 3 * SECOND)?;
    let backlog = count * (len + MESSAGE_COST);
    require(bytes.get() <= backlog * 3 / 2, || {
        format!("the leader sends {} B for a backlog of {backlog} B", bytes.get())
    })
}

/// A reply needs a narrow link for more than 150 ms. The operations of another client wait only for
/// the packets that are in flight.
pub(super) fn long_reply(site: &mut Site) -> Result {
    let mut config = site.config(&[1]);
    config.node.limits.reply_max = 1 << 20;
    let c = site.start(config)?;
    let (len, bits) = (c.rng().random_range(400_000..600_000_u64), 20_000_000);
    c.note(format!("a reply has {len} B"));
    let narrow = NetworkConfig { bandwidth: Some(bits), ..c.config().network };
    c.set_network(narrow);
    c.client(CALLER).begin(Get(len << 32));
    c.load_until(2 * TICK, 2 * SECOND, |world| world.has_completions_of(CALLER));
    c.answer(CALLER, MS)?;
    let unasked = Duration::from_micros(u64::from(UNASKED_PACKETS) * 1_500 * 8 * 1_000_000 / bits);
    c.tolerates(5 * unasked)
}
