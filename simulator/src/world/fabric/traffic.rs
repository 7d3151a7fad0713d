//! Statistics of every kind of message.

use crate::flight::{KINDS, Party};

/// Number of datagrams of one kind, by what happened to them. A multicast datagram counts once for
/// each receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Fates {
    /// Sent.
    pub sent: u64,
    /// Delivered.
    pub delivered: u64,
    /// Delivered after a later datagram from the same sender to the same receiver.
    pub reordered: u64,
    /// Lost at random, or because of a rule, a partition, a NAT, a changed address or a full queue.
    pub lost: u64,
    /// Duplicated by the network.
    pub duplicated: u64,
    /// Changed by a flipped bit.
    pub corrupted: u64,
}

/// The number and size of the datagrams that processes have sent. A multicast datagram counts once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Number of datagrams.
    pub datagrams: u64,
    /// Total UDP payload of the sent datagrams, in bytes.
    pub bytes: u64,
}

/// Statistics of every kind of message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Traffic {
    fates: [Fates; KINDS.len()],
    /// Highest datagram number that has arrived, by sender and receiver. It serves to detect
    /// reordering.
    newest: Vec<Vec<u64>>,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            fates: [Fates::default(); KINDS.len()],
            newest: Vec::new(),
        }
    }
}

impl Traffic {
    /// Returns the statistics of every kind, including kinds that never occurred.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Fates)> {
        KINDS.into_iter().map(|(name, _)| name).zip(self.fates)
    }

    /// Counts a datagram that arrives. Datagrams that were sent later have higher numbers.
    pub(super) fn delivered(&mut self, from: Party, to: Party, number: u64, what: &str) {
        let newest = slot(slot(&mut self.newest, from), to);
        let is_late = number < *newest;
        *newest = number.max(*newest);
        let fates = self.of(what);
        fates.delivered += 1;
        fates.reordered += u64::from(is_late);
    }

    /// Returns the statistics of one kind, so that the caller can count a datagram.
    pub(super) fn of(&mut self, what: &str) -> &mut Fates {
        // The comparison of one byte saves most calls of `memcmp`.
        let is_it = |(kind, _): &(&str, _)| {
            kind.as_bytes().first() == what.as_bytes().first() && *kind == what
        };
        &mut self.fates[KINDS
            .iter()
            .position(is_it)
            .expect("`KINDS` lists every kind that `describe` returns")]
    }
}

/// Returns the item of a party, and extends the list if necessary.
fn slot<T: Default>(all: &mut Vec<T>, party: Party) -> &mut T {
    let at = match party {
        Party::Raw => 0,
        Party::Gateway => 1,
        Party::Node(id) => 2 + 3 * usize::from(id),
        Party::Client(number) => 3 + 3 * number,
        Party::Aggregator(number) => 4 + 3 * usize::from(number),
    };
    if all.len() <= at {
        all.resize_with(at + 1, T::default);
    }
    &mut all[at]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overtaken_datagram_counts_as_reordered() {
        let a = Party::Node(1);
        let b = Party::Node(2);
        let mut traffic = Traffic::default();
        for (from, to, number) in [(a, b, 2), (b, a, 1), (a, b, 1), (a, b, 3)] {
            traffic.of("append").sent += 1;
            traffic.delivered(from, to, number, "append");
        }
        let append = traffic
            .iter()
            .find(|(kind, _)| *kind == "append")
            .unwrap()
            .1;
        assert_eq!(
            append,
            Fates {
                sent: 4,
                delivered: 4,
                reordered: 1,
                ..Fates::default()
            }
        );
    }
}
