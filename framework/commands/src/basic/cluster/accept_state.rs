use std::process::ExitCode;
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::admin::AdminCommand;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::output::{Failure, tell};

/// Per-request timeout, so that one dead member can't use up the command's timeout.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// Choose which node has the correct state when the replicas have diverged.
///
/// The replicas need this decision if they differ while they run different builds, while a missing
/// node leaves them without a majority, or before they can switch to format 2.
///
/// The chosen node becomes the leader, and the others replace their state with its snapshot. A
/// durable node keeps its former state in `disputed-state`. In memory mode, first run `hovercraft
/// cluster backup --from` for each node whose state you want to examine.
///
/// This command never overrules a majority. To continue from a replica that differs from the
/// majority, stop the other nodes and run `hovercraft cluster recover`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the replicas do not agree within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster accept-state 2"
)]
pub(super) struct Args {
    /// The node with the correct state.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    #[command(flatten)]
    options: Options,
}

/// Makes the chosen node the leader, then tells every member to accept its state until no reachable
/// member reports a difference.
pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let node = args.node;
    let mut contact = ClusterConnection::new(&args.options)?;
    let clock = Clock::new();
    let deadline = Instant::ZERO + contact.timeout;
    let membership = contact.operator.members(contact.timeout)?.membership;

    let Some((_, chosen_member)) = membership.member_of(node) else {
        return Err(Failure::new(format!("{node} is not a member"))
            .todo("`hovercraft status` lists the nodes."));
    };

    let chosen_status = contact
        .operator
        .status(chosen_member.addresses.requests, contact.timeout)?;
    if chosen_status.diverged_at.is_some() {
        let message =
            format!("{node} differs from a majority, which this command does not overrule");
        let todo = format!(
            "If {node} has the correct state, stop all other nodes and run `hovercraft cluster \
             recover {}`.",
            node.0
        );
        return Err(Failure::new(message).todo(todo));
    }

    let awaits_decision = |address| {
        contact
            .operator
            .status(address, MEMBER_TIMEOUT)
            .is_ok_and(|status| status.is_repair_held || status.fields_differ_at.is_some())
    };
    let needs_decision = chosen_status.disputed_at.is_some()
        || membership
            .members
            .values()
            .map(|member| member.addresses.requests)
            .any(awaits_decision);
    if !needs_decision {
        return Err(Failure::new(
            "no replica is waiting for a decision about its state, so nothing was changed",
        )
        .todo("`hovercraft status` shows which replicas differ."));
    }

    let transfer = AdminCommand::Transfer(node.into());
    contact
        .operator
        .command_until(&transfer, contact.timeout, |report| {
            report.leader == Some(node)
        })?;

    let unreachable = loop {
        let mut diverged = Vec::new();
        let mut unreachable = Vec::new();
        for (id, member) in &membership.members {
            let address = member.addresses.requests;
            let timeout = MEMBER_TIMEOUT.min(deadline.since(clock.now()));

            // Ignore errors: the status reveals whether the member still needs the command.
            let accept = AdminCommand::AcceptState(node.into());
            _ = contact.operator.command_to(address, &accept, timeout);
            match contact.operator.status(address, timeout) {
                Ok(report)
                    if report
                        .disputed_at
                        .or(report.diverged_at)
                        .or(report.fields_differ_at)
                        .is_none() => {}
                Err(error) if id.node() != node => {
                    unreachable.push(format!("{}: {error}", id.node()))
                }
                _ => diverged.push(id.node().to_string()),
            }
        }

        if diverged.is_empty() {
            break unreachable;
        }
        if clock.now() >= deadline {
            return Err(Failure::new(format!(
                "these replicas still report a difference: {}",
                diverged.join(", ")
            ))
            .todo(
                "Transferring a large state takes time. `hovercraft status` shows the progress.",
            ));
        }
        contact.operator.pause()?;
    };

    for line in &unreachable {
        tell(line);
    }
    args.options.print(
        serde_json::json!({ "node": node.0 }),
        format_args!("a majority has the state of {node}"),
    );
    Ok(ExitCode::SUCCESS)
}
