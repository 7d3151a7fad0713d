//! Determines the identity with which a node starts (protocol.md §7.5, §7.6).
//!
//! | log is kept | found at start | identity |
//! |---|---|---|
//! | on disk | stored data | the stored identity |
//! | on disk | an old copy of the data | the next incarnation, added by the group, if that has a leader |
//! | on disk | no data | an initial member, or with `join` a new member added by the group |
//! | in memory | no boot marker | an initial member, or with `join` a new member added by the group |
//! | in memory | a boot marker | the next incarnation, added by the group, because the votes of the last one are lost |
//! | not replicated | anything | an initial member, because there is no group in which it could have voted |
//!
//! If all members of a memory-mode group have lost their state, no group is left that could add a
//! node. Then one of the nodes starts an empty one, and the others join it.
//!
//! The group adds the node as a learner, after it has removed the node's last incarnation if that
//! is still a member. The learner becomes a voter when it has caught up.

use std::path::Path;
use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, MembersReport};
use hovercraft_core::config::Mode;
use hovercraft_core::config::OldCopy;
use hovercraft_core::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::membership::{MemberRole, Membership};
use hovercraft_core::service::Versions;
use hovercraft_core::storage::{StorageError, io_error};
use r2p2::Address;

use super::boot_marker::BootMarkers;
use super::fit::check_first_start;
use super::old_copy;
use super::survey::{Account, Answering, Evidence, Survey};
use crate::client::{Operator, OperatorError};
use crate::config::{ClusterConfig, Durability, NodeEntry};
use crate::network::host;
use crate::node::error::{JoinGroupError, StartError};
use crate::storage::{DiskStorage, Safety, store_config};
use crate::system::entropy;
use r2p2_seal::Secret;
use r2p2_udp::Clock;

/// A store, and the cluster to which it belongs.
type ClusterStore = (DiskStorage, ClusterId);

/// The identity of a node without data, the membership with which its log begins, and its cluster.
type Admission = (MemberId, Membership, ClusterId);

/// Time to look for a leader before a node without state asks again whether the other members have
/// lost theirs.
const ATTEMPT: Duration = Duration::from_millis(300);

/// Identity of a starting node in its group.
pub(crate) struct Startup {
    pub(crate) member: MemberId,
    /// Number that tells this copy of the node's state from any other. It is drawn at random for
    /// each store, or for each process without a store.
    pub(crate) boot_id: u64,
    /// The membership with which the node's log begins.
    pub(crate) membership: Membership,
    /// The cluster that has added this node; unknown if it was not added just now.
    pub(crate) cluster: ClusterId,
    /// Set if the storage is an old copy, and the group has no leader that could add the node.
    pub(crate) old_copy: Option<OldCopy>,
    /// The node's boot markers. Only a replicated node in memory mode has them.
    pub(crate) markers: Option<BootMarkers>,
}

/// Determines the node's identity, and opens or creates its journal if it is durable. With
/// `secrets`, other nodes have to prove that they belong to the cluster.
///
/// A node without data first checks that its program, which has `versions`, fits the cluster.
pub(crate) fn determine(
    config: &ClusterConfig,
    entry: &NodeEntry,
    versions: &Versions,
    secrets: &[Secret],
) -> Result<(Startup, Option<DiskStorage>), StartError> {
    let group = GroupId(config.group);
    let node = entry.node();
    match config.durability {
        Durability::Memory if config.mode == Mode::Unreplicated => {
            let (member, membership) = (entry.member(), config.first_membership());
            let (boot_id, cluster) = (entropy::draw(), ClusterId::UNKNOWN);
            Ok((Startup { member, boot_id, membership, cluster, old_copy: None, markers: None }, None))
        }
        Durability::Memory => {
            let markers = boot_markers(config, entry);
            markers.prepare()?;
            let last = markers.last_incarnation();
            let boot_id = entropy::draw();
            let (member, membership, cluster) = match last {
                None if !entry.join && !entry.new => initial_member(config, entry, versions)?,
                last => {
                    let newest = markers.membership()?.unwrap_or_else(|| config.first_membership());
                    let account = Account { group, node, process: boot_id, new: entry.new, newest };
                    join_or_start_empty(config, entry, versions, last, &account, secrets)?
                }
            };
            markers.create(member.incarnation(), boot_id)?;
            markers.write_membership(&membership)?;
            Ok((Startup { member, boot_id, membership, cluster, old_copy: None, markers: Some(markers) }, None))
        }
        Durability::Os | Durability::Sync => {
            let safety = if config.durability == Durability::Sync { Safety::Synced } else { Safety::Written };
            let path = config.node_dir(node)?;
            crate::storage::check_trusted(&path)?;
            let (replaced, old_copy) = replace_old_copy(config, entry, versions, &path, safety)?;
            let opened = match replaced {
                Some(replaced) => Some(replaced),
                None => DiskStorage::open(&path, group, node, &store_config(safety))?
                    .map(|storage| (storage, ClusterId::UNKNOWN)),
            };
            let (storage, cluster) = match opened {
                Some(opened) => opened,
                None => {
                    let (member, membership, cluster) = match entry.join {
                        false => initial_member(config, entry, versions)?,
                        true => join(config, entry, versions)?,
                    };
                    (DiskStorage::create(&path, group, member, &membership, &store_config(safety))?, cluster)
                }
            };
            let identity = storage.identity();
            let membership =
                identity.membership.clone().map(|membership| with_configured_addresses(membership, config));
            let membership = membership.unwrap_or_else(|| config.first_membership());
            let (member, boot_id) = (identity.member, identity.boot_id);
            Ok((Startup { member, boot_id, membership, cluster, old_copy, markers: None }, Some(storage)))
        }
    }
}

/// The identity of a node that starts as an initial member, if its program fits the running nodes.
fn initial_member(config: &ClusterConfig, entry: &NodeEntry, versions: &Versions) -> Result<Admission, StartError> {
    check_first_start(config, entry.node(), versions)?;
    Ok((entry.member(), config.first_membership(), ClusterId::UNKNOWN))
}

/// The boot markers of a node in memory mode.
pub(super) fn boot_markers(config: &ClusterConfig, entry: &NodeEntry) -> BootMarkers {
    let (group, node) = (GroupId(config.group), entry.node());
    let directory = config.runtime_dir();
    // A node with a name must find its markers at any address.
    let named = config.names.of_node(node).and_then(|names| host::placeholder(&names.peers).ok());
    BootMarkers { directory, group, node, address: named.unwrap_or(entry.peers) }
}

/// Replaces the addresses of the initial members by those in the configuration.
///
/// A cluster may move to other addresses as long as its membership has not changed. After the first
/// change, the log defines the addresses.
fn with_configured_addresses(mut membership: Membership, config: &ClusterConfig) -> Membership {
    if membership.epoch == config.first_membership().epoch {
        for (id, member) in &mut membership.members {
            if let Some(entry) = config.entry(id.node()) {
                member.addresses = entry.addresses();
            }
        }
    }
    membership
}

/// Asks the group to add this node. If all members have lost their state, the cluster starts empty:
/// one node starts it, and the others join it.
fn join_or_start_empty(
    config: &ClusterConfig,
    entry: &NodeEntry,
    versions: &Versions,
    last: Option<Incarnation>,
    account: &Account,
    secrets: &[Secret],
) -> Result<Admission, StartError> {
    let node = entry.node();
    let why = reason(config, node, last);
    tracing::info!(%node, "{why}; asking the group to add it");
    let _answering = Answering::start(entry.local(entry.peers), account, secrets).inspect_err(|error| {
        tracing::warn!(%node, %error, "cannot listen for TCP connections at {}, so no node can ask this one", entry.peers);
    });
    let host_names = config.names.with_members(&account.newest, node);
    let (clock, mut evidence, mut announced) = (Clock::new(), Evidence::default(), None);
    let end = clock.now() + Duration::from_millis(config.timing.join_timeout_ms);
    let mut operator = Operator::connect(&config.client_options()).map_err(JoinGroupError::Connect)?;
    loop {
        let error = match operator.members_by_leader(ATTEMPT) {
            Ok(report) => return add(config, entry, versions, last, &why, &mut operator, report),
            Err(error) => error,
        };
        // Members that start at the same time may get their addresses only now.
        let found = host_names.look_up().nodes;
        let unnamed = config.nodes.iter().filter(|entry| !found.contains_key(&entry.node())).map(|entry| entry.peers);
        let configured: Vec<Address> =
            found.values().filter_map(|all| Some(all.first()?.peers)).chain(unnamed).collect();
        let survey = Survey::ask(account, entry.peers, &configured, secrets);
        let starter = evidence.add(clock.now(), &survey);
        if starter.is_some() && starter != announced {
            announced = starter;
            let unreachable = names(&survey.unreachable());
            tracing::warn!(
                %node, starter = starter.map(|starter| starter.0), unreachable,
                "no member has the state of the cluster any more, so the cluster starts again, empty"
            );
        }
        if starter == Some(node) {
            let after = last.unwrap_or(Incarnation(0));
            let (member, membership) = survey.newest.started_empty(node, entry.addresses(), after);
            return Ok((member, membership.awaiting(survey.waiting_beside(node)), ClusterId::UNKNOWN));
        }
        if clock.now() < end {
            continue;
        }
        let survey = evidence.confirmed().unwrap_or(&survey);
        let (unreachable, source) = (survey.unreachable(), Box::new(error));
        return Err(StartError::JoinGroup(if survey.running.is_empty() && !unreachable.is_empty() {
            JoinGroupError::Unreachable { why, unreachable: names(&unreachable) }
        } else if entry.new && !survey.running.is_empty() {
            let running: Vec<_> = survey.running.iter().map(ToString::to_string).collect();
            JoinGroupError::StillRunning { why, running: running.join(", "), source }
        } else {
            JoinGroupError::Refused { why, source }
        }));
    }
}

fn names(nodes: &[(NodeId, Address)]) -> String {
    nodes.iter().map(|(node, at)| format!("{node} at {at}")).collect::<Vec<_>>().join(", ")
}

/// Explains for messages why the group has to add the node. `last` is the node's highest
/// incarnation with a boot marker.
fn reason(config: &ClusterConfig, node: NodeId, last: Option<Incarnation>) -> String {
    match last {
        None => format!("node {node} has to join group {}", config.group),
        Some(last) => format!(
            "node {node} has already run as incarnation {} and has lost the votes and log of that incarnation, because \
             it keeps them in memory, so it has to join the group as a new incarnation (protocol.md §7.5)",
            last.0
        ),
    }
}

/// If the data in `path` is marked as an old copy, lets the group add the node as its next
/// incarnation, and returns a new storage for it. If the group has no leader, the node starts with
/// the old copy, and the second value says why it takes no part in elections.
fn replace_old_copy(
    config: &ClusterConfig,
    entry: &NodeEntry,
    versions: &Versions,
    path: &Path,
    safety: Safety,
) -> Result<(Option<ClusterStore>, Option<OldCopy>), StartError> {
    let (group, node) = (GroupId(config.group), entry.node());
    let Some((last, proof)) = old_copy::read(path)? else { return Ok((None, None)) };
    match DiskStorage::open(path, group, node, &store_config(safety)) {
        Err(error @ StorageError::InUse(_)) => return Err(error.into()),
        // The process that has replaced the copy has died before it could remove the mark.
        Ok(Some(storage)) if storage.identity().member.incarnation() > last => {
            old_copy::remove(path).map_err(|error| io_error(&error))?;
            return Ok((None, None));
        }
        _ => {}
    }
    let why = format!(
        "the data of node {node} is an old copy, so it has to join group {} as a new incarnation (protocol.md §7.5)",
        config.group
    );
    tracing::info!(%node, "{why}; asking the group to add it");
    let mut operator = Operator::connect(&config.client_options()).map_err(JoinGroupError::Connect)?;
    let added = match operator.members_by_leader(ATTEMPT) {
        Ok(report) => add(config, entry, versions, Some(last), &why, &mut operator, report),
        Err(source) => Err(JoinGroupError::Refused { why, source: Box::new(source) }.into()),
    };
    let (member, membership, cluster) = match added {
        Ok(added) => added,
        Err(error) if error.is_misfit() => return Err(error),
        Err(error) => {
            tracing::warn!(%node, %error, "the node waits until the group has a leader");
            return Ok((None, Some(proof)));
        }
    };
    let aside = old_copy::set_aside(path, last, safety)?;
    tracing::warn!(%node, "the old copy of the node's data is in {}; nothing uses it any more", aside.display());
    let storage = DiskStorage::create(path, group, member, &membership, &store_config(safety))?;
    old_copy::remove(path).map_err(|error| io_error(&error))?;
    Ok((Some((storage, cluster)), None))
}

/// Asks the group to add this node, which has no data on its disk.
fn join(config: &ClusterConfig, entry: &NodeEntry, versions: &Versions) -> Result<Admission, StartError> {
    let why = reason(config, entry.node(), None);
    tracing::info!(node = %entry.node(), "{why}; asking the group to add it");
    let mut operator = Operator::connect(&config.client_options()).map_err(JoinGroupError::Connect)?;
    match operator.members_by_leader(Duration::from_millis(config.timing.join_timeout_ms)) {
        Ok(report) => add(config, entry, versions, None, &why, &mut operator, report),
        Err(source) => Err(JoinGroupError::Refused { why, source: Box::new(source) }.into()),
    }
}

/// Has the leader, which sent `report`, add this node as an incarnation after `last`. The
/// membership stays as it is if the program does not fit the leader's service.
fn add(
    config: &ClusterConfig,
    entry: &NodeEntry,
    versions: &Versions,
    last: Option<Incarnation>,
    why: &str,
    operator: &mut Operator,
    report: MembersReport,
) -> Result<Admission, StartError> {
    let node = entry.node();
    let patience = Duration::from_millis(config.timing.join_timeout_ms);
    let refused = |source| JoinGroupError::Refused { why: why.to_owned(), source: Box::new(source) };
    let in_force = operator.service(patience).map_err(refused)?;
    versions.check(&in_force).map_err(StartError::Misfit)?;
    let MembersReport { membership, lived: started, .. } = report;
    // An operator may have added this node as a learner before its first start. Then it takes that
    // incarnation.
    let known = match membership.of_node(node) {
        Some((id, member)) if matches!(member.role, MemberRole::Learner { .. }) && !started.contains(&id) => {
            id.incarnation().0 - 1
        }
        Some((id, _)) => id.incarnation().0,
        None => membership.removed.get(&node).map_or(0, |removed| removed.0),
    };
    let after = Incarnation(last.map_or(0, |last| last.0).max(known));
    let command = AdminCommand::Add { node, addresses: entry.addresses(), after, learner: entry.learner };
    let added =
        |membership: &Membership| membership.of_node(node).map(|(id, _)| id).filter(|id| id.incarnation() > after);
    let done = operator.carry_out(&command, patience, |report| added(&report.membership).is_some());
    let report = done.map_err(refused)?;
    let member = added(&report.membership).ok_or_else(|| refused(OperatorError::NotCommitted))?;
    tracing::info!(%node, ?member, epoch = report.membership.epoch, "the group has added the node");
    Ok((member, report.membership, report.cluster))
}
