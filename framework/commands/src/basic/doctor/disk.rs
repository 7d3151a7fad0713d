use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::storage::DiskSpace;
use hovercraft_platform::file::{create_unnamed, disk_space};
use r2p2::Instant;
use r2p2_udp::Clock;

use crate::health::Severity::{self, Critical, Warning};
use crate::health::{Finding, SYNC_LATENCY_MAX, is_nearly_full};
use crate::output::{format_duration, format_size};

/// Keeps the measurement short, since a running node may be using the disk.
const SYNCS_MAX: usize = 15;
const MEASUREMENT_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) fn check(config: &ClusterConfig) -> Vec<Finding> {
    let Some(data_dir) = &config.data_dir else {
        return Vec::new();
    };
    if config.durability() == Durability::Memory {
        return Vec::new();
    }

    // The node creates missing directories, so check the nearest one that exists.
    let directory = data_dir
        .ancestors()
        .find(|path| path.exists())
        .unwrap_or(Path::new("."));

    let write_error_finding = |error: io::Error| {
        let todo = match error.kind() {
            io::ErrorKind::StorageFull => {
                "Enlarge the disk, or delete other files on it.".to_owned()
            }
            _ => format!(
                "Make sure that {} is writable by the nodes' user and has free space.",
                data_dir.display()
            ),
        };
        let what = format!("cannot write to {}: {error}", directory.display());
        Critical.of("disk", what).todo(todo)
    };

    vec![
        check_free_space(directory).unwrap_or_else(write_error_finding),
        check_sync_latency(config, directory).unwrap_or_else(write_error_finding),
    ]
}

fn check_free_space(directory: &Path) -> io::Result<Finding> {
    let (available, size) = disk_space(directory)?;
    let what = format!(
        "{} has {} of {} left",
        directory.display(),
        format_size(available),
        format_size(size)
    );
    let space = DiskSpace { available, size };
    let low_space_advice = format!(
        "A node exits if free space drops below {}. Enlarge the disk, or delete other files on it.",
        format_size(space.floor())
    );

    Ok(if size < DiskSpace::SIZE_MIN {
        let minimum = DiskSpace::SIZE_MIN >> 20;
        Warning.of("disk", what).todo(format!(
            "A node needs a file system of at least {minimum} MiB. Enlarge the disk."
        ))
    } else if available < space.floor() {
        Critical.of("disk", what).todo(low_space_advice)
    } else if available < space.reserve() || is_nearly_full(available, size) {
        Warning.of("disk", what).todo(low_space_advice)
    } else {
        Severity::Ok.of("disk", what)
    })
}

fn check_sync_latency(config: &ClusterConfig, directory: &Path) -> io::Result<Finding> {
    let mut file = create_unnamed(directory)?;
    let clock = Clock::new();
    let mut latencies = Vec::new();
    while latencies.is_empty()
        || (latencies.len() < SYNCS_MAX && clock.now() < Instant::ZERO + MEASUREMENT_TIME_MAX)
    {
        let started = clock.now();
        file.write_all(&[0xa5; 4096])?;
        file.sync_data()?;
        latencies.push(clock.now().since(started));
    }

    latencies.sort();
    let median = latencies[latencies.len() / 2];
    let max = latencies[latencies.len() - 1];
    let what = format!(
        "a write with fdatasync takes {}, at most {}",
        format_duration(median),
        format_duration(max)
    );
    if median > SYNC_LATENCY_MAX && config.durability() == Durability::Sync {
        let todo = "Every operation waits that long. Move `data_dir` to a faster disk.";
        return Ok(Warning.of("disk", what).todo(todo));
    }
    Ok(Severity::Ok.of("disk", what))
}
