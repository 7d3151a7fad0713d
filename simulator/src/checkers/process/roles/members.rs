//! A leader admits, promotes and replaces members only when it may. See
//! docs/internals/protocol/membership.md#changing-the-members and
//! docs/internals/protocol/restart.md#starting-without-data.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, AdminMessage};
use hovercraft_core::membership::{HostName, MemberRole, UNCLAIMED};
use hovercraft_core::node::AdminRequest;
use hovercraft_core::{LogIndex, MemberId, Membership, Node, NodeConfig};
use prost::Message as _;
use r2p2::{Address, Instant};

use super::ELECTION_TICKS;
use super::reports::Reports;
use crate::checkers::process::rule::require;
use crate::checkers::violation::Result;

/// Checks the memberships that a process proposes.
#[derive(Debug)]
pub(super) struct Members {
    election_timeout: Duration,
    /// A learner that has been silent for longer isn't keeping up.
    silence_max: Duration,
    /// How many entries a learner may be missing when it's promoted.
    lag_max: u64,
    /// The index of the last membership that was checked or inherited.
    checked: LogIndex,
    /// The addresses at which members have answered a Locate.
    located: BTreeSet<(MemberId, Address)>,
}

/// The fields of an `add` command that decide whether it may take effect.
#[derive(prost::Message)]
struct Application {
    #[prost(uint32, tag = "1")]
    node: u32,
    #[prost(uint32, tag = "2")]
    last_incarnation: u32,
    #[prost(string, tag = "5")]
    peers: String,
    #[prost(bool, tag = "6")]
    learner: bool,
    #[prost(string, optional, tag = "7")]
    name: Option<String>,
    #[prost(fixed64, tag = "8")]
    boot_id: u64,
    #[prost(bool, tag = "9")]
    join: bool,
}

impl Members {
    pub(super) fn new(config: &NodeConfig) -> Self {
        Self {
            election_timeout: config.timing.tick * ELECTION_TICKS as u32,
            silence_max: config.timing.fresh,
            lag_max: config.limits.batch_entries_max as u64,
            checked: 0,
            located: BTreeSet::new(),
        }
    }

    pub(super) fn on_located(&mut self, member: MemberId, at: Address) {
        self.located.insert((member, at));
    }

    pub(super) fn skip_inherited(&mut self, node: &Node) {
        self.checked = node.consensus().log().membership_since();
    }

    /// Checks the leader's memberships since the last call, which `request` may have caused.
    pub(super) fn check_proposals(
        &mut self,
        now: Instant,
        node: &Node,
        reports: &Reports,
        request: Option<&AdminRequest>,
    ) -> Result {
        let log = node.consensus().log();
        let checked = std::mem::replace(&mut self.checked, log.membership_since());
        if checked == self.checked {
            return Ok(());
        }

        let memberships = Vec::from_iter(log.memberships_from(checked));
        for &[(_, before), (index, after)] in memberships.array_windows() {
            for (&id, member) in &after.members {
                if member.role == MemberRole::Joining {
                    self.check_promotion(now, node, reports, id, index)?;
                }
            }
            for old in replaced(before, after) {
                self.check_silent(now, node, reports, old)?;
            }
            if let Some(application) = request.and_then(application_in) {
                self.check_application(node, &application, before, after)?;
            }
        }
        Ok(())
    }

    fn check_promotion(
        &self,
        now: Instant,
        node: &Node,
        reports: &Reports,
        learner: MemberId,
        index: LogIndex,
    ) -> Result {
        let heard_at = reports.heard_at(learner);
        let matched = reports.matched(learner);
        let has_caught_up = heard_at.is_some_and(|at| now.since(at) <= self.silence_max)
            && matched + self.lag_max >= index - 1;
        let rule = "a learner may be promoted only while it answers and has almost all of the log \
                    (docs/internals/protocol/membership.md#changing-the-members)";
        require(has_caught_up, node, rule, || {
            format!(
                "promoted {learner:?} in entry {index} at {now:?}, although it has entry {matched} \
                 and was heard at {heard_at:?}"
            )
        })
    }

    fn check_silent(&self, now: Instant, node: &Node, reports: &Reports, old: MemberId) -> Result {
        // A new leader can't tell yet whether a member is running.
        let since = reports.heard_at(old).unwrap_or(reports.elected_at());
        let is_silent = old != node.me() && now.since(since) > self.election_timeout;
        let rule = "a member may be replaced only after an election timeout of silence \
                    (docs/internals/protocol/restart.md#starting-without-data)";
        require(is_silent, node, rule, || {
            format!("replaced {old:?} at {now:?}, which was silent only since {since:?}")
        })
    }

    /// Checks that the step from `before` to `after` does only what `application` may ask for.
    fn check_application(
        &self,
        node: &Node,
        application: &Application,
        before: &Membership,
        after: &Membership,
    ) -> Result {
        let is_applicant = |id: MemberId| u32::from(id.node().0) == application.node;
        let may_replace = |old: MemberId| {
            let has_its_address = application.peers.parse().is_ok_and(|address| {
                before.members[&old].addresses.peers == address
                    || self.located.contains(&(old, address))
            });
            let name = before.names.get(&old).map(HostName::as_str);
            let has_its_name = name.is_some() && name == application.name.as_deref();
            is_applicant(old)
                && old.incarnation().0 <= application.last_incarnation
                && (application.join || has_its_address || has_its_name)
        };
        let may_add = |new: MemberId| {
            let removed = before.removed.get(&new.node()).map_or(0, |last| last.0);
            let is_late =
                application.boot_id != UNCLAIMED && removed > application.last_incarnation;
            let promote = !application.learner;
            is_applicant(new)
                && !is_late
                && new.incarnation().0 > application.last_incarnation
                && (application.join || before.awaited.contains(&new.node()))
                && after.members[&new].role == MemberRole::Learner { promote }
        };

        let members = after.members.keys().copied();
        let mut added = members.filter(|id| !before.members.contains_key(id));
        let holds = replaced(before, after).all(may_replace) && added.all(may_add);
        let rule = "without `--join`, a process may only take its predecessor's place, and never \
                    that of a successor (docs/internals/protocol/restart.md#starting-without-data)";
        require(holds, node, rule, || {
            format!("changed {before:?} to {after:?} for {application:?}")
        })
    }
}

/// The members that start to leave so that their next incarnation can join.
fn replaced(before: &Membership, after: &Membership) -> impl Iterator<Item = MemberId> {
    let members = before.members.keys().copied();
    members.filter(|id| after.awaited.contains(&id.node()) && !before.awaited.contains(&id.node()))
}

fn application_in(request: &AdminRequest) -> Option<Application> {
    match AdminMessage::decode(&request.body).ok()? {
        AdminMessage::Command(AdminCommand::Add(application), _) => {
            Application::decode(&application.encode_to_vec()[..]).ok()
        }
        _ => None,
    }
}
