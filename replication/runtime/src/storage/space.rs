//! Operator messages about small or full disks.

use std::path::{Path, PathBuf};

use hovercraft_core::storage::DiskSpace;
use hovercraft_storage::directory::{SNAPSHOTS, STALE_STORE};
use hovercraft_storage::tables::{DAMAGED, SUFFIX};

use super::files;

/// A new data directory's file system is smaller than [`DiskSpace::SIZE_MIN`].
#[derive(Debug, thiserror::Error)]
#[error(
    "the disk of {} is too small: its file system has {} MiB, and the minimum is {} MiB. Choose a \
     `data_dir` on a larger disk",
    directory.display(), size >> 20, DiskSpace::SIZE_MIN >> 20
)]
pub struct DiskTooSmall {
    directory: PathBuf,
    size: u64,
}

/// Checks that the disk of `directory`, which need not exist yet, is large enough for a node. A
/// disk that reports no size passes.
pub fn check_disk_size(directory: &Path) -> Result<(), DiskTooSmall> {
    match measure(directory) {
        Some(DiskSpace { size, .. }) if size < DiskSpace::SIZE_MIN => Err(DiskTooSmall {
            directory: directory.to_owned(),
            size,
        }),
        _ => Ok(()),
    }
}

/// Describes a full disk: how much space is missing, and which files may be deleted.
pub fn describe_full_disk(directory: &Path) -> String {
    let mut text = format!("The data directory is {}.", directory.display());
    if let Some(space) = measure(directory) {
        text += &format!(" Its disk has {} bytes free", space.available);
        text += &match space.reserve().saturating_sub(space.available) {
            0 => " now; also check its inodes and the disk quota of this user.".to_owned(),
            missing => {
                format!(
                    ": {} bytes short of the floor, and {missing} short of the reserve.",
                    space.shortfall_for(0)
                )
            }
        };
    }

    text + &describe_set_aside(directory, false)
}

/// Returns one sentence for each file that the node no longer needs. With `has_lost_state`, that
/// includes all its tables.
pub(crate) fn describe_set_aside(directory: &Path, has_lost_state: bool) -> String {
    let mut text = String::new();
    for directory in [directory, &directory.join(SNAPSHOTS)] {
        for name in files().list(directory).unwrap_or_default() {
            let is_set_aside = name.starts_with(STALE_STORE) || name == DAMAGED;
            let is_obsolete_table = has_lost_state && name.ends_with(SUFFIX);
            if is_set_aside || is_obsolete_table {
                let path = directory.join(name);
                text += &format!(
                    " {} was set aside, and may be deleted if the other members are intact.",
                    path.display()
                );
            }
        }
    }
    text
}

fn measure(directory: &Path) -> Option<DiskSpace> {
    let existing = directory.ancestors().find(|path| path.exists());
    files().space(existing.unwrap_or(Path::new(".")))
}
