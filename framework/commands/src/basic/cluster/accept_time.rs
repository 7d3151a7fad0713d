use std::process::ExitCode;
use std::time::Duration;

use hovercraft_core::admin::AdminCommand;
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::CLOCK_JUMP_MAX;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::contact::{ClusterConnection, Options, no_leader_failure};
use crate::output::{Failure, tell};

/// Per-request timeout, so that one dead member can't use up the command's timeout.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// Set the cluster's time of day from the nodes' clocks.
///
/// Nodes normally ignore a clock jump of more than 30 seconds, and the cluster's time of day never
/// moves backwards. This command overrides both safeguards, so check `date` on each machine first.
///
/// If the time moves forwards, data with a time-of-day expiry may expire. If it moves backwards,
/// data written under the wrong time lives that much longer. Timers, leases and fencing tokens are
/// not affected.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the change does not complete within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster accept-time"
)]
pub(super) struct Args {
    #[command(flatten)]
    options: Options,
}

/// Tells every member to accept its clock, and repeats until the cluster's time follows a majority
/// of the clocks.
pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let clock = Clock::new();
    let deadline = Instant::ZERO + contact.timeout;
    let group = contact.operator.members(contact.timeout)?;
    if group.leader.is_none() && clock.now() >= deadline {
        return Err(no_leader_failure());
    }

    let membership = group.membership;
    let (reports, unreachable) = loop {
        let mut reports = Vec::new();
        let mut unreachable = Vec::new();
        for (id, member) in &membership.members {
            let address = member.addresses.requests;
            let timeout = MEMBER_TIMEOUT.min(deadline.since(clock.now()));
            let accepted =
                contact
                    .operator
                    .command_to(address, &AdminCommand::AcceptTime(()), timeout);
            match accepted.and_then(|_| contact.operator.status(address, timeout)) {
                Ok(report) => reports.push(report),
                Err(error) => unreachable.push(format!("{}: {error}", id.node())),
            }
        }

        if is_time_accepted(&reports) {
            break (reports, unreachable);
        }
        if clock.now() >= deadline {
            return Err(Failure::new(
                "the cluster's time of day does not follow a majority of the clocks yet",
            )
            .todo("Run `hovercraft doctor`, then try again. It is safe to retry."));
        }
        contact.operator.pause()?;
    };

    for line in &unreachable {
        tell(line);
    }
    let nodes: Vec<_> = reports.iter().map(|report| report.node).collect();
    args.options.print(
        serde_json::json!({ "nodes": nodes }),
        "the cluster's time of day follows the clocks of the nodes",
    );
    Ok(ExitCode::SUCCESS)
}

/// Returns whether no node distrusts its clock, and the cluster's time is close to the clocks of a
/// majority of the voters.
fn is_time_accepted(reports: &[StatusReport]) -> bool {
    let is_clock_close = |report: &&StatusReport| {
        report.unready().is_none()
            && report
                .agreed_ahead_s
                .is_none_or(|ahead| ahead.unsigned_abs() <= CLOCK_JUMP_MAX.as_secs())
    };
    let Some(newest_report) = reports.iter().max_by_key(|report| report.epoch) else {
        return false;
    };
    let voters = &newest_report.voters;

    // An unreplicated node has no voters.
    let close_voters = reports
        .iter()
        .filter(is_clock_close)
        .filter(|report| voters.is_empty() || voters.contains(&report.node))
        .count();
    close_voters > voters.len() / 2 && !reports.iter().any(StatusReport::refuses_clock)
}
