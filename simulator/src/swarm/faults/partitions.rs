//! Network partitions, represented by the `(sender, receiver)` pairs that they block.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::swarm::options::Options;
use crate::{Party, World};

/// Splits the nodes and clients into two sides. About a third of the clients can reach both.
pub(super) fn random_split(
    options: &Options,
    hosts: u16,
    rng: &mut SmallRng,
    both_ways: bool,
) -> Vec<(Party, Party)> {
    let mut nodes: Vec<u16> = (1..=hosts).collect();
    nodes.shuffle(rng);
    let (one, other) = nodes.split_at(rng.random_range(0..nodes.len()));
    let mut sides: [Vec<Party>; 2] =
        [one, other].map(|side| side.iter().map(|id| Party::Node(*id)).collect());

    for client in 0..options.clients.count() {
        if let Some(side) = sides.get_mut(rng.random_range(0..3)) {
            side.push(Party::Client(client));
        }
    }

    let [one, other] = sides;
    let mut pairs = Vec::new();
    for &a in &one {
        for &b in &other {
            pairs.push((a, b));
            if both_ways {
                pairs.push((b, a));
            }
        }
    }
    pairs
}

/// Extends a partition to the operators' hosts. Each reaches all nodes, or has the same links
/// blocked as one node.
pub(super) fn with_operators(
    mut pairs: Vec<(Party, Party)>,
    world: &World,
    rng: &mut SmallRng,
) -> Vec<(Party, Party)> {
    for number in 0..world.config().operators {
        let operator = Party::Client(world.clients().operator_client(number));
        let candidates = [
            None,
            world.leader(),
            Some(rng.random_range(1..=world.hosts())),
        ];
        let nearest_node = candidates[rng.random_range(0..3)];
        let Some(node) = nearest_node.map(Party::Node) else {
            continue;
        };

        let substitute = |party| if party == node { operator } else { party };
        let operator_pairs: Vec<_> = pairs
            .iter()
            .filter(|(a, b)| [*a, *b].contains(&node))
            .map(|(a, b)| (substitute(*a), substitute(*b)))
            .collect();
        pairs.extend(operator_pairs);
    }
    pairs
}

pub(super) fn aggregator_pairs(number: u16, hosts: u16, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    cut_random_directions(
        (1..=hosts).map(|id| (Party::Node(id), Party::Aggregator(number))),
        rng,
    )
}

pub(super) fn isolate_leader(world: &World, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    let mut inside: Vec<u16> = world.leader().into_iter().collect();
    if world.running().len() >= 5 {
        inside.push(rng.random_range(1..=world.hosts()));
    }

    let outside = (1..=world.hosts())
        .filter(|id| !inside.contains(id))
        .map(Party::Node);
    let mut pairs = Vec::new();
    for outsider in outside {
        for &insider in &inside {
            pairs.push((outsider, insider.into()));
            pairs.push((insider.into(), outsider));
        }
    }
    pairs
}

/// Blocks the links to node `id` from the other nodes and the aggregators, the reverse links, or
/// both.
pub(super) fn cut_off(world: &World, id: u16, inward: bool, outward: bool) -> Vec<(Party, Party)> {
    let others = (1..=world.hosts())
        .filter(|other| *other != id)
        .map(Party::Node)
        .chain((0..world.config().aggregators).map(Party::Aggregator));
    let mut pairs = Vec::new();
    for other in others {
        pairs.extend(inward.then_some((other, Party::Node(id))));
        pairs.extend(outward.then_some((Party::Node(id), other)));
    }
    pairs
}

pub(super) fn random_node_pairs(hosts: u16, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    let mut pairs = Vec::new();
    for a in 1..=hosts {
        for b in a + 1..=hosts {
            if rng.random_bool(0.3) {
                pairs.extend([
                    (Party::Node(a), Party::Node(b)),
                    (Party::Node(b), Party::Node(a)),
                ]);
            }
        }
    }
    pairs
}

pub(super) fn gateway_pairs(hosts: u16, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    cut_random_directions((1..=hosts).map(|id| (Party::Gateway, Party::Node(id))), rng)
}

fn cut_random_directions(
    connections: impl Iterator<Item = (Party, Party)>,
    rng: &mut SmallRng,
) -> Vec<(Party, Party)> {
    let cut = |(a, b)| match rng.random_range(0..6) {
        0 => vec![(a, b)],
        1 => vec![(b, a)],
        2 => vec![(a, b), (b, a)],
        _ => Vec::new(),
    };
    connections.flat_map(cut).collect()
}

/// Isolates a minority of the followers with the highest ids.
pub(super) fn isolate_minority(world: &World, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    let running = world.running();
    let followers = running
        .iter()
        .rev()
        .filter(|id| Some(**id) != world.leader());

    let mut pairs = Vec::new();
    for &id in followers.take(running.len().saturating_sub(1) / 2) {
        if !rng.random_bool(0.7) {
            continue;
        }
        for &other in running.iter().filter(|other| **other != id) {
            pairs.push((Party::Node(id), Party::Node(other)));
            pairs.push((Party::Node(other), Party::Node(id)));
        }
    }
    pairs
}

/// Like [`isolate_leader`], but clients, the gateway and aggregators can only reach the isolated
/// side.
pub(super) fn isolate_leader_with_clients(
    world: &World,
    rng: &mut SmallRng,
) -> Vec<(Party, Party)> {
    let mut pairs = isolate_leader(world, rng);
    let Some(leader) = world.leader().map(Party::Node) else {
        return pairs;
    };

    let outside: Vec<Party> = pairs
        .iter()
        .filter(|(from, _)| *from == leader)
        .map(|(_, to)| *to)
        .collect();
    let senders = (0..world.clients().count())
        .map(Party::Client)
        .chain([Party::Gateway])
        .chain((0..world.config().aggregators).map(Party::Aggregator));
    pairs.extend(senders.flat_map(|from| outside.iter().map(move |to| (from, *to))));
    pairs
}

pub(super) fn isolate_every_node(world: &World) -> Vec<(Party, Party)> {
    let nodes = || (1..=world.hosts()).map(Party::Node);
    let senders = nodes().chain((0..world.config().aggregators).map(Party::Aggregator));
    senders
        .flat_map(|from| {
            nodes()
                .filter(move |to| *to != from)
                .map(move |to| (from, to))
        })
        .collect()
}
