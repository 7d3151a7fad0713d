//! Checks and describes the backups that commands read.

use std::path::Path;
use std::time::Duration;

use hovercraft_config::keys::KeySource;
use hovercraft_core::UnixTime;
use hovercraft_runtime::storage::backups::Backup;

use crate::output::Failure;

/// Checks that the backups at `path` are signed with the key of `source`. An insecure cluster has no
/// key, so its backups pass.
pub(crate) fn verify(source: &KeySource, path: &Path) -> Result<(), Failure> {
    match (source.peek().map_err(Failure::new)?, source.path()) {
        (Some(keys), _) => keys.verify_backup(path).map_err(Failure::new),
        (None, Some(key_file)) => {
            Err(Failure::new(format!("there is no key file {} to check the backup with", key_file.display()))
                .todo("Name the key file of the cluster that was backed up with --key, or pass --trust."))
        }
        (None, None) => Ok(()),
    }
}

/// Returns the file of a backup, with its cluster, log entry, service and time.
pub(crate) fn describe(backup: &Backup) -> String {
    let label = backup.label.as_ref();
    let label = label.map(|label| format!(", service {}, written {}", label.service, utc(label.written_us)));
    let path = backup.path.display();
    format!("{path} (cluster {}, log entry {}{})", backup.cluster, backup.info.index, label.unwrap_or_default())
}

/// Formats a time in microseconds since 1970 as an RFC 3339 timestamp in UTC.
pub(crate) fn utc(micros: u64) -> String {
    (UnixTime::EPOCH + Duration::from_secs(micros / 1_000_000)).to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_are_written_in_utc() {
        assert_eq!(super::utc(1_709_210_096_999_999), "2024-02-29T12:34:56Z");
    }
}
