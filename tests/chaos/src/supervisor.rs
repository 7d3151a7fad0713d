//! Acts as the cluster's operator: runs `hovercraft cluster` commands and restarts processes.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hovercraft_core::membership::{MemberRole, Membership};

use super::group::{Exited, Node};
use super::guard::View;
use super::report::FaultResult;
use super::schedule::{Kind, Target};
use super::setup::Host;
use super::testbed::Testbed;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// How long to wait for a restarted node to confirm its incarnation. We ask again later if it's
/// paused.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(50);

/// A running `hovercraft cluster` command.
struct Job {
    kind: Kind,
    child: Child,
    arguments: String,
    /// The node being removed, if any.
    leaving: Option<u16>,
}

/// `new_node` joins first, and then `old_node` is removed.
struct Replacement {
    new_node: u16,
    old_node: u16,
}

#[derive(Default)]
pub(super) struct Supervisor {
    jobs: Vec<Job>,
    replacement: Option<Replacement>,
}

impl Supervisor {
    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.replacement.is_none()
    }

    pub(super) fn abandon_replacement(&mut self) {
        self.replacement = None;
    }

    /// Restarts processes, reaps finished commands, and advances the replacement.
    pub(super) fn turn(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        self.supervise(testbed)?;
        self.poll_jobs(testbed)?;
        self.continue_replacement(testbed)
    }

    /// Returns `None` if the membership or the leader is unknown.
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

    pub(super) fn may_lose_state(&self, testbed: &mut Testbed, id: u16) -> bool {
        // A lost node has no state left to lose.
        testbed.group.node(id).lost.is_some() || self.view(testbed).is_some_and(View::may_lose_one)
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
        let is_unused = |node: &&Node| !node.wanted && !node.leaving;
        let new_node = testbed
            .group
            .nodes
            .iter()
            .find(is_unused)
            .map(|node| node.id);
        let Some(new_node) = new_node else {
            return Ok(Some(FaultResult::Skipped));
        };
        let Some(old_node) = testbed.resolve(target) else {
            return Ok(Some(FaultResult::Skipped));
        };
        if testbed.group.node(old_node).leaving || self.replacement.is_some() {
            return Ok(Some(FaultResult::Skipped));
        }

        testbed.log(&format!("replace n{old_node} with n{new_node}"));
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
        testbed.group.node(new_node).wanted = true;
        self.replacement = Some(Replacement { new_node, old_node });
        Ok(None)
    }

    fn continue_replacement(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        let Some(Replacement { new_node, old_node }) = self.replacement else {
            return Ok(());
        };
        let joining = testbed.group.node(new_node);
        if joining.lost.is_some() || !joining.wanted {
            return Ok(());
        }

        let may_leave = self.view(testbed).is_some_and(View::may_remove_one)
            && testbed.group.node(old_node).lost.is_none();
        self.replacement = None;
        if !may_leave {
            testbed.report.fault(Kind::Replace, FaultResult::Skipped);
            return Ok(());
        }

        testbed.group.node(old_node).leaving = true;
        self.command(
            testbed,
            Kind::Replace,
            &["remove", &old_node.to_string()],
            Some(old_node),
        )?;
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
        let arguments = words.join(" ");
        testbed.log(&format!("cluster {arguments}"));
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
            arguments,
            leaving,
        });
        Ok(None)
    }

    fn poll_jobs(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        for index in (0..self.jobs.len()).rev() {
            if self.jobs[index].child.try_wait()?.is_none() {
                continue;
            }
            let job = self.jobs.swap_remove(index);
            let output = job.child.wait_with_output()?;
            let stderr = String::from_utf8_lossy(&output.stderr)
                .trim()
                .replace('\n', " ");
            match output.status.code() {
                Some(0) => testbed.report.fault(job.kind, FaultResult::Done),
                Some(1) if !stderr.contains("panicked") => {
                    testbed.report.fault(job.kind, FaultResult::Refused);
                    testbed.log(&format!("cluster {}: {stderr}", job.arguments));
                }
                _ => testbed.violation(format!(
                    "`hovercraft cluster {}` {}: {stderr}",
                    job.arguments, output.status
                )),
            }
        }
        Ok(())
    }

    /// Handles exits, and starts the processes that should be running.
    fn supervise(&self, testbed: &mut Testbed) -> io::Result<()> {
        // A removal or a leader transfer may change the leader.
        if self.replacement.is_some() || self.jobs.iter().any(|job| job.kind != Kind::Snapshot) {
            testbed.report.leaders.expect_change(testbed.clock.now());
        }

        for exited in testbed.group.exited() {
            handle_exit(testbed, exited)?;
        }
        let now = testbed.clock.now();
        for host in testbed.group.start_wanted(now)? {
            testbed.log(&format!("start {}", host.name()));
        }

        if let Some(report) = testbed.watch.known() {
            update_incarnations(testbed, &report.membership);
        }
        Ok(())
    }
}

/// Records each voter's incarnation, and detects lost nodes that have rejoined.
fn update_incarnations(testbed: &mut Testbed, membership: &Membership) {
    for (member, state) in &membership.members {
        if state.role != MemberRole::Voter {
            continue;
        }
        let id = member.node().0;
        let incarnation = member.incarnation().0;
        let address = testbed.address_of(member.node());
        let Some(node) = testbed.group.nodes.iter_mut().find(|node| node.id == id) else {
            continue;
        };
        let Some(lost) = node.lost else {
            if incarnation > node.incarnation {
                node.incarnation = incarnation;
                if testbed.plan.setup.forbids_repairs() {
                    testbed.violation(format!("n{id} gave up its data and rejoined"));
                }
            }
            continue;
        };
        if incarnation <= lost {
            continue;
        }

        // This incarnation may have been killed since it became a voter, so ask the running
        // process.
        let is_confirmed = address.is_some_and(|address| {
            let status = testbed.operator.status(address, CONFIRMATION_TIMEOUT);
            status.is_ok_and(|status| status.incarnation == incarnation)
        });
        if is_confirmed {
            node.lost = None;
            node.was_removed = false;
            node.incarnation = incarnation;
            testbed.log(&format!("n{id} is a voter as incarnation {incarnation}"));
        }
    }
}

fn handle_exit(testbed: &mut Testbed, exited: Exited) -> io::Result<()> {
    let Exited {
        host,
        status,
        log_tail,
    } = exited;
    let not_before = testbed.clock.now() + RESTART_DELAY;
    if let Some(process) = testbed.group.process(host) {
        process.not_before = not_before;
        // A process that has only just started has no SIGTERM handler yet, so the signal kills it.
        let is_graceful = status.success() || status.signal() == Some(libc::SIGTERM);
        if std::mem::take(&mut process.stopping) && is_graceful {
            return Ok(());
        }
    }

    let Host::Node(id) = host else {
        testbed.violation(format!(
            "{} exited unexpectedly ({status}):\n{log_tail}",
            host.name()
        ));
        return Ok(());
    };

    if testbed.group.node(id).leaving && log_tail.contains("removed") {
        testbed.retire(id);
        testbed.log(&format!("n{id} was removed and has exited"));
    } else {
        testbed.violation(format!("n{id} exited unexpectedly ({status}):\n{log_tail}"));
    }
    Ok(())
}
