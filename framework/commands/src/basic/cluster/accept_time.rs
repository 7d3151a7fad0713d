//! `hovercraft cluster accept-time`: confirms the time of day that the nodes' clocks show.

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_core::admin::AdminCommand;
use hovercraft_core::node::{CLOCK_JUMP_MAX, StatusReport};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::contact::{Contact, Options, no_leader};
use crate::output::{Failure, tell};

/// Time limit for one reply of one member, so that a dead member does not use up the timeout.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// Confirm that the clocks of the nodes are right, and set the cluster's time of day to them.
///
/// Nodes refuse a jump of their clocks by more than 30 seconds, and the cluster's time of day never
/// goes back by itself. This command overrides both. So first check `date` on the machines of the
/// nodes.
///
/// If the time goes forward, data that the service keeps until a time of day may expire. If it goes
/// back, data that was written under the wrong time lives that much longer. Timers, leases and
/// fencing tokens are not affected.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if the change is not complete within the \
                        timeout.\n\nExamples:\n  hovercraft cluster accept-time")]
pub(super) struct Args {
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let clock = Clock::new();
    let end = Instant::ZERO + contact.timeout;
    let group = contact.operator.members(contact.timeout)?;
    if group.leader.is_none() && clock.now() >= end {
        return Err(no_leader());
    }
    let membership = group.membership;
    let (reports, silent) = loop {
        let mut reports = Vec::new();
        let mut silent = Vec::new();
        for (id, member) in &membership.members {
            let address = member.addresses.requests;
            let timeout = MEMBER_TIMEOUT.min(end.since(clock.now()));
            let accepted =
                contact
                    .operator
                    .command_to(address, &AdminCommand::AcceptTime(()), timeout);
            match accepted.and_then(|_| contact.operator.status(address, timeout)) {
                Ok(report) => reports.push(report),
                Err(error) => silent.push(format!("{}: {error}", id.node())),
            }
        }
        if is_accepted(&reports) {
            break (reports, silent);
        }
        if clock.now() >= end {
            return Err(Failure::new(
                "the cluster's time of day does not follow a majority of the clocks yet",
            )
            .todo("Check `hovercraft doctor`, then repeat the command; repeating it is safe."));
        }
        contact.operator.pause()?;
    };
    silent.iter().for_each(tell);
    args.options.print(
        serde_json::json!({ "nodes": reports.iter().map(|report| report.node).collect::<Vec<_>>() }),
        "the cluster's time of day follows the clocks of the nodes",
    );
    Ok(ExitCode::SUCCESS)
}

/// Whether the cluster has adopted the new time of day after the system clocks have jumped. This
/// requires that no node still distrusts its clock. A majority of the voters must also report that
/// the cluster's time is close to their own.
fn is_accepted(reports: &[StatusReport]) -> bool {
    let is_near = |report: &&StatusReport| {
        report.unready().is_none()
            && report
                .agreed_ahead_s
                .is_none_or(|ahead| ahead.unsigned_abs() <= CLOCK_JUMP_MAX.as_secs())
    };
    let Some(voters) = reports
        .iter()
        .max_by_key(|report| report.epoch)
        .map(|report| &report.voters)
    else {
        return false;
    };
    // An unreplicated node has no voters.
    let near = reports
        .iter()
        .filter(is_near)
        .filter(|report| voters.is_empty() || voters.contains(&report.node));
    near.count() > voters.len() / 2 && !reports.iter().any(StatusReport::refuses_clock)
}
