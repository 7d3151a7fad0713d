//! Genuine packets of running clusters, changed in a few places and sent again from the address of their
//! sender. Nothing may panic, whatever a member, a client or a damaged network sends
//! (protocol.md §6.12).
//!
//! Random bytes are refused by the first check. A genuine packet with one other number gets much
//! further. `FUZZ_SECONDS=3600 cargo test -p simulator --test all mutated_packets` runs for an hour
//! instead of a few seeds, and `FUZZ_SEED` sets the first one.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Mode;
use r2p2::Address;
use r2p2::client::Kind;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use simulator::registers::Request;
use simulator::world::{aggregator_address, client_address, gateway_address, peer_address, request_address};
use simulator::{Party, Registers, World, WorldConfig};

/// Number of seeds without `FUZZ_SECONDS`.
const SEEDS: u64 = 6;
/// Number of packets that are remembered.
const SEEN_MAX: usize = 4000;

type Seen = Rc<RefCell<Vec<(Address, Address, Bytes)>>>;

fn address(party: Party, is_internal: bool) -> Option<Address> {
    Some(match party {
        Party::Node(id) if is_internal => peer_address(id),
        Party::Node(id) => request_address(id),
        Party::Client(number) => client_address(number),
        Party::Aggregator(_) => aggregator_address(),
        Party::Gateway => gateway_address(),
        Party::Raw => return None,
    })
}

/// Changes one to three places of a packet. `other` is another genuine packet.
fn mutate(rng: &mut SmallRng, packet: &[u8], other: &[u8]) -> Bytes {
    let mut bytes = packet.to_vec();
    for _ in 0..rng.random_range(1..=3) {
        if bytes.is_empty() {
            break;
        }
        let at = rng.random_range(0..bytes.len());
        match rng.random_range(0..12) {
            0 => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
            2 => bytes.truncate(at),
            3 => bytes.extend(std::iter::repeat_n(rng.random::<u8>(), rng.random_range(1..80))),
            4 if other.len() > at => {
                bytes.truncate(at);
                bytes.extend_from_slice(&other[at..]);
            }
            // The numbers of internal messages lie at multiples of 8 behind the header, or 4 or 2 off.
            5..=10 if bytes.len() >= 32 => {
                let place = 8 * rng.random_range(3..bytes.len() / 8) + [0, 0, 2, 4, 1][rng.random_range(0..5)];
                let Some(number) = bytes.get_mut(place..place + 8) else { continue };
                let old = u64::from_be_bytes(std::array::from_fn(|i| number[i]));
                let new = match rng.random_range(0..10) {
                    0 => 0,
                    1 => 1,
                    2 => old.wrapping_add(1),
                    3 => old.wrapping_sub(1),
                    4 => old.wrapping_add(rng.random_range(2..3000)),
                    5 => old.wrapping_sub(rng.random_range(2..3000)),
                    6 => (1 << 62) - 1,
                    7 => u64::MAX,
                    8 => 1 << rng.random_range(0..64),
                    _ => old / 2,
                };
                number.copy_from_slice(&new.to_be_bytes());
            }
            // The kind of an internal message.
            _ if bytes.len() > 9 && bytes[2] >> 4 == 7 => bytes[9] = rng.random_range(0..26),
            _ if bytes.len() > 2 => bytes[2] = rng.random(),
            _ => {}
        }
    }
    bytes.into()
}

fn world(rng: &mut SmallRng, seed: u64) -> World<Registers> {
    let mut config = WorldConfig::new(seed, [1, 3, 3, 3, 5][rng.random_range(0..5)]);
    config.collect = true;
    config.clients = 3;
    config.plain_clients = rng.random_range(0..2);
    config.node.durable = rng.random_bool(0.3);
    config.node.mode = [Mode::Hovercraft, Mode::HovercraftPlusPlus, Mode::Raft][rng.random_range(0..3)];
    if config.node.mode == Mode::HovercraftPlusPlus {
        config.aggregators = 1;
        config.node.fold_single = true;
    }
    if rng.random_bool(0.3) {
        config.gateway = Some(Default::default());
    } else if rng.random_bool(0.15) {
        config.router = Some(Default::default());
        config.node.mode = Mode::Unreplicated;
        (config.aggregators, config.plain_clients, config.node.durable) = (0, 3, false);
    }
    config.unicast = rng.random_bool(0.3);
    World::new(config, Registers::default)
}

/// Runs one cluster. It may stop or diverge: its members lie. It must not panic.
fn run(seed: u64) {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let mut world = world(rng, seed);
    let seen = Seen::default();
    let heard = Rc::clone(&seen);
    world.lose_when(move |flight| {
        let is_internal = flight.packet.get(2).is_some_and(|kind| kind >> 4 == 7);
        if let (Some(from), Some(to)) = (address(flight.from, is_internal), address(flight.to, is_internal)) {
            let mut heard = heard.borrow_mut();
            if heard.len() >= SEEN_MAX {
                heard.swap_remove(0);
            }
            heard.push((from, to, flight.packet.clone()));
        }
        false
    });
    world.run_for(Duration::from_millis(150));
    for step in 0..600 {
        if step % 3 == 0 {
            for client in 0..3 {
                _ = world.try_submit(client, Kind::Write, Request::Add(rng.random_range(0..5), 1).encode());
                world.completions(client);
            }
        }
        for _ in 0..4 {
            let seen = seen.borrow();
            if seen.is_empty() {
                break;
            }
            // The latest packets fit best to the state of the nodes.
            let oldest = if rng.random_bool(0.8) { seen.len().saturating_sub(60) } else { 0 };
            let (from, to, packet) = &seen[rng.random_range(oldest..seen.len())];
            let other = &seen[rng.random_range(0..seen.len())].2;
            world.send_raw(*from, *to, mutate(rng, packet, other));
        }
        world.run_for(Duration::from_micros(rng.random_range(10..1500)));
        if world.violation().is_some() || world.running().is_empty() {
            return;
        }
    }
}

#[test]
fn mutated_packets_cause_no_panic() {
    let number = |name| std::env::var(name).ok().map(|text: String| text.parse::<u64>().expect("a number"));
    let (seconds, first) = (number("FUZZ_SECONDS"), number("FUZZ_SEED").unwrap_or(1));
    let start = std::time::Instant::now();
    let mut seed = first;
    while seconds.map_or(seed < first + SEEDS, |seconds| start.elapsed().as_secs() < seconds) {
        println!("FUZZ_SEED={seed}");
        run(seed);
        seed += 1;
    }
}
