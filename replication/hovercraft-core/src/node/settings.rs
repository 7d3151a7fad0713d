//! Settings of the cluster: its id, the version of the service that it executes, and the limits
//! that determine replicated state (protocol.md §7.11, §7.12).
//!
//! The latest entry of kind [`Settings`](crate::entry::EntryKind::Settings) in the log says which
//! settings are in force, so all replicas change over at the same index. The first leader of a
//! cluster begins with those of its configuration, and draws the id.
//!
//! Every [`crate::StateMachine`] has a version. The first leader of a cluster begins with its own
//! version. Later leaders raise it when every member has reported, in its acknowledgements, that it
//! can execute the new one. A member that cannot be heard must come back or be removed first. The
//! version is never lowered. A node with an older service stops before it executes an entry of a
//! version that it does not have.

use r2p2::Instant;

use super::Node;
use super::membership_changes::CommandError;
use super::output::StopReason;
use super::peers::message_max;
use crate::entry::{Entry, EntryKind};
use crate::id::LogIndex;
use crate::message::AppendEntry;
use crate::settings::Settings;

impl Node {
    /// The settings in the latest settings entry of the log, committed or not.
    pub fn settings(&self) -> &Settings {
        self.consensus.log().settings()
    }

    /// The version of the service in the latest settings entry of the log; 0 if there is none.
    pub fn service_version(&self) -> u32 {
        self.settings().service_version
    }

    /// Proposes the first settings of a new cluster, or the highest version of the service that all
    /// members can execute. Only a leader does so.
    pub(super) fn advance_settings(&mut self, now: Instant) {
        let is_current = self.has_own_settings() && self.service_version() >= self.config.service_version;
        if is_current || !self.may_propose_settings(now) {
            return;
        }
        let current = self.settings();
        let (version, ours) = (current.service_version, self.config.service_version);
        let lowest = || self.leading.as_ref().and_then(|leading| leading.lowest_version());
        let next_version = if version == 0 || mutated!(VersionBeforeAllCan) {
            ours
        } else {
            lowest().unwrap_or(version).min(ours).max(version)
        };
        if next_version == version && self.has_own_settings() {
            return;
        }
        let mut next = if version == 0 { self.first_settings() } else { current.clone() };
        next.service_version = next_version;
        next.cluster = match self.cluster() {
            known if known.is_complete() => known,
            _ if current.cluster.is_complete() => current.cluster,
            origin => origin.drawn(self.config.cluster_seed),
        };
        if !self.has_own_settings() {
            let Some((time, date)) = self.time_of_founding(now) else { return };
            // A backup may be older than the operator's last word on the wait.
            let wait = next.history.lease_wait_s().max(self.config.settings.history.lease_wait_s());
            next.history = next.history.next(self.consensus.log().last() + 1, time, date).with_lease_wait_s(wait);
        }
        if self.propose_settings(now, &next) && next_version > version {
            tracing::info!(node = %self.config.me.node(), from = version, to = next_version, "service version");
            self.counters.versions_proposed += 1;
        }
    }

    /// Whether the settings in the log are complete and those of the cluster to which this node
    /// belongs. A leader orders nothing before.
    pub(super) fn has_own_settings(&self) -> bool {
        let (settings, cluster) = (self.settings(), self.cluster());
        settings.is_complete() && (settings.cluster == cluster || !cluster.is_complete())
    }

    /// Changes a setting, as an operator demands.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub fn change_setting(&mut self, now: Instant, name: &str, value: u64) -> Result<(), CommandError> {
        self.must_lead()?;
        let next = self.settings().with(name, value)?;
        self.change_settings(now, &next)
    }

    /// Decides that no node executes an entry on which the service panics.
    ///
    /// # Errors
    /// [`CommandError::CannotSkip`] if a member has executed the entry or may have done so, or if
    /// there is no such request. See also [`CommandError`].
    pub fn skip_entry(&mut self, now: Instant, index: LogIndex) -> Result<(), CommandError> {
        self.must_lead()?;
        let has_request_panicked = self.execution.halted == Some(index) && !self.execution.may_be_answered;
        if self.settings().skips(index) && !(has_request_panicked && self.settings().spared.contains(&index)) {
            return Ok(());
        }
        let refused = |reason: String| Err(CommandError::CannotSkip { index, reason });
        let record = self.consensus.log().get(index).filter(|_| index <= self.consensus.commit());
        if self.execution.applied >= index && !mutated!(ExecutedSkipped) {
            return refused(format!("{} has executed it", self.config.me.node()));
        }
        if self.execution.halted.is_none_or(|at| at > index) && !mutated!(ExecutedSkipped) {
            return refused("the service has not panicked on it, or before it".to_owned());
        }
        if let Some(at) = self.execution.halted.filter(|at| *at < index && self.config.has_partitions) {
            return refused(format!("a node may have answered it already; skip entry {at} first"));
        }
        if !self.can_restore_before(index) {
            return refused("no state from before it is left, so all nodes would stop".to_owned());
        }
        if record.is_none_or(|record| record.entry.kind != EntryKind::Request && self.execution.halted != Some(index)) {
            return refused("it is no committed request".to_owned());
        }
        for peer in self.roster.peers() {
            let follower = self.leading.as_ref().and_then(|leading| leading.follower(*peer));
            match follower.and_then(|follower| follower.heard.map(|_| follower.applied)) {
                None => {
                    let peer = peer.node();
                    return refused(format!(
                        "{peer} may have executed it, and does not answer; start or remove {peer}"
                    ));
                }
                Some(applied) if applied >= index && !mutated!(ExecutedSkipped) => {
                    return refused(format!("{} has executed it", peer.node()));
                }
                Some(_) => {}
            }
        }
        match self.settings().skipping(index) {
            Some(mut next) => {
                next.spared.retain(|spared| *spared != index);
                next.spared.extend(self.execution.may_be_answered.then_some(index));
                self.change_settings(now, &next)
            }
            None => refused("too many entries are skipped already".to_owned()),
        }
    }

    /// Whether this node can execute its log again without the entry at `index`. A durable node can
    /// do so at least after a restart.
    fn can_restore_before(&self, index: LogIndex) -> bool {
        let (first, at) = (self.consensus.log().first(), self.execution.halted.unwrap_or(index));
        self.config.durable || first == 1 || self.snapshots().any(|info| info.index < at && info.index + 1 >= first)
    }

    pub(super) fn change_settings(&mut self, now: Instant, next: &Settings) -> Result<(), CommandError> {
        if next == self.settings() {
            return Ok(());
        }
        if !self.has_own_settings() || !self.may_propose_settings(now) || !self.propose_settings(now, next) {
            return Err(CommandError::NotNow);
        }
        self.is_unsettled = true;
        Ok(())
    }

    /// Whether this node may propose settings now. Only one change may be under way.
    fn may_propose_settings(&self, now: Instant) -> bool {
        self.leading.is_some()
            && self.consensus.log().settings_since() <= self.consensus.commit()
            && !self.consensus.is_transferring()
            && self.persistence.is_term_safe()
            && self.heard_quorum(now, self.config.timing.election_min())
    }

    /// Proposes settings. Returns whether Raft has taken them.
    fn propose_settings(&mut self, now: Instant, next: &Settings) -> bool {
        let Some(leading) = &self.leading else { return false };
        let body = next.emit();
        let entry = Entry::settings(body.len(), leading.time(now));
        let is_proposed = self.consensus.propose(vec![AppendEntry { entry, body: Some(body) }]);
        if is_proposed {
            self.advance(now);
        }
        is_proposed
    }

    /// The settings with which this node begins a new cluster.
    fn first_settings(&self) -> Settings {
        let limits = &self.config.limits;
        Settings { reply_max: limits.reply_max, request_max: limits.request_max, ..self.config.settings.clone() }
    }

    /// Accepts requests up to the length in the latest settings. All nodes need the same limit, or
    /// some would lack the bodies of entries.
    pub(super) fn follow_request_max(&mut self) {
        let settings = self.settings();
        let request_max = settings.request_max;
        if request_max != self.request_max && settings.is_complete() {
            self.request_max = request_max;
            self.server.set_request_max(request_max);
            self.peer_packets.set_message_max(message_max(request_max));
        }
    }

    /// Whether this program has the version `needed` of the service. If not, the node stops.
    pub(super) fn can_execute(&mut self, needed: u32) -> bool {
        let has = self.config.service_version;
        if needed > has {
            self.stop(StopReason::ServiceTooOld { has, needed });
        }
        needed <= has
    }
}
