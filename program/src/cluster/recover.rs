//! `hovercraft cluster recover`: continues with a single node after the loss of a majority.

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::admin::AdminCommand;
use r2p2_udp::Clock;

use super::contact::{Contact, Options, parse_node};
use super::members;
use crate::output::{Failure, tell};

/// Time for which the node's view of the leader must stay unchanged before `recover` sends its
/// command. Knowing no leader counts as a view.
const STEADY: Duration = Duration::from_secs(1);

/// LAST RESORT: continue with a single node after a majority was lost for good.
///
/// Writes that the other nodes acknowledged and this node does not have are LOST. Entries of this
/// node that were never acknowledged become part of the state. Choose the node with the longest log
/// (column `last` of `hovercraft status`), and copy its data directory first. The node must be
/// running.
///
/// The node begins a new cluster, without the other nodes. A majority of them could continue as the
/// old cluster, so keep them off. Keep their data directories too, until you are sure that nothing
/// is missing. Then start them as new members, with --join and other directories.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the node refuses: it still hears from a leader, so there is nothing to recover.\n\n\
    Examples:\n  \
        hovercraft cluster recover 1 --lose-what-others-acknowledged"
)]
pub(super) struct Args {
    /// Node that continues.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    /// Confirm that writes which only the other nodes have may be lost.
    #[arg(long, required = true)]
    lose_what_others_acknowledged: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let node = args.node;
    let known = contact.config.entry(node).map(|entry| entry.requests);
    let address = known.ok_or_else(|| Failure::usage(contact.config.no_such_node(node)))?;
    let (clock, patience) = (Clock::new(), contact.timeout);
    let end = clock.now() + patience;
    // A node also knows no leader during an election, and it follows a dead one for a moment.
    let mut status = contact.operator.status(address, patience)?;
    let mut since = clock.now();
    while clock.now().since(since) < STEADY.min(patience / 2) {
        if clock.now() >= end {
            return Err(Failure::new(format!("{node} still finds a leader from time to time, so nothing was changed"))
                .todo("Check `hovercraft cluster status`: a majority may be left."));
        }
        contact.operator.pause()?;
        let leader = status.leader;
        status = contact.operator.status(address, end.since(clock.now()).max(STEADY))?;
        if status.leader != leader {
            since = clock.now();
        }
    }
    tell(format_args!(
        "warning: asking {node} to continue alone with its log up to entry {}, of which it knows {} to be committed; later \
         writes that other nodes acknowledged are lost, and those nodes must not return with their data",
        status.last, status.commit
    ));
    contact.operator.command_to(address, &AdminCommand::Recover { node }, contact.timeout)?;
    let report = loop {
        let report = contact.operator.members_of(address, end.since(clock.now()).max(STEADY))?;
        if report.leader == Some(node) && report.membership.members.len() == 1 {
            break report;
        }
        if clock.now() >= end {
            return Err(Failure::new(format!("{node} has begun to continue alone, but does not lead yet"))
                .todo("Read its log, and wait with `hovercraft cluster wait`."));
        }
        contact.operator.pause()?;
    };
    args.options
        .print(members::to_json(&report), format_args!("{node} continues alone: {}", members::heading(&report)));
    Ok(ExitCode::SUCCESS)
}
