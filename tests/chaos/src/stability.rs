//! End-of-round checks that the membership is stable and the replicas have converged.
//!
//! Each check describes what it saw in `observed`, for the event log.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::snapshot::MemorySnapshotStore;
use r2p2::Instant;

use super::setup::{Host, XDP};
use super::testbed::Testbed;
use crate::HANG;

/// Whether all members are running voters, and no other node is running.
pub(super) fn membership_is_stable(
    testbed: &mut Testbed,
    observed: &mut String,
) -> io::Result<bool> {
    let report = match testbed.operator.members_by_leader(Duration::from_secs(1)) {
        Ok(report) => report,
        Err(error) => {
            *observed = error.to_string();
            return Ok(false);
        }
    };
    let membership = &report.membership;
    *observed = format!(
        "{membership:?}, running {:?}, {:?}",
        testbed.group.running(),
        testbed.group.nodes
    );

    // A removal that timed out may take effect later, or never. Until then the node must keep
    // running.
    let members: BTreeSet<u16> = membership.members.keys().map(|id| id.node().0).collect();
    for id in &members {
        testbed.group.node(*id).wanted = true;
    }

    // A removed node exits by itself, unless it lost its data before it learned of the removal. It
    // then waits to be added, so stop it as an operator would.
    for id in testbed.group.running() {
        let node = testbed.group.node(id);
        if node.leaving && node.lost.is_some() && !members.contains(&id) {
            testbed.retire(id);
            testbed.log(&format!("n{id} was removed and has no data, so stop it"));
        }
    }

    let nodes = &testbed.group.nodes;
    let wanted = || nodes.iter().filter(|node| node.wanted);
    let only_voters = membership
        .members
        .values()
        .all(|member| member.role == MemberRole::Voter);
    let is_stable = !membership.is_joint()
        && only_voters
        && wanted().map(|node| node.id).eq(members.iter().copied())
        && wanted().all(|node| node.lost.is_none())
        && testbed.group.running().into_iter().eq(members);

    if is_stable {
        // No removal can still be pending.
        for node in &mut testbed.group.nodes {
            node.leaving = false;
        }
    }
    Ok(is_stable)
}

struct ReplicaState {
    id: u16,
    applied: u64,
    hash: Option<u64>,
}

pub(super) fn replicas_are_equal(testbed: &mut Testbed, observed: &mut String) -> io::Result<bool> {
    let mut states = Vec::new();
    for id in testbed.group.running() {
        let Some(address) = testbed.address_of(NodeId(id)) else {
            continue;
        };
        let status = match testbed.operator.status(address, Duration::from_millis(500)) {
            Ok(status) => status,
            Err(error) => {
                *observed = format!("n{id}: {error}");
                return Ok(false);
            }
        };

        states.push(ReplicaState {
            id,
            applied: status.applied,
            hash: status.state_hash,
        });
        if testbed.plan.setup.datapath(Host::Node(id)) == XDP
            && let Some(pid) = testbed.group.node(id).process.pid()
        {
            testbed.report.rings.record(pid, &status);
        }
    }

    let text: Vec<_> = states
        .iter()
        .map(|ReplicaState { id, applied, hash }| {
            format!("n{id} {applied} {:016x}", hash.unwrap_or(0))
        })
        .collect();
    *observed = format!("states: {}", text.join(", "));
    Ok(states.iter().all(|state| {
        state.hash.is_some() && state.applied == states[0].applied && state.hash == states[0].hash
    }))
}

/// Takes a backup from every node.
///
/// A state hash is kept up to date without reading the table files, and a read reaches only one
/// replica. For a backup, however, a node reads all its rows and compares them with its hashes.
pub(super) fn verify_tables(testbed: &mut Testbed) -> io::Result<()> {
    for id in testbed.group.running() {
        let store = &mut MemorySnapshotStore::new();
        match testbed
            .operator
            .backup(Some(NodeId(id)), store, HANG, |_, _| {})
        {
            Ok(_) => testbed.report.tables_verified += 1,
            Err(error) => testbed.violation(format!("the backup of n{id} failed: {error}")),
        }
    }
    testbed.read_logs()
}

/// Writes the status of every node to a file.
pub(super) fn save_status(testbed: &Testbed) -> io::Result<()> {
    let mut command = Command::new(&testbed.plan.program);
    command
        .args(["status", "--counters", "--json", "--config"])
        .arg(testbed.group.config())
        .stdin(Stdio::null());
    let output = command.output()?;

    let at = testbed.clock.now().since(Instant::ZERO).as_secs();
    let name = format!("status-at-{at}-s.json");
    fs::write(testbed.plan.directory.join(name), output.stdout)
}
