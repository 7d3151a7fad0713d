//! `hovercraft cluster recover`: continues with a single node after the loss of a majority.

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_control::admin::OperatorError;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use r2p2_udp::Clock;

use super::contact::{Contact, Options, parse_node};
use crate::output::{Failure, tell};
use crate::reports::members;

/// Time limit for the status of the other nodes. Most of them are dead.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(50);

/// LAST RESORT: continue with a single node after a majority was lost for good.
///
/// Writes that the other nodes acknowledged and this node does not have are LOST. Entries of this
/// node that were never acknowledged become part of the state. Choose the node with the longest log
/// (column `last` of `hovercraft status`), and copy its data directory first. The node must be
/// running.
///
/// The node begins a new cluster, without the other nodes. A majority of them could continue as the
/// old cluster, so keep them off. Keep their data directories too, until you are sure that nothing
/// is missing. Then start them with empty directories, and add them with `hovercraft cluster add`
/// or --join.
///
/// If no node has data any more, use `hovercraft cluster restore` with a backup. Without a backup,
/// `hovercraft cluster init` begins an empty cluster.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if any node of the group still reports a leader, so there is \
                  nothing to recover.\n\nExamples:\n  hovercraft cluster recover 1 \
                  --lose-what-others-acknowledged"
)]
pub(super) struct Args {
    /// Id of the surviving node with which the cluster continues.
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
    let clock = Clock::new();
    let end = clock.now() + contact.timeout;
    let Some(status) = contact.operator.steady_status(address, contact.timeout)? else {
        return Err(Failure::new(format!(
            "{node} still finds a leader from time to time, so nothing was changed"
        ))
        .todo("Check `hovercraft status`: a majority may be left."));
    };
    if status.leader == 0 {
        warn_of_loss(&mut contact, node, &status);
    }
    // The step cannot be undone, so its result is worth a second beyond the time limit.
    let timeout = end.since(clock.now()).max(Duration::from_secs(1));
    let Some(report) = contact
        .operator
        .recover(node, address, timeout)
        .map_err(explain)?
    else {
        return Err(Failure::new(format!(
            "{node} has begun to continue alone, but does not lead yet"
        ))
        .todo("Read its log, and wait with `hovercraft cluster wait`."));
    };
    args.options.print(
        members::to_json(&report),
        format_args!("{node} continues alone: {}", members::heading(&report)),
    );
    tell(
        "Stop the other nodes, and move their data directories aside. Then start them again, and \
         add each with `hovercraft cluster add`.",
    );
    Ok(ExitCode::SUCCESS)
}

/// Says what `node` loses by continuing alone, and names the running nodes that have more.
fn warn_of_loss(contact: &mut Contact, node: NodeId, status: &StatusReport) {
    let others = contact
        .config
        .nodes
        .iter()
        .filter(|entry| entry.id != node.0);
    let addresses: Vec<_> = others.map(|entry| entry.requests).collect();
    // The warning is no reason to keep the cluster down.
    let others = contact
        .operator
        .statuses(&addresses, OTHERS_TIMEOUT)
        .unwrap_or_default();
    loss_warnings(node, status, &others)
        .into_iter()
        .for_each(tell);
}

fn loss_warnings(node: NodeId, status: &StatusReport, others: &[StatusReport]) -> Vec<String> {
    let mut warnings = vec![format!(
        "warning: asking {node} to continue alone with its log up to entry {}, of which it knows \
         {} to be committed; later writes that other nodes acknowledged are lost, and those nodes \
         must not return with their data",
        status.last, status.commit
    )];
    for other in others
        .iter()
        .filter(|other| other.cluster == status.cluster && other.commit > status.last)
    {
        warnings.push(format!(
            "warning: n{} has committed entries up to {}, which {node} does not have. Keep its \
             data, or take a backup with `hovercraft cluster backup --from {0}`",
            other.node, other.commit
        ));
    }
    warnings
}

/// Unlike other commands, an unconfirmed recovery makes it dangerous to start the missing nodes.
fn explain(error: OperatorError) -> Failure {
    match error {
        OperatorError::Undecided(_) => {
            Failure::new("the recovery was not confirmed, and may have taken effect").todo(
                "Keep the other nodes off, and repeat this command when the node answers. If you \
                 return to the old majority instead, follow \"Late commands\" in the security \
                 guide.",
            )
        }
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_names_the_nodes_of_this_cluster_that_have_committed_more() {
        let report = |node, cluster, commit| StatusReport {
            node,
            cluster,
            commit,
            last: 20,
            ..Default::default()
        };
        let own = StatusReport {
            last: 10,
            ..report(1, 7, 8)
        };
        let warnings = loss_warnings(
            NodeId(1),
            &own,
            &[report(2, 7, 10), report(3, 7, 11), report(4, 9, 11)],
        );

        let [loss, other] = &warnings[..] else {
            panic!("{warnings:?}")
        };
        assert!(
            loss.contains("up to entry 10, of which it knows 8 to be committed"),
            "{loss}"
        );
        assert!(
            other.contains("n3 has committed entries up to 11") && other.contains("--from 3`"),
            "{other}"
        );
    }

    #[test]
    fn an_unconfirmed_recovery_says_to_keep_the_other_nodes_off() {
        let silence = || OperatorError::NoReply { asked: Vec::new() };
        let undecided = explain(OperatorError::Undecided(Box::new(silence()))).to_string();
        assert!(undecided.contains("may have taken effect"), "{undecided}");
        assert!(
            undecided.contains("Keep the other nodes off") && !undecided.contains("is safe"),
            "{undecided}"
        );
        assert!(explain(silence()).what().starts_with("no node answers"));
    }
}
