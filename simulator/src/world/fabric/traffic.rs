use crate::flight::{KINDS, Party};

/// What happened to the datagrams of one kind. A multicast counts once per receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Fates {
    /// Sent.
    pub sent: u64,
    /// Delivered.
    pub delivered: u64,
    /// Overtaken by a later datagram between the same parties.
    pub reordered: u64,
    /// Lost for any reason.
    pub lost: u64,
    /// Duplicated by the network.
    pub duplicated: u64,
    /// Hit by a bit flip.
    pub corrupted: u64,
}

/// Totals sent. A multicast counts once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Number of datagrams.
    pub datagrams: u64,
    /// UDP payload bytes.
    pub bytes: u64,
}

/// [`Fates`] for each kind of datagram.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Traffic {
    fates: [Fates; KINDS.len()],
    /// Highest delivered id by sender and receiver, for detecting reordering.
    newest_ids: Vec<Vec<u64>>,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            fates: [Fates::default(); KINDS.len()],
            newest_ids: Vec::new(),
        }
    }
}

impl Traffic {
    /// Iterates over all kinds, even those that never occurred.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Fates)> {
        KINDS.into_iter().map(|(name, _)| name).zip(self.fates)
    }

    /// Counts a delivery, and whether it was overtaken.
    ///
    /// Datagram ids increase in send order.
    pub(super) fn count_delivery(&mut self, from: Party, to: Party, id: u64, what: &str) {
        let newest_id = entry_for(entry_for(&mut self.newest_ids, from), to);
        let is_late = id < *newest_id;
        *newest_id = id.max(*newest_id);

        let fates = self.fates_mut(what);
        fates.delivered += 1;
        if is_late {
            fates.reordered += 1;
        }
    }

    pub(super) fn fates_mut(&mut self, what: &str) -> &mut Fates {
        // Comparing the first byte avoids most `memcmp` calls.
        let index = KINDS
            .iter()
            .position(|(kind, _)| {
                kind.as_bytes().first() == what.as_bytes().first() && *kind == what
            })
            .expect("`KINDS` lists every kind that `describe` returns");
        &mut self.fates[index]
    }
}

/// Returns a party's entry in `table`, growing it as needed.
///
/// Nodes, clients and aggregators are interleaved, because their counts aren't known here.
fn entry_for<T: Default>(table: &mut Vec<T>, party: Party) -> &mut T {
    let index = match party {
        Party::Raw => 0,
        Party::Gateway => 1,
        Party::Node(id) => 2 + 3 * usize::from(id),
        Party::Client(number) => 3 + 3 * number,
        Party::Aggregator(number) => 4 + 3 * usize::from(number),
    };
    if table.len() <= index {
        table.resize_with(index + 1, T::default);
    }
    &mut table[index]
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
            traffic.fates_mut("append").sent += 1;
            traffic.count_delivery(from, to, number, "append");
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
