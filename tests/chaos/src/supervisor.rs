//! Operator and supervisor of the cluster: runs `hovercraft cluster` commands, and restarts nodes
//! that have ended.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hovercraft_core::membership::MemberRole;

use super::group::{Ended, Node};
use super::guard::View;
use super::report::FaultResult;
use super::schedule::{Kind, Target};
use super::setup::Host;
use super::testbed::Testbed;

/// Time limit of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a node that ended unexpectedly is started again.
const RESTART_AFTER: Duration = Duration::from_millis(200);
/// Time limit for a restarted node to confirm its incarnation. A paused node is asked again later.
const CONFIRMATION: Duration = Duration::from_millis(50);

/// A running `hovercraft cluster` command.
struct Job {
    kind: Kind,
    child: Child,
    what: String,
    /// Node that the command removes.
    leaving: Option<u16>,
}

/// A replacement in progress: one node joins, then another one is removed.
struct Replacement {
    new_node: u16,
    old_node: u16,
}

/// The operator's commands and the replacement that are in progress.
#[derive(Default)]
pub(super) struct Supervisor {
    jobs: Vec<Job>,
    replacement: Option<Replacement>,
}

impl Supervisor {
    /// Whether no command runs, and no replacement is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.replacement.is_none()
    }

    pub(super) fn abandon_replacement(&mut self) {
        self.replacement = None;
    }

    /// Restarts processes, collects the results of commands, and advances the replacement.
    pub(super) fn turn(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        self.supervise(testbed)?;
        self.poll_jobs(testbed)?;
        self.continue_replacement(testbed)
    }

    /// State that decides which nodes may lose their data now. `None` if the members or the leader
    /// are unknown.
    pub(super) fn view(&self, testbed: &Testbed) -> Option<View> {
        let report = testbed.watch.known()?;
        let membership = &report.membership;
        report.leader?;
        let voters = membership
            .incoming()
            .count()
            .min(membership.outgoing().count());
        let leaving = self.jobs.iter().filter(|job| job.leaving.is_some()).count();
        let lost = testbed
            .group
            .nodes
            .iter()
            .filter(|node| node.lost.is_some())
            .count();
        Some(View {
            voters,
            leaving,
            lost,
        })
    }

    pub(super) fn transfer(
        &mut self,
        testbed: &mut Testbed,
        to: Option<Target>,
    ) -> io::Result<Option<FaultResult>> {
        let Some(target) = to else {
            return self.command(testbed, Kind::Transfer, &["transfer"], None);
        };
        let Some(id) = testbed.resolve(target) else {
            return Ok(Some(FaultResult::Skipped));
        };
        self.command(
            testbed,
            Kind::Transfer,
            &["transfer", &id.to_string()],
            None,
        )
    }

    pub(super) fn replace(
        &mut self,
        testbed: &mut Testbed,
        target: Target,
        announced: bool,
    ) -> io::Result<Option<FaultResult>> {
        let idle = |node: &&Node| !node.wanted && !node.leaving;
        let new_node = testbed.group.nodes.iter().find(idle).map(|node| node.id);
        let old_node = testbed
            .resolve(target)
            .filter(|id| !testbed.group.nodes[usize::from(*id) - 1].leaving);
        let (Some(new_node), Some(old_node), None) = (new_node, old_node, &self.replacement) else {
            return Ok(Some(FaultResult::Skipped));
        };
        testbed.note(&format!("replace n{old_node} by n{new_node}"));
        if announced {
            self.command(
                testbed,
                Kind::Replace,
                &["add", &new_node.to_string()],
                None,
            )?;
        }
        testbed.group.wipe(new_node)?;
        testbed.mark_as_lost(new_node);
        let node = testbed.group.node(new_node);
        node.wanted = true;
        self.replacement = Some(Replacement { new_node, old_node });
        Ok(None)
    }

    fn continue_replacement(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        let Some(replacement) = &self.replacement else {
            return Ok(());
        };
        let new_node = replacement.new_node;
        let old_node = replacement.old_node;
        if testbed.group.node(new_node).lost.is_none() && testbed.group.node(new_node).wanted {
            let may_leave = self.view(testbed).is_some_and(View::may_remove_one)
                && testbed.group.node(old_node).lost.is_none();
            self.replacement = None;
            if may_leave {
                testbed.group.node(old_node).leaving = true;
                self.command(
                    testbed,
                    Kind::Replace,
                    &["remove", &old_node.to_string()],
                    Some(old_node),
                )?;
            } else {
                testbed.report.fault(Kind::Replace, FaultResult::Skipped);
            }
        }
        Ok(())
    }

    /// Starts a `hovercraft cluster` command.
    pub(super) fn command(
        &mut self,
        testbed: &mut Testbed,
        kind: Kind,
        words: &[&str],
        leaving: Option<u16>,
    ) -> io::Result<Option<FaultResult>> {
        let what = words.join(" ");
        testbed.note(&format!("cluster {what}"));
        let mut command = Command::new(&testbed.plan.program);
        command.arg("cluster").args(words).args([
            "--timeout",
            &COMMAND_TIMEOUT.as_secs().to_string(),
            "--config",
        ]);
        command
            .arg(testbed.group.config())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        self.jobs.push(Job {
            kind,
            child: command.spawn()?,
            what,
            leaving,
        });
        Ok(None)
    }

    fn poll_jobs(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        for at in (0..self.jobs.len()).rev() {
            if self.jobs[at].child.try_wait()?.is_none() {
                continue;
            }
            let job = self.jobs.swap_remove(at);
            let output = job.child.wait_with_output()?;
            let said = String::from_utf8_lossy(&output.stderr)
                .trim()
                .replace('\n', " ");
            match output.status.code() {
                Some(0) => testbed.report.fault(job.kind, FaultResult::Done),
                Some(1) if !said.contains("panicked") => {
                    testbed.report.fault(job.kind, FaultResult::Refused);
                    testbed.note(&format!("cluster {}: {said}", job.what));
                }
                _ => testbed.violation(format!(
                    "`hovercraft cluster {}` {}: {said}",
                    job.what, output.status
                )),
            }
        }
        Ok(())
    }

    /// Handles processes that have ended, starts nodes that should run, and updates which nodes
    /// have lost their state.
    fn supervise(&self, testbed: &mut Testbed) -> io::Result<()> {
        // A removal or a leader transfer may change the leader.
        if self.replacement.is_some() || self.jobs.iter().any(|job| job.kind != Kind::Snapshot) {
            testbed.report.leaders.expect(testbed.clock.now());
        }
        for ended in testbed.group.ended() {
            has_ended(testbed, ended)?;
        }
        let now = testbed.clock.now();
        for host in testbed.group.start_wanted(now)? {
            testbed.note(&format!("start {}", host.name()));
        }
        let Some(report) = testbed.watch.known() else {
            return Ok(());
        };
        for (member, state) in &report.membership.members {
            let Some(node) = testbed
                .group
                .nodes
                .iter_mut()
                .find(|node| node.id == member.node().0)
            else {
                continue;
            };
            let incarnation = member.incarnation().0;
            if state.role != MemberRole::Voter || node.lost.is_some_and(|lost| incarnation <= lost)
            {
                continue;
            }
            if node.lost.is_some() {
                // This incarnation may have been killed after it became a voter. Only the running
                // process can confirm its own incarnation.
                let address = testbed
                    .options
                    .nodes
                    .iter()
                    .find(|(id, _)| *id == member.node())
                    .map(|(_, address)| *address);
                let status = address.map(|address| testbed.operator.status(address, CONFIRMATION));
                if !status.is_some_and(|status| {
                    status.is_ok_and(|status| status.incarnation == incarnation)
                }) {
                    continue;
                }
                (node.lost, node.was_removed) = (None, false);
                node.incarnation = incarnation;
                let line = format!("n{} is a voter as incarnation {incarnation}", node.id);
                testbed.note(&line);
                continue;
            }
            node.incarnation = node.incarnation.max(incarnation);
        }
        Ok(())
    }
}

fn has_ended(testbed: &mut Testbed, ended: Ended) -> io::Result<()> {
    let Ended {
        host,
        status,
        log_tail,
    } = ended;
    let not_before = testbed.clock.now() + RESTART_AFTER;
    if let Some(process) = testbed.group.process(host) {
        process.not_before = not_before;
        // A process that has just started does not handle SIGTERM yet, and is ended by it.
        let as_asked = status.success() || status.signal() == Some(libc::SIGTERM);
        if std::mem::take(&mut process.stopping) && as_asked {
            return Ok(());
        }
    }
    let Host::Node(id) = host else {
        testbed.violation(format!(
            "{} ended unexpectedly ({status}):\n{log_tail}",
            host.name()
        ));
        return Ok(());
    };
    let node = testbed.group.node(id);
    if node.leaving && log_tail.contains("removed") {
        (node.wanted, node.leaving, node.was_removed) = (false, false, true);
        // A later node with this id starts without any state.
        let incarnation = node.incarnation;
        node.lost = Some(node.lost.unwrap_or(incarnation));
        testbed.note(&format!("n{id} was removed and has ended"));
    } else {
        testbed.violation(format!("n{id} ended unexpectedly ({status}):\n{log_tail}"));
    }
    Ok(())
}
