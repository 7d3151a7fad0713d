use std::process::ExitCode;

use hovercraft_config::ClusterConfig;
use hovercraft_core::node::QuotaStatus;

use super::contact::{ClusterConnection, Options, no_leader_failure};
use crate::command::commit_quota;
use crate::health::{Activity, Observer, check_quota_fits_disk};
use crate::output::{Failure, tell};
use crate::reports::{describe_quota, quota_to_json};

/// Show or set the quota on the size of the tables.
///
/// Once the tables exceed the quota, writes are rejected unless the service exempts them, as it
/// should for deletes. The default is what a majority of the disks can hold, or 8 GiB without
/// disks. Only tables count, so the quota never limits a service that has none.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if no leader completes the command within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster quota\n  \
    hovercraft cluster quota 20GiB\n  \
    hovercraft cluster quota default"
)]
pub(super) struct Args {
    /// New quota, with a unit (B, KiB, MiB, GiB or TiB), or `default`.
    #[arg(value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<NewQuota>,
    #[command(flatten)]
    options: Options,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum NewQuota {
    Default,
    Bytes(u64),
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let ClusterConnection {
        ref mut operator,
        timeout,
        ref config,
    } = contact;

    let quota = match args.quota {
        Some(NewQuota::Default) => commit_quota(operator, None, timeout)?,
        Some(NewQuota::Bytes(bytes)) => commit_quota(operator, Some(bytes), timeout)?,
        None => {
            let report = operator.members(timeout / 2)?;
            let (_, leader) = report
                .leader
                .and_then(|node| report.membership.member_of(node))
                .ok_or_else(no_leader_failure)?;
            let status = operator.status(leader.addresses.requests, timeout / 2)?;
            status.quota.unwrap_or_default()
        }
    };
    args.options
        .print(quota_to_json(quota), describe_quota(quota));

    if args.quota.is_some() {
        warn_if_too_large(config, quota);
    }
    Ok(ExitCode::SUCCESS)
}

/// Warns if a node that has applied `quota` can't hold that much.
///
/// The quota is already set, so a failure to check is ignored.
fn warn_if_too_large(config: &ClusterConfig, quota: QuotaStatus) {
    let Ok(interval) = Observer::new(config).and_then(|mut observer| observer.observe()) else {
        return;
    };

    let has_applied_quota = |node: &&Activity| {
        node.now
            .quota
            .is_some_and(|applied| applied.bytes == quota.bytes)
    };
    let mut updated_nodes = interval.nodes.iter().filter(has_applied_quota);
    if let Some(finding) = updated_nodes.find_map(check_quota_fits_disk) {
        tell(format_args!("warning: {}\n{}", finding.what, finding.todo));
    }
}

/// Parses a size or `default`.
///
/// The unit is required, because a number meant as GiB but read as bytes would make the cluster
/// read-only.
fn parse_quota(text: &str) -> Result<NewQuota, &'static str> {
    if text == "default" {
        return Ok(NewQuota::Default);
    }

    let units = [("B", 0), ("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];
    let bytes = units.into_iter().find_map(|(unit, shift)| {
        let count: u64 = text.strip_suffix(unit)?.trim().parse().ok()?;
        count.checked_mul(1 << shift)
    });
    bytes
        .map(NewQuota::Bytes)
        .ok_or("expected a whole number with a unit, such as 512MiB or 20GiB, or `default`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_needs_a_unit() {
        assert_eq!(parse_quota("20GiB"), Ok(NewQuota::Bytes(20 << 30)));
        assert_eq!(parse_quota("0B"), Ok(NewQuota::Bytes(0)));
        for wrong in ["20", "GiB", "-1MiB", "20GB", "99999999TiB"] {
            assert!(parse_quota(wrong).is_err(), "{wrong}");
        }
    }
}
