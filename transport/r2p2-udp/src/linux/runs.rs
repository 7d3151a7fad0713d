//! A *run* is a series of datagrams for one receiver, passed to the kernel as one buffer for
//! segmentation offload (GSO).

use std::num::NonZeroUsize;
use std::ops::Range;

use r2p2::Address;

use crate::datapath::{DATAGRAM_MAX, Outgoing};

/// How many datagrams are grouped at a time. Linux accepts 64 per buffer (128 in newer versions).
pub(super) const WINDOW: usize = u64::BITS as usize;

/// A set of indexes into a window.
pub(super) type Mask = u64;

pub(super) fn full_mask(len: usize) -> Mask {
    assert!(len <= WINDOW, "a window has at most WINDOW datagrams");
    Mask::MAX.checked_shr((WINDOW - len) as u32).unwrap_or(0)
}

/// Datagrams for one receiver, all the same size except that the last may be smaller (but not
/// empty).
#[derive(Clone, Copy, Debug)]
pub(super) struct Run<'a> {
    window: &'a [Outgoing],
    pub mask: Mask,
}

impl<'a> Run<'a> {
    pub(super) fn is_single(&self) -> bool {
        self.mask.is_power_of_two()
    }

    pub(super) fn datagrams(self) -> impl Iterator<Item = &'a Outgoing> {
        let mut mask = self.mask;
        std::iter::from_fn(move || {
            let next = self.window.get(mask.trailing_zeros() as usize)?;
            mask &= mask - 1; // Clear the lowest set bit.
            Some(next)
        })
    }

    pub(super) fn len(self) -> usize {
        self.mask.count_ones() as usize
    }

    pub(super) fn first(self) -> &'a Outgoing {
        &self.window[self.mask.trailing_zeros() as usize]
    }

    fn last(self) -> &'a Outgoing {
        &self.window[self.mask.ilog2() as usize]
    }

    fn can_append(self, next: &Outgoing) -> bool {
        let first = self.first();
        let len = next.packet.len();
        let segment = first.packet.len();
        first.to == next.to
        && (1..=segment).contains(&len)
        // A smaller datagram would have ended the run.
        && self.last().packet.len() == segment
        && segment * self.len() + len <= DATAGRAM_MAX
    }
}

pub(super) struct Runs<'a> {
    window: &'a [Outgoing],
    runs: [Mask; WINDOW],
    len: usize,
}

impl<'a> Runs<'a> {
    #[inline]
    pub(super) const fn new(window: &'a [Outgoing]) -> Self {
        Self {
            window,
            runs: [0; WINDOW],
            len: 0,
        }
    }

    /// Regroups the datagrams in `mask`.
    ///
    /// Datagrams in `alone` or larger than `segment_max` each get their own run.
    #[inline]
    pub(super) fn group(&mut self, mask: Mask, alone: Mask, segment_max: usize) {
        self.len = 0;

        // The latest run per receiver hash. Collisions only result in more runs.
        let mut latest_runs = [u8::MAX; BUCKETS];
        for (index, datagram) in self.window.iter().enumerate() {
            let bit: Mask = 1 << index;
            if mask & bit == 0 {
                continue;
            }

            let latest_run = &mut latest_runs[bucket(datagram.to)];
            let can_join = self.get(usize::from(*latest_run)).is_some_and(|run| {
                (run.mask | bit) & alone == 0
                    && run.first().packet.len() <= segment_max
                    && run.can_append(datagram)
            });
            if can_join {
                self.runs[usize::from(*latest_run)] |= bit;
            } else {
                *latest_run = self.len as u8;
                self.runs[self.len] = bit;
                self.len += 1;
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Run<'a>> {
        let window = self.window;
        self.runs[..self.len]
            .iter()
            .map(move |&mask| Run { window, mask })
    }

    fn get(&self, run: usize) -> Option<Run<'a>> {
        Some(Run {
            window: self.window,
            mask: *self.runs[..self.len].get(run)?,
        })
    }
}

const BUCKETS: usize = 64;

fn bucket(to: Address) -> usize {
    const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    let mixed = to.word().wrapping_mul(FIBONACCI_MULTIPLIER);
    (mixed >> (u64::BITS - BUCKETS.ilog2())) as usize
}

pub(super) fn segments(
    len: usize,
    segment: Option<NonZeroUsize>,
) -> impl Iterator<Item = Range<usize>> {
    // An empty buffer is one empty datagram.
    let segment = segment.map_or(len, NonZeroUsize::get);
    let segment_at = move |start: usize| start..len.min(start.saturating_add(segment));
    std::iter::successors(Some(segment_at(0)), move |last| {
        (last.end < len).then(|| segment_at(last.end))
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::datapath::SocketId;

    fn grouped(window: &[Outgoing], mask: Mask, alone: Mask, segment_max: usize) -> Runs<'_> {
        let mut runs = Runs::new(window);
        // Regrouping must discard the previous runs.
        runs.group(full_mask(window.len()), 0, DATAGRAM_MAX);
        runs.group(mask, alone, segment_max);
        runs
    }

    #[test]
    fn a_run_has_equal_lengths_and_a_shorter_last_datagram() {
        let runs = |lens: &[usize]| -> Vec<usize> {
            let window: Vec<_> = lens.iter().map(|&len| datagram(1, len)).collect();
            grouped(&window, all(&window), 0, DATAGRAM_MAX)
                .iter()
                .map(Run::len)
                .collect()
        };
        assert_eq!(runs(&[]), []);
        assert_eq!(runs(&[0]), [1]);
        assert_eq!(runs(&[5, 5, 5]), [3]);
        assert_eq!(runs(&[5, 5, 4, 4, 5]), [3, 1, 1]);
        assert_eq!(runs(&[5, 6, 6]), [1, 2]);
        assert_eq!(
            runs(&[0, 0, 5, 0, 5]),
            [1, 1, 1, 1, 1],
            "a run cannot contain empty datagrams"
        );
        assert_eq!(runs(&[1; WINDOW]), [WINDOW]);
        assert_eq!(runs(&[DATAGRAM_MAX - 1, 1, 1]), [2, 1]);
        assert_eq!(runs(&[DATAGRAM_MAX, 1]), [1, 1]);
    }

    #[test]
    fn alternating_receivers_get_one_run_each() {
        let window: Vec<_> = (0..12).map(|i| datagram(i % 3, 10)).collect();
        let runs = grouped(&window, all(&window), 0, 10);
        assert!(
            runs.iter()
                .map(|run| (run.first().to.port(), run.len()))
                .eq([(1, 4), (2, 4), (3, 4)])
        );
        assert_eq!(
            grouped(&window, all(&window), 0, 9).iter().count(),
            12,
            "the datagrams exceed segment_max"
        );
        let runs = grouped(&window, all(&window), 0b1000, 10);
        assert!(
            runs.iter().map(Run::len).eq([1, 4, 4, 1, 2]),
            "the second datagram to the first receiver must be alone"
        );
        let runs = grouped(&window, 0b111_000, 0, 10);
        assert!(
            runs.iter()
                .map(|run| run.mask)
                .eq([0b1000, 0b1_0000, 0b10_0000])
        );
    }

    proptest! {
        #[test]
        fn every_datagram_is_in_one_run_and_receivers_keep_their_order(
            window in prop::collection::vec(
                (0..5_u16, prop_oneof![0..4_usize, 30_000..DATAGRAM_MAX]),
                0..=WINDOW,
            ),
            mask: Mask,
            alone: Mask,
        ) {
            let window: Vec<_> = window.into_iter().map(|(to, len)| datagram(to, len)).collect();
            let mask = mask & all(&window);
            let runs = grouped(&window, mask, alone, DATAGRAM_MAX);
            prop_assert_eq!(runs.iter().map(|run| run.mask).fold(0, |all, run| all ^ run), mask);
            prop_assert_eq!(runs.iter().map(Run::len).sum::<usize>(), mask.count_ones() as usize);
            let sent: Vec<_> = runs.iter().flat_map(Run::datagrams).collect();
            for to in 0..5 {
                let to = datagram(to, 0).to;
                let wanted = window
                    .iter()
                    .enumerate()
                    .filter(|(index, one)| mask >> index & 1 == 1 && one.to == to);
                let wanted: Vec<_> = wanted.map(|(_, one)| std::ptr::from_ref(one)).collect();
                let sent: Vec<_> = sent
                    .iter()
                    .filter(|one| one.to == to)
                    .map(|&one| std::ptr::from_ref(one))
                    .collect();
                prop_assert_eq!(sent, wanted);
            }
            for run in runs.iter().filter(|run| run.len() > 1) {
                let lens: Vec<_> = run.datagrams().map(|one| one.packet.len()).collect();
                let (last, full) = lens.split_last().expect("the run has several datagrams");
                prop_assert!(full.iter().all(|len| *len == lens[0]));
                prop_assert!((1..=lens[0]).contains(last));
                prop_assert!(run.datagrams().all(|one| one.to == run.first().to));
                prop_assert!(lens.iter().sum::<usize>() <= DATAGRAM_MAX);
                prop_assert_eq!(run.mask & alone, 0);
            }
        }
    }

    fn all(window: &[Outgoing]) -> Mask {
        full_mask(window.len())
    }

    fn datagram(to: u16, len: usize) -> Outgoing {
        static ZEROS: [u8; DATAGRAM_MAX] = [0; DATAGRAM_MAX];
        let to = Address::v4(Ipv4Addr::LOCALHOST, 1 + to);
        Outgoing {
            socket: SocketId(0),
            to,
            packet: Bytes::from_static(&ZEROS[..len]),
        }
    }

    proptest! {
        #[test]
        fn the_ranges_of_a_run_cover_the_buffer(
            len in 0_usize..70_000,
            segment in 0_usize..70_000,
        ) {
            let pieces: Vec<_> = segments(len, NonZeroUsize::new(segment)).collect();
            let (last, full) = pieces.split_last().expect("every buffer has a datagram");
            prop_assert_eq!(pieces[0].start, 0);
            prop_assert_eq!(last.end, len);
            prop_assert!(pieces.windows(2).all(|two| two[0].end == two[1].start));
            prop_assert!(full.iter().all(|piece| piece.len() == segment));
            prop_assert!(segment == 0 || last.len() <= segment);
            prop_assert!(len == 0 || !last.is_empty());
        }
    }
}
