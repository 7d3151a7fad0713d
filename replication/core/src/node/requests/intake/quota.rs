//! Compares the size of the tables with the quota. See docs/internals/protocol/upgrades.md#quota.

use crate::log::quota::Quota;
use crate::storage::DiskSpace;

#[derive(Debug, Default)]
pub(crate) struct QuotaGate {
    /// The latest setting in the log, which applies to the next entry.
    setting: Quota,
    disk: Option<DiskSpace>,
    used: u64,
}

impl QuotaGate {
    pub(crate) fn setting(&self) -> Quota {
        self.setting
    }

    pub(crate) fn set_setting(&mut self, setting: Quota) {
        self.setting = setting;
    }

    pub(crate) fn set_disk(&mut self, disk: DiskSpace) {
        self.disk = Some(disk);
    }

    pub(crate) fn set_used(&mut self, bytes: u64) {
        self.used = bytes;
    }

    /// Size of the file system in bytes.
    pub(crate) fn disk_size(&self) -> Option<u64> {
        self.disk.map(|disk| disk.size)
    }

    /// Bytes that count against the quota, as of the applied index.
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    #[inline]
    pub(crate) fn remaining(&self) -> u64 {
        self.setting.bytes().saturating_sub(self.used)
    }

    #[inline]
    pub(crate) fn is_exceeded(&self) -> bool {
        // A large restored cluster may exceed the initial quota until it has derived its default
        // from the disk size, and must not reject writes in the meantime.
        let awaits_default = || {
            self.setting == Quota::default()
                && self.disk.is_some_and(|disk| self.used <= disk.quota())
        };
        self.used > self.setting.bytes() && !awaits_default()
    }
}
