//! Network partitions, each represented by the (sender, receiver) pairs that it blocks.

use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::swarm::options::Options;
use crate::{Party, World};

/// Draws two sides of a partition that cannot reach each other, or only in one direction. Some
/// clients reach both sides.
pub(super) fn sides(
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

/// Adds the operators' hosts to the blocked pairs of a partition. Each host is cut off like one of
/// the nodes, or reaches all nodes. So an operator can end up on the side of an isolated leader.
pub(super) fn with_operators(
    mut pairs: Vec<(Party, Party)>,
    world: &World,
    rng: &mut SmallRng,
) -> Vec<(Party, Party)> {
    for operator in (0..world.config().operators)
        .map(|number| Party::Client(world.clients().of_operator(number)))
    {
        let beside = [
            None,
            world.leader(),
            Some(rng.random_range(1..=world.hosts())),
        ][rng.random_range(0..3)];
        let Some(node) = beside.map(Party::Node) else {
            continue;
        };
        let place = |party| if party == node { operator } else { party };
        let own: Vec<_> = pairs
            .iter()
            .filter(|(a, b)| [*a, *b].contains(&node))
            .map(|(a, b)| (place(*a), place(*b)))
            .collect();
        pairs.extend(own);
    }
    pairs
}

/// Draws connections between an aggregator and some nodes, in one direction or both.
pub(super) fn aggregator_pairs(number: u16, hosts: u16, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    some_directions(
        (1..=hosts).map(|id| (Party::Node(id), Party::Aggregator(number))),
        rng,
    )
}

/// Returns the connections between the leader, perhaps with one follower, and all other nodes.
pub(super) fn around_leader(world: &World, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    let friend = (world.running().len() >= 5).then(|| rng.random_range(1..=world.hosts()));
    let inside: Vec<u16> = world.leader().into_iter().chain(friend).collect();
    let outside = (1..=world.hosts())
        .filter(|id| !inside.contains(id))
        .map(Party::Node);
    outside
        .flat_map(|a| {
            inside
                .iter()
                .flat_map(move |&b| [(a, b.into()), (b.into(), a)])
        })
        .collect()
}

/// Draws random pairs of nodes to block, each in both directions.
pub(super) fn pairs(hosts: u16, rng: &mut SmallRng) -> Vec<(Party, Party)> {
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

/// Draws connections between the gateway and some nodes, in one direction or both.
pub(super) fn gateway_pairs(hosts: u16, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    some_directions((1..=hosts).map(|id| (Party::Gateway, Party::Node(id))), rng)
}

/// Draws for each connection whether it is cut in one direction, in both, or not at all.
fn some_directions(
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

/// Returns the pairs that cut off a minority of the running nodes, drawn from the followers with
/// the highest ids.
pub(super) fn around_minority(world: &World, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    let running = world.running();
    let followers = running
        .iter()
        .rev()
        .filter(|id| Some(**id) != world.leader());
    let minority = followers
        .take(running.len().saturating_sub(1) / 2)
        .filter(|_| rng.random_bool(0.7))
        .map(|id| Party::Node(*id));
    let pairs =
        minority.flat_map(|one| running.iter().map(move |other| (one, Party::Node(*other))));
    pairs
        .filter(|(one, other)| one != other)
        .flat_map(|(one, other)| [(one, other), (other, one)])
        .collect()
}

/// Returns the pairs that cut off the leader, perhaps with one follower. Clients, the gateway and
/// aggregators can then reach only these nodes.
pub(super) fn around_leader_and_clients(world: &World, rng: &mut SmallRng) -> Vec<(Party, Party)> {
    let mut pairs = around_leader(world, rng);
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
        .chain([Party::Gateway]);
    let senders = senders.chain((0..world.config().aggregators).map(Party::Aggregator));
    pairs.extend(senders.flat_map(|from| outside.iter().map(move |to| (from, *to))));
    pairs
}

/// Returns the pairs to block so that no node receives anything from another node or an aggregator.
pub(super) fn between_all(world: &World) -> Vec<(Party, Party)> {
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
