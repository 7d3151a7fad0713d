//! `hovercraft cluster accept-state`: decides between the states of the replicas.

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::admin::AdminCommand;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::contact::{Contact, Options, parse_node};
use crate::output::{Failure, tell};

/// Time limit for each request to a single member, so that a dead member does not use up the
/// timeout of the whole command.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// Choose the node whose state is right, if the replicas differ and cannot decide that.
///
/// That happens if no majority agrees, or if a replica differs from a majority with another
/// program.
///
/// The node becomes the leader, and the other replicas replace their states by a snapshot of it. To
/// keep their states for an investigation, first run `hovercraft cluster backup --from` for each.
///
/// The command does not overrule a majority. To continue from a replica that differs from one, stop
/// the other nodes and run `hovercraft cluster recover`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if the replicas do not agree within the \
                        timeout.\n\nExamples:\n  hovercraft cluster accept-state 2")]
pub(super) struct Args {
    /// The node whose state is right.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let node = args.node;
    let mut contact = Contact::new(&args.options)?;
    let clock = Clock::new();
    let end = Instant::ZERO + contact.timeout;
    let membership = contact.operator.members(contact.timeout)?.membership;
    let Some((_, chosen)) = membership.of_node(node) else {
        return Err(Failure::new(format!("{node} is not a member"))
            .todo("`hovercraft status` lists the nodes."));
    };
    let chosen = contact
        .operator
        .status(chosen.addresses.requests, contact.timeout)?;
    if chosen.diverged_at.is_some() {
        let what = format!("{node} differs from a majority, which this command does not overrule");
        let todo = format!(
            "If {node} is right, stop all other nodes and run `hovercraft cluster recover {}`.",
            node.0
        );
        return Err(Failure::new(what).todo(todo));
    }
    let is_held = |at| {
        contact
            .operator
            .status(at, MEMBER_TIMEOUT)
            .is_ok_and(|status| status.is_repair_held)
    };
    if chosen.disputed_at.is_none()
        && !membership
            .members
            .values()
            .map(|of| of.addresses.requests)
            .any(is_held)
    {
        return Err(Failure::new(
            "no replica waits for a decision about its state, so nothing was changed",
        )
        .todo("`hovercraft status` shows which replicas differ."));
    }
    let transfer = AdminCommand::Transfer(node.into());
    contact
        .operator
        .carry_out(&transfer, contact.timeout, |report| {
            report.leader == Some(node)
        })?;
    let silent = loop {
        let mut differ = Vec::new();
        let mut silent = Vec::new();
        for (id, member) in &membership.members {
            let address = member.addresses.requests;
            let timeout = MEMBER_TIMEOUT.min(end.since(clock.now()));
            // The status shows whether a member that has refused or missed the command needs it.
            _ = contact.operator.command_to(
                address,
                &AdminCommand::AcceptState(node.into()),
                timeout,
            );
            match contact.operator.status(address, timeout) {
                Ok(report) if report.disputed_at.or(report.diverged_at).is_none() => {}
                Err(error) if id.node() != node => silent.push(format!("{}: {error}", id.node())),
                _ => differ.push(id.node().to_string()),
            }
        }
        if differ.is_empty() {
            break silent;
        }
        if clock.now() >= end {
            return Err(Failure::new(format!(
                "these replicas still report a difference: {}",
                differ.join(", ")
            ))
            .todo("A large state takes longer. `hovercraft status` shows the progress."));
        }
        contact.operator.pause()?;
    };
    silent.iter().for_each(tell);
    args.options.print(
        serde_json::json!({ "node": node.0 }),
        format_args!("a majority has the state of {node}"),
    );
    Ok(ExitCode::SUCCESS)
}
