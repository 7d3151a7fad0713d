//! The limit on the size of the tables (docs/internals/protocol/upgrades.md#quota).

use crate::storage::DiskSpace;

/// The size of the tables above which the leader refuses writes, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quota {
    /// The operator's value, which takes precedence.
    pub explicit: Option<u64>,
    /// The default, derived from the voters' disk sizes.
    pub derived: Option<u64>,
}

impl Quota {
    /// The default for a cluster without disks.
    pub const WITHOUT_DISKS: u64 = 8 << 30;

    /// The effective quota.
    #[inline]
    pub fn bytes(self) -> u64 {
        self.explicit
            .or(self.derived)
            .unwrap_or(Self::WITHOUT_DISKS)
    }

    /// The largest default quota that a majority of the voters' disks can hold, or `None` to keep
    /// the current one.
    pub(crate) fn derive_default(
        self,
        disk_sizes: impl Iterator<Item = Option<u64>>,
    ) -> Option<Self> {
        let mut voters = 0_usize;
        let mut disk_quotas = Vec::new();
        for size in disk_sizes {
            voters += 1;
            if let Some(size) = size {
                let empty_disk = DiskSpace {
                    available: size,
                    size,
                };
                disk_quotas.push(empty_disk.quota());
            }
        }
        disk_quotas.sort_unstable();

        // The unknown disks could be the smallest or the largest, so we only get a range.
        let majority = voters / 2 + 1;
        let lower_bound = disk_quotas[disk_quotas.len().checked_sub(majority)?];
        let upper_bound = disk_quotas[voters - majority];
        let current = self.derived.unwrap_or(Self::WITHOUT_DISKS);
        let next = current.clamp(lower_bound, upper_bound);

        // Ignore changes within 1%: each costs an entry, and ZFS reports a fluctuating size.
        if self.derived.is_some() && current.abs_diff(next) <= current / 100 {
            return None;
        }

        Some(Self {
            derived: Some(next),
            ..self
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Derives a default, with all values in MiB. A size of 0 is unknown.
    fn derive(current: Option<u64>, sizes: &[u64]) -> Option<u64> {
        let quota = Quota {
            explicit: Some(7),
            derived: current.map(|current| current << 20),
        };
        let sizes = sizes.iter().map(|&size| match size {
            0 => None,
            _ => Some(size << 20),
        });
        let next = quota.derive_default(sizes)?;
        assert_eq!(next.bytes(), 7, "the operator's value stays");
        next.derived.map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_default_is_what_a_majority_can_hold() {
        assert_eq!(derive(None, &[256]), Some(64));
        assert_eq!(derive(None, &[1024, 256, 512]), Some(128));
        assert_eq!(derive(None, &[1024, 256, 512, 2048]), Some(128));
        assert_eq!(derive(Some(64), &[1024, 512, 0]), Some(128));
        assert_eq!(derive(Some(256), &[256, 256, 0]), Some(64));
    }

    #[test]
    fn silence_and_jitter_change_nothing() {
        assert_eq!(derive(None, &[256, 0, 0]), None);
        assert_eq!(derive(Some(256), &[1024, 256, 0]), None);
        assert_eq!(derive(Some(64), &[1024, 256, 0]), None);
        assert_eq!(derive(Some(256), &[1020, 1020, 1020]), None);
    }
}
