//! Checks at the end of a round that the members are stable and all replicas have the same state.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::membership::MemberRole;
use r2p2::Instant;

use super::setup::{Host, XDP};
use super::testbed::Testbed;

/// Whether all members are voters and run, and no other node runs.
pub(super) fn settled(testbed: &mut Testbed, last: &mut String) -> io::Result<bool> {
    let report = match testbed.operator.members_by_leader(Duration::from_secs(1)) {
        Ok(report) => report,
        Err(error) => {
            *last = error.to_string();
            return Ok(false);
        }
    };
    let membership = &report.membership;
    *last = format!(
        "{membership:?}, running {:?}, {:?}",
        testbed.group.running(),
        testbed.group.nodes
    );
    // A removal that timed out may still take effect later, or never. Until then the node is a
    // member and must run.
    let members: BTreeSet<u16> = membership.members.keys().map(|id| id.node().0).collect();
    for id in &members {
        testbed.group.node(*id).wanted = true;
    }
    let wanted = testbed
        .group
        .nodes
        .iter()
        .filter(|node| node.wanted)
        .map(|node| node.id);
    let settled = !membership.is_joint()
        && membership
            .members
            .values()
            .all(|member| member.role == MemberRole::Voter)
        && wanted.eq(members.iter().copied())
        && testbed
            .group
            .nodes
            .iter()
            .all(|node| !node.wanted || node.lost.is_none())
        && testbed.group.running().into_iter().eq(members);
    if settled {
        // No removal is pending any more.
        for node in &mut testbed.group.nodes {
            node.leaving = false;
        }
    }
    Ok(settled)
}

pub(super) fn replicas_are_equal(testbed: &mut Testbed, last: &mut String) -> io::Result<bool> {
    let mut states = Vec::new();
    for id in testbed.group.running() {
        let Some((_, address)) = testbed
            .options
            .nodes
            .iter()
            .find(|(node, _)| *node == NodeId(id))
        else {
            continue;
        };
        match testbed
            .operator
            .status(*address, Duration::from_millis(500))
        {
            Ok(status) => {
                states.push((id, status.applied, status.state_hash));
                if testbed.plan.setup.datapath(Host::Node(id)) == XDP
                    && let Some(pid) = testbed.group.node(id).process.pid()
                {
                    testbed.report.rings.record(pid, &status);
                }
            }
            Err(error) => {
                *last = format!("n{id}: {error}");
                return Ok(false);
            }
        }
    }
    let text: Vec<_> = states
        .iter()
        .map(|(id, applied, hash)| format!("n{id} {applied} {:016x}", hash.unwrap_or(0)))
        .collect();
    *last = format!("states: {}", text.join(", "));
    Ok(states.iter().all(|(_, applied, hash)| {
        hash.is_some() && (*applied, *hash) == (states[0].1, states[0].2)
    }))
}

/// Writes the status of every node to a file.
pub(super) fn keep_status(testbed: &Testbed) -> io::Result<()> {
    let mut command = Command::new(&testbed.plan.program);
    command
        .args(["status", "--counters", "--json", "--config"])
        .arg(testbed.group.config())
        .stdin(Stdio::null());
    let output = command.output()?;
    let at = testbed.clock.now().since(Instant::ZERO).as_secs();
    fs::write(
        testbed
            .plan
            .directory
            .join(format!("status-at-{at}-s.json")),
        output.stdout,
    )
}
