use std::process::ExitCode;
use std::time::Duration;

use hovercraft_control::admin::OperatorError;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use r2p2::Address;
use r2p2_udp::Clock;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::health::{Listening, UNREADABLE_REMEDY, describe_listening, listening_members};
use crate::output::{Failure, tell};
use crate::reports::members;

/// Timeout for the other nodes' status. It's short because most of them are dead.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a member has to accept a connection, and then to report its state. TCP repeats a lost
/// SYN after a second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// LAST RESORT: continue with a single node after permanently losing the majority.
///
/// Writes that other nodes acknowledged but this node does not have are LOST, and its own
/// unacknowledged entries become part of the state. Start all nodes that still have data, and
/// choose the one that `hovercraft status` names: it has the newest log, which is not always the
/// longest. Copy its data directory first. The node must be running.
///
/// The node starts a new cluster on its own. Keep the other nodes off, because a majority of them
/// could carry on as the old cluster, and keep their data directories until you are sure that
/// nothing is missing. Then start them with empty directories, and add them with
/// `hovercraft cluster add` or --join.
///
/// If no node has any data left, restore a backup with `hovercraft cluster restore`, or start an
/// empty cluster with `hovercraft cluster init`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if any node still reports a leader, because then there is \
    nothing to recover. Also if another member accepts TCP connections at its peer address but \
    does not report its state, because it may be serving. Run the command on a node's machine, \
    where no firewall hides those addresses.\n\n\
    Examples:\n  \
    hovercraft cluster recover 1 --lose-what-others-acknowledged"
)]
pub(super) struct Args {
    /// The surviving node to continue with.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    /// Confirm that writes held only by the other nodes may be lost.
    #[arg(long, required = true)]
    lose_what_others_acknowledged: bool,
    /// Continue even if another member accepts connections but does not report its state. If a
    /// majority is still serving, this splits the cluster in two.
    #[arg(long)]
    ignore_unreadable: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let node = args.node;
    let Some(address) = contact.config.entry(node).map(|entry| entry.requests) else {
        return Err(Failure::usage(contact.config.no_such_node(node)));
    };

    let clock = Clock::new();
    let deadline = clock.now() + contact.timeout;
    let Some(status) = contact.operator.steady_status(address, contact.timeout)? else {
        return Err(Failure::new(format!(
            "{node} still sees a leader from time to time, so nothing was changed"
        ))
        .todo("Check `hovercraft status`: a majority may still be running."));
    };

    let unreadable = unreadable_members(&mut contact, node, address)?;
    if !unreadable.is_empty() {
        let what = format!(
            "these members accept connections but do not report their state, so they may be \
             serving: {}",
            describe_listening(&unreadable)
        );
        if !args.ignore_unreadable {
            return Err(Failure::new(what)
                .means("Nothing was changed, because a recovery could split the cluster in two.")
                .todo(format!(
                    "{UNREADABLE_REMEDY} If they are really lost, stop them, or add \
                     --ignore-unreadable."
                )));
        }
        tell(format_args!("warning: {what}"));
    }

    let has_no_leader = status.leader == 0;
    if has_no_leader {
        warn_of_loss(&mut contact, node, &status);
    }

    // Recovery can't be undone, so wait at least a second for its result, even past the deadline.
    let timeout = deadline.since(clock.now()).max(Duration::from_secs(1));
    let recovered = contact
        .operator
        .recover(node, address, timeout)
        .map_err(recovery_failure)?;
    let Some(report) = recovered else {
        return Err(Failure::new(format!(
            "{node} is continuing alone, but is not the leader yet"
        ))
        .todo("Check its log, and wait for it with `hovercraft cluster wait`."));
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

/// Returns the other members that are running, but don't report their state.
///
/// Fails if one reports a leader, because it may be too slow for the recovery's own check.
fn unreadable_members(
    contact: &mut ClusterConnection,
    node: NodeId,
    address: Address,
) -> Result<Vec<Listening>, OperatorError> {
    let own = contact.operator.members_of(address, contact.timeout)?;
    let mut listening = listening_members(
        &contact.config,
        Some(&own.membership),
        &[(node, address)],
        PROBE_TIMEOUT,
    );

    let mut readable = Vec::new();
    for member in &listening {
        let Ok(report) = contact.operator.status(member.requests, PROBE_TIMEOUT) else {
            continue;
        };
        if report.leader != 0 && report.cluster == own.cluster.0 {
            return Err(OperatorError::HasLeader {
                address: member.requests,
                leader: NodeId(report.leader as u16),
            });
        }
        readable.push((report.node, member.requests));
    }

    // Behind NAT, a member answers at only one of its addresses.
    listening.retain(|member| {
        let is_read =
            |(id, at): &(u32, Address)| *id == u32::from(member.node) || *at == member.requests;
        !readable.iter().any(is_read)
    });
    Ok(listening)
}

/// Warns about what `node` loses by continuing alone, and lists running nodes that are ahead of it.
fn warn_of_loss(contact: &mut ClusterConnection, node: NodeId, status: &StatusReport) {
    let other_nodes = contact
        .config
        .nodes
        .iter()
        .filter(|entry| entry.id != node.0);
    let addresses: Vec<_> = other_nodes.map(|entry| entry.requests).collect();

    // Failing to produce a warning mustn't keep the cluster down.
    let other_statuses = contact
        .operator
        .statuses(&addresses, OTHER_NODES_TIMEOUT)
        .unwrap_or_default();
    for warning in loss_warnings(node, status, &other_statuses) {
        tell(warning);
    }
}

fn loss_warnings(node: NodeId, status: &StatusReport, others: &[StatusReport]) -> Vec<String> {
    let mut warnings = vec![format!(
        "warning: asking {node} to continue alone with its log up to entry {}, of which it knows \
         {} to be committed; later writes that other nodes acknowledged are lost, and those nodes \
         must not return with their data",
        status.last_readable(),
        status.commit
    )];

    for other in others
        .iter()
        .filter(|other| other.cluster == status.cluster)
    {
        if other.commit > status.last_readable() {
            warnings.push(format!(
                "warning: n{} has committed entries up to {}, which {node} does not have. Keep its \
                 data, or take a backup with `hovercraft cluster backup --from {0}`",
                other.node, other.commit
            ));
        } else if other.recovery_rank() > status.recovery_rank() {
            warnings.push(format!(
                "warning: n{} has a newer log, which may hold acknowledged writes that {node} does \
                 not have. Keep its data",
                other.node
            ));
        }
    }
    warnings
}

/// Converts a recovery error into a message.
///
/// An unconfirmed recovery gets its own advice, because the usual advice to start the missing nodes
/// is dangerous here.
fn recovery_failure(error: OperatorError) -> Failure {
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
            last: commit,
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
    fn the_warning_names_a_log_that_ends_in_a_later_term_but_not_a_longer_older_one() {
        let report = |node, last_term, last| StatusReport {
            node,
            last,
            last_term,
            ..Default::default()
        };
        let others = [report(2, 3, 11), report(3, 1, 13)];
        let warnings = loss_warnings(NodeId(1), &report(1, 2, 12), &others);

        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[1].contains("n2 has a newer log"), "{warnings:?}");
    }

    #[test]
    fn an_unconfirmed_recovery_says_to_keep_the_other_nodes_off() {
        let silence = || OperatorError::NoReply { asked: Vec::new() };
        let undecided = recovery_failure(OperatorError::Undecided(Box::new(silence()))).to_string();
        assert!(undecided.contains("may have taken effect"), "{undecided}");
        assert!(
            undecided.contains("Keep the other nodes off") && !undecided.contains("is safe"),
            "{undecided}"
        );
        assert!(
            recovery_failure(silence())
                .what()
                .starts_with("no node answers")
        );
    }
}
