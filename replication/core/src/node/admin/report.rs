use std::sync::Arc;

use hovercraft_multicast::CounterValue;
use r2p2::Instant;

use crate::admin::{MembersReport, ServiceReport};
use crate::config::{Mode, NodeConfig};
use crate::consensus::{Consensus, Role};
use crate::id::{LogIndex, MemberId};
use crate::node::output::Outbox;
use crate::node::output::status::{
    DiskShortage, LAG_MAX, NotReady, QuotaStatus, STALL_MAX, StatusReport,
};
use crate::node::peers::Peers;
use crate::node::recovery::repair::Repair;
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::node::requests::intake::Intake;
use crate::node::requests::load::Load;
use crate::node::roles::election::Election;
use crate::node::roles::leader::Leader;
use crate::node::roles::time::Timekeeper;

pub(crate) struct Report<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) raft: &'a Consensus,
    pub(crate) leader: Option<&'a Leader>,
    pub(crate) election: &'a Election,
    pub(crate) peers: &'a Peers,
    pub(crate) intake: &'a Intake,
    pub(crate) bodies: &'a Bodies,
    pub(crate) execution: &'a Execution,
    pub(crate) time: &'a Timekeeper,
    pub(crate) load: &'a Load,
    pub(crate) out: &'a Outbox,
    /// 0 if there is no snapshot.
    pub(crate) snapshot_index: LogIndex,
    pub(crate) missing_space: Option<DiskShortage>,
    pub(crate) repair: Option<&'a Repair>,
}

impl Report<'_> {
    pub(crate) fn status(&self, now: Instant) -> StatusReport {
        let raft = self.raft;
        let log = raft.log();
        let divergence = self.execution.divergence();
        let settings = log.settings_at(raft.commit());
        let committed = raft.committed_membership();
        let cluster = self.peers.cluster();
        let build = self.config.service.own();
        let flaw = self.config.service.check_flawless().err();
        let is_unreplicated = self.config.mode == Mode::Unreplicated;

        let active = if is_unreplicated {
            build
        } else {
            &settings.service
        };
        let quota = if is_unreplicated {
            self.intake.quota().setting()
        } else {
            settings.table_quota()
        };
        let restart_index = if self.config.durable {
            self.snapshot_index
        } else {
            self.execution.applied()
        };
        let upgrade = self
            .leader
            .and_then(|leader| leader.pending_upgrade(now, self.execution.can_upgrade(), raft));
        let peers = self
            .peers
            .members()
            .iter()
            .filter_map(|member| self.leader?.status_of(now, *member));
        let values = settings.values().map(|(name, value)| CounterValue {
            name: name.to_owned(),
            value,
        });

        StatusReport {
            is_overloaded: self.load.is_overloaded(now)
                && (is_unreplicated || self.leader.is_some()),
            waits: self.load.waits(now),
            is_serving: self.is_serving(now),
            stalled_us: self.load.stalled_for(now).as_micros() as u64,
            damage: self.repair.map(Repair::damage),
            build_version: build.version(),
            build_fingerprint: build.fingerprint(),
            active_version: if is_unreplicated {
                build.version()
            } else {
                settings.service_version()
            },
            build_flaw: flaw.map(|flaw| flaw.to_string()),
            build_format: build.format().number().into(),
            active_format: active.format().number().into(),
            version_since: settings.version_since,
            is_upgrade_held: settings.is_upgrade_held,
            needs_previous_version: restart_index < settings.version_since,
            upgrade_waits: upgrade
                .filter(|upgrade| !upgrade.is_ready())
                .map(|upgrade| upgrade.to_string()),
            packet_max: self.out.packet_max() as u64,
            cluster: if cluster.is_complete() { cluster.0 } else { 0 },
            settings: if settings.is_complete() {
                values.into()
            } else {
                Vec::new()
            },
            skipped: settings.skipped.keys().copied().collect(),
            revoked: settings.revoked.clone(),
            key_epochs: self.config.key_epochs.to_bits().into(),
            quota: Some(QuotaStatus {
                bytes: quota.bytes(),
                used: self.intake.quota().used(),
                is_explicit: quota.explicit.is_some(),
            }),
            halted: self.execution.stuck_at(),
            halted_position: self.execution.halt().map_or(0, |halt| halt.position.into()),
            diverged_at: divergence.diverged_at(),
            missing_space: self.missing_space.clone(),
            is_repair_held: divergence.is_repair_held(),
            is_stale: self.peers.stale_store().is_some(),
            is_compared: divergence.has_confirmed_hash(),
            disputed_at: divergence.disputed_at(),
            fields_differ_at: divergence.fields_differ_at(),
            confirmed: divergence.confirmed(),
            difference: divergence.difference().cloned(),
            build: self.config.build,
            clock_jump_s: self.time.refused_own_s(),
            median_jump_s: self.time.refused_median_s(),
            agreed_ahead_s: self.time.agreed_ahead_s(now, self.leader),
            node: u32::from(self.config.me.node().0),
            incarnation: self.config.me.incarnation().0,
            mode: self.config.mode.name().to_owned(),
            role: self.role_name().to_owned(),
            term: raft.term(),
            leader: raft.leader().map_or(0, |leader| u32::from(leader.node().0)),
            first: log.first(),
            last: self.repair.map_or(log.last(), Repair::last_restored_index),
            last_term: self
                .repair
                .map_or(log.last_term(), Repair::last_restored_term),
            commit: raft.commit(),
            applied: self.execution.applied(),
            unordered: self.bodies.unordered().len() as u64,
            pending: self.leader.map_or(0, Leader::pending_requests) as u64,
            missing: self.bodies.missing_count() as u64,
            peers: peers.collect(),
            counters: self.counters(),
            histograms: Vec::new(),
            voters: if is_unreplicated {
                Vec::new()
            } else {
                committed
                    .voters()
                    .map(|voter| u32::from(voter.node().0))
                    .collect()
            },
            durability: String::new(),
            service: String::new(),
            group: self.config.group.0,
            state_hash: None,
            premature_pair: None,
            epoch: committed.epoch,
            election: if is_unreplicated {
                None
            } else {
                Some(self.election.status(now))
            },
            behind_us: self
                .execution
                .up_to_date_at()
                .map(|at| now.since(at).as_micros() as u64),
            not_ready: self.not_ready().map(|not_ready| not_ready.to_string()),
            boot_id: None,
            hears_data: false,
            has_heard_data: false,
            is_changing: raft.is_membership_uncommitted() || log.settings_since() > raft.commit(),
            awaited: committed.awaited.iter().map(|node| node.0.into()).collect(),
        }
    }

    fn role_name(&self) -> &'static str {
        match self.raft.role() {
            _ if self.config.mode == Mode::Unreplicated => "unreplicated",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        }
    }

    fn counters(&self) -> Vec<CounterValue> {
        let node = self
            .out
            .counters()
            .iter()
            .map(|(name, value)| CounterValue {
                name: format!("node.{name}"),
                value,
            });
        let server = self
            .intake
            .server()
            .counters()
            .iter()
            .map(|(name, value)| CounterValue {
                name: format!("server.{name}"),
                value,
            });
        node.chain(server).collect()
    }
    /// Reports the latest service version in the log, even if it is uncommitted, because the commit
    /// index lags far behind after a restart.
    pub(crate) fn service(&self) -> ServiceReport {
        let service = if self.config.mode == Mode::Unreplicated {
            self.config.service.own()
        } else {
            &self.raft.settings().service
        };

        let active = if service.version() > 0 {
            Some(Arc::clone(service))
        } else {
            None
        };
        ServiceReport { active }
    }

    pub(crate) fn ready_until(&self) -> Option<Instant> {
        if self.config.mode == Mode::Unreplicated {
            return Some(Instant::FAR_FUTURE);
        }

        let up_to_date_at = self.execution.up_to_date_at()?;
        if self.not_ready().is_some() {
            return None;
        }
        Some(up_to_date_at + LAG_MAX)
    }

    /// See [`StatusReport::is_serving`].
    fn is_serving(&self, now: Instant) -> bool {
        if self.load.stalled_for(now) >= STALL_MAX || self.execution.stuck_at().is_some() {
            return false;
        }
        if self.config.mode == Mode::Unreplicated {
            return true;
        }

        let is_healthy = matches!(
            self.not_ready(),
            None | Some(NotReady::NoVote | NotReady::Leaving)
        );
        is_healthy && self.raft.has_committed_in_term() && self.execution.up_to_date_at().is_some()
    }

    /// Whether we're out of contact with any member. Only a leader notices members that go silent.
    pub(crate) fn has_unreachable_member(&self, now: Instant) -> bool {
        let is_silent = Leader::silence_predicate(self.leader, now);
        let is_unreachable = |member| {
            self.raft.leader().is_none()
                || self.peers.boot_id(member).is_none()
                || is_silent(member)
        };
        self.peers.members().iter().copied().any(is_unreachable)
    }

    pub(crate) fn not_ready(&self) -> Option<NotReady> {
        let in_membership = |membership| NotReady::from_membership(membership, self.config.me);
        if self.config.mode == Mode::Unreplicated {
            None
        } else if self.peers.stale_store().is_some() {
            Some(NotReady::StaleStore)
        } else if let Some(repair) = self.repair {
            Some(NotReady::Damaged(repair.needed_index()))
        } else if self.execution.divergence().is_repair_held() {
            Some(NotReady::RepairHeld)
        } else if self.execution.divergence().diverged_at().is_some() {
            Some(NotReady::Diverged)
        } else if let Some(index) = self.execution.stuck_at() {
            Some(NotReady::Halted(index))
        } else if self.raft.leader().is_none() {
            Some(NotReady::NoLeader)
        } else {
            in_membership(self.raft.committed_membership())
                .or_else(|| in_membership(self.raft.membership()))
        }
    }

    pub(crate) fn members(&self) -> MembersReport {
        let leader = if self.config.mode == Mode::Unreplicated {
            Some(self.config.me)
        } else {
            self.raft.leader()
        };
        let membership = self
            .peers
            .with_verified_addresses(self.raft.committed_membership());

        MembersReport {
            group: self.config.group,
            cluster: self.peers.cluster(),
            membership,
            leader: leader.map(MemberId::node),
            term: self.raft.term(),
            config_index: self.raft.log().config_index(),
            has_later_membership: self.raft.is_membership_uncommitted(),
        }
    }
}
