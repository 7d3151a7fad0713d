//! Ends a round: heals all faults, waits until clients get replies, collects their records, and
//! waits until the members are stable and all replicas have the same state.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_commands::checked::Record;
use hovercraft_core::NodeId;
use hovercraft_core::membership::MemberRole;
use r2p2::Instant;

use super::run::Chaos;
use super::setup::Host;

/// Number of replies that every client must get after healing.
const ANSWERED_AGAIN: u64 = 20;

impl Chaos {
    pub(super) fn heal(&mut self) -> io::Result<()> {
        self.note("heal all faults");
        self.undo_due(Instant::FAR_FUTURE)?;
        let hosts = self.links.clear();
        self.filter(&hosts)?;
        self.group.clear_start_delays(self.clock.now());
        Ok(())
    }

    /// Waits until all clients get replies, collects their records, and waits until all replicas
    /// are equal.
    pub(super) fn wait_until_stable(&mut self) -> io::Result<Record> {
        let before = self.load.answered();
        let healed = self.clock.now();
        let served = self.until("some clients still get no replies", |chaos| {
            let now = chaos.load.answered();
            Ok(now.iter().zip(&before).all(|(now, before)| *now >= before + ANSWERED_AGAIN))
        })?;
        self.report.longest_recovery = self.report.longest_recovery.max(self.clock.now().since(healed));
        let commands = self.until("a cluster command or a node replacement has not ended", |chaos| {
            Ok(chaos.jobs.is_empty() && chaos.replacement.is_none())
        })?;
        // A replacement that hangs is reported once, and must not prevent later ones.
        self.replacement = None;
        self.load.pause();
        let mut record = Record::default();
        self.until("some clients still have operations in flight", |chaos| Ok(chaos.load.collect(&mut record)))?;
        let mut last = String::new();
        let settled =
            served && commands && self.until("the membership is not stable", |chaos| chaos.settled(&mut last))?;
        if !settled {
            self.note(&last);
        }
        let mut last = String::new();
        if settled && self.until("the replicas have different states", |chaos| chaos.replicas_are_equal(&mut last))? {
            self.report.equal_states += 1;
            self.note(&last);
        } else {
            self.note(&last);
            self.keep_status()?;
        }
        self.read_logs()?;
        Ok(record)
    }

    /// Whether all members are voters and run, and no other node runs.
    fn settled(&mut self, last: &mut String) -> io::Result<bool> {
        let report = match self.operator.members_by_leader(Duration::from_secs(1)) {
            Ok(report) => report,
            Err(error) => {
                *last = error.to_string();
                return Ok(false);
            }
        };
        let membership = &report.membership;
        *last = format!("{membership:?}, running {:?}, {:?}", self.group.running(), self.group.nodes);
        // A removal that timed out may still take effect later, or never. Until then the node is a
        // member and must run.
        let members: BTreeSet<u16> = membership.members.keys().map(|id| id.node().0).collect();
        for id in &members {
            self.group.node(*id).wanted = true;
        }
        let wanted = self.group.nodes.iter().filter(|node| node.wanted).map(|node| node.id);
        let settled = !membership.is_joint()
            && membership.members.values().all(|member| member.role == MemberRole::Voter)
            && wanted.eq(members.iter().copied())
            && self.group.nodes.iter().all(|node| !node.wanted || node.lost.is_none())
            && self.group.running().into_iter().eq(members);
        if settled {
            // No removal is pending any more.
            for node in &mut self.group.nodes {
                node.leaving = false;
            }
        }
        Ok(settled)
    }

    fn replicas_are_equal(&mut self, last: &mut String) -> io::Result<bool> {
        let mut states = Vec::new();
        for id in self.group.running() {
            let Some((_, address)) = self.options.nodes.iter().find(|(node, _)| *node == NodeId(id)) else { continue };
            match self.operator.status(*address, Duration::from_millis(500)) {
                Ok(status) => states.push((id, status.applied, status.state_hash)),
                Err(error) => {
                    *last = format!("n{id}: {error}");
                    return Ok(false);
                }
            }
        }
        let text: Vec<_> =
            states.iter().map(|(id, applied, hash)| format!("n{id} {applied} {:016x}", hash.unwrap_or(0))).collect();
        *last = format!("states: {}", text.join(", "));
        Ok(states.iter().all(|(_, applied, hash)| hash.is_some() && (*applied, *hash) == (states[0].1, states[0].2)))
    }

    /// Writes the status of every node to a file.
    fn keep_status(&mut self) -> io::Result<()> {
        let mut command = Command::new(&self.plan.program);
        command.args(["status", "--counters", "--json", "--config"]).arg(self.group.config()).stdin(Stdio::null());
        let output = command.output()?;
        let at = self.clock.now().since(Instant::ZERO).as_secs();
        fs::write(self.plan.directory.join(format!("status-at-{at}-s.json")), output.stdout)
    }

    /// Searches the nodes' logs for new leaders, snapshots and panics.
    pub(super) fn read_logs(&mut self) -> io::Result<()> {
        let (now, mut somebody_leads) = (self.clock.now(), false);
        for (host, line) in self.group.new_lines()? {
            let field = |name: &str| {
                let rest = &line[line.find(name)? + name.len()..];
                rest.split([' ', ',']).next()?.parse().ok()
            };
            if line.contains("panicked at") {
                self.violation(format!("{}: {line}", host.name()));
            } else if let (Host::Node(id), true) = (host, line.contains("role=Leader")) {
                somebody_leads = true;
                if field("term=").is_some_and(|term: u64| self.report.leaders.lead(now, term, id)) {
                    self.note(&format!("n{id} became the leader, which no fault explains"));
                }
            } else if line.contains("goes on from a snapshot") {
                self.report.snapshots_installed += 1;
            } else if line.contains(" node started ")
                && let Some(process) = self.group.process(host)
            {
                process.has_started = true;
            }
        }
        // The protocol permits only one leader per term.
        if let (Some(term), true) = (self.report.leaders.disputed(), somebody_leads) {
            self.violation(format!("two nodes led in term {term}"));
        }
        Ok(())
    }
}
