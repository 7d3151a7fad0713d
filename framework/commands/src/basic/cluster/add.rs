use std::process::ExitCode;

use hovercraft_config::look_up;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::{Addresses, NodeId};

use super::contact::{ClusterConnection, Options, parse_node};
use crate::command::run_with_dns_timeout;
use crate::output::{Failure, say};
use crate::reports::members::{self, member_name};

/// Add a node before starting it. It joins as a learner and becomes a voter once it has caught up.
///
/// Pass the node's addresses as options, or list it in the configuration with `join = true`. Then
/// start it without any data. This command is optional for a node that runs with `join = true` or
/// --join, because such a node asks to be added.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the node id or an address is in use, or the group is \
    full.\n\n\
    Examples:\n  \
    hovercraft cluster add 4\n  \
    hovercraft cluster add 4 --requests 10.0.0.4:7400 --peers 10.0.0.4:7401\n  \
    hovercraft cluster add 5 --learner         a permanent learner, which never votes"
)]
pub(super) struct Args {
    /// Id of the new node, from 1 to 255.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    /// Address and port for unicast requests from clients.
    #[arg(long, value_name = "ADDRESS", requires = "peers")]
    requests: Option<String>,
    /// Address and port for messages from other nodes.
    #[arg(long, value_name = "ADDRESS", requires = "requests")]
    peers: Option<String>,
    /// Address and port for requests that clients send to all nodes. Only needed with
    /// `fan_out = "unicast"`, and only if it differs from --requests.
    #[arg(long, value_name = "ADDRESS", requires = "requests")]
    group_requests: Option<String>,
    /// Keep the node a learner instead of promoting it to a voter.
    #[arg(long)]
    learner: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    // Resolving host names can block, so it counts against the timeout.
    let resolve = |text: &Option<String>| {
        text.as_deref()
            .map(look_up)
            .transpose()
            .map_err(Failure::usage)
    };
    let prepare = || {
        Ok((
            resolve(&args.requests)?,
            resolve(&args.peers)?,
            resolve(&args.group_requests)?,
            ClusterConnection::new(&args.options)?,
        ))
    };
    let ((requests, peers, group_requests, mut contact), remaining) =
        run_with_dns_timeout(args.options.timeout, prepare)?;
    contact.timeout = remaining;

    let node = args.node;
    let addresses = match (requests, peers) {
        (Some(requests), Some(peers)) => Addresses {
            peers,
            requests,
            group_requests,
        },
        _ => contact
            .config
            .entry(node)
            .map(|entry| entry.addresses())
            .ok_or_else(|| {
                Failure::usage(format!("the configuration has no node {node}")).todo(
                    "Add it there with `join = true`, or pass its addresses with --requests and \
                     --peers.",
                )
            })?,
    };
    let learner = args.learner
        || contact
            .config
            .entry(node)
            .is_some_and(|entry| entry.learner);

    let report = contact
        .operator
        .add(node, addresses, learner, contact.timeout)?;
    // Adding an existing member succeeds without changing its role, so check the role.
    let role = report
        .membership
        .member_of(node)
        .map(|(_, member)| member.role);
    let is_permanent_learner = role == Some(MemberRole::Learner { promote: false });
    if is_permanent_learner != learner {
        let role = if learner {
            "a voter, or will become one"
        } else {
            "a permanent learner"
        };
        return Err(
            Failure::new(format!("{node} is already a member, and it is {role}")).todo(
                "To change its role, remove it with `hovercraft cluster remove` and add it again.",
            ),
        );
    }

    if args.options.json {
        say(members::to_json(&report));
    } else if let Some((id, member)) = report.membership.member_of(node) {
        let what = match member.role {
            MemberRole::Learner { promote: true } => {
                "is a learner and becomes a voter when it has caught up"
            }
            MemberRole::Learner { promote: false } => "is a learner",
            MemberRole::Joining => "is becoming a voter",
            MemberRole::Voter | MemberRole::Leaving => "is a voter",
        };
        say(format_args!(
            "{} {what}: {}",
            member_name(id),
            members::heading(&report)
        ));
    }
    Ok(ExitCode::SUCCESS)
}
