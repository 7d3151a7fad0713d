//! Injects the scheduled faults, and undoes them when they expire.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_commands::processes::Process;
use r2p2::Instant;

use super::links::{Cast, Links, Rule};
use super::namespaces::Delays;
use super::power::Power;
use super::report::FaultResult;
use super::schedule::{Between, Direction, Fault, Kind, RoleFault, Target, Timed};
use super::setup::Host;
use super::supervisor::Supervisor;
use super::testbed::Testbed;

#[derive(Clone, Copy, Debug)]
struct Losses {
    direction: Direction,
    cast: Cast,
    percent: u8,
}

enum Undo {
    Links(u64),
    Continue(Host),
    Hogs(Vec<Process>),
    RemoveDelay(Host),
}

struct ActiveFault {
    until: Instant,
    undo: Undo,
}

#[derive(Default)]
pub(super) struct Faults {
    pub(super) power: Power,
    links: Links,
    active: Vec<ActiveFault>,
}

impl Faults {
    pub(super) fn inject(
        &mut self,
        testbed: &mut Testbed,
        supervisor: &mut Supervisor,
        timed: &Timed,
    ) -> io::Result<()> {
        let result = match timed.fault {
            Fault::Kill { target, down } => kill(testbed, supervisor, target, down)?,
            Fault::KillAll { down } => kill_all(testbed, down),
            Fault::Restart { target } => {
                restart(testbed, supervisor, target).or(Some(FaultResult::Skipped))
            }
            Fault::Wipe { target, down } => wipe(testbed, supervisor, target, down)?,
            Fault::Pause { target, span } => testbed
                .resolve(target)
                .and_then(|id| self.pause(testbed, Host::Node(id), span))
                .or(Some(FaultResult::Skipped)),
            Fault::Hog { count, forks, span } => self.hog(testbed, count, forks, span)?,
            Fault::Cut {
                target,
                between,
                direction,
                cast,
                percent,
                span,
            } => match testbed.resolve(target) {
                Some(id) => {
                    let others = others(testbed, id, between);
                    let losses = Losses {
                        direction,
                        cast,
                        percent,
                    };
                    self.cut(testbed, Host::Node(id), &others, losses, span)?
                }
                None => Some(FaultResult::Skipped),
            },
            Fault::Slow {
                target,
                delay,
                span,
            } => self.add_delay(testbed, target, delay, span)?,
            Fault::Move { target } => self.move_node(testbed, target)?,
            Fault::Transfer { to } => supervisor.transfer(testbed, to)?,
            Fault::Replace { target, announced } => {
                supervisor.replace(testbed, target, announced)?
            }
            Fault::Snapshot => supervisor.command(testbed, Kind::Snapshot, &["snapshot"], None)?,
            Fault::Role { role, role_fault } => {
                self.inject_role_fault(testbed, role, role_fault)?
            }
            Fault::PowerCut(cut) => {
                self.power.begin(testbed, cut);
                None
            }
        };

        // Start the window after the fault, because killing a process can take seconds if its disk
        // is busy.
        if let Some(span) = timed.fault.leader_change_window() {
            testbed
                .report
                .leaders
                .expect_change(testbed.clock.now() + span);
        }

        // Operator commands and power cuts are counted when they finish.
        if let Some(result) = result {
            testbed.report.fault(timed.kind, result);
            if result == FaultResult::Skipped {
                testbed.log(&format!("skipped: {}", timed.fault));
            }
        }
        Ok(())
    }

    fn is_delayed(&self, host: Host) -> bool {
        self.active
            .iter()
            .any(|fault| matches!(fault.undo, Undo::RemoveDelay(other) if other == host))
    }

    fn undo_after(&mut self, testbed: &Testbed, span: Duration, undo: Undo) {
        let until = testbed.clock.now() + span;
        self.active.push(ActiveFault { until, undo });
    }

    fn move_node(&self, testbed: &mut Testbed, target: Target) -> io::Result<Option<FaultResult>> {
        let Some(id) = testbed.resolve(target) else {
            return Ok(Some(FaultResult::Skipped));
        };
        // A delay is attached to the bridge port, which a move replaces.
        if self.is_delayed(Host::Node(id)) {
            return Ok(Some(FaultResult::Skipped));
        }
        // The host briefly has no interface, and a node rightly refuses to start without one.
        let is_starting = testbed
            .group
            .process(Host::Node(id))
            .is_some_and(|process| process.is_running() && !process.has_started);
        if is_starting {
            return Ok(Some(FaultResult::Skipped));
        }

        testbed.report.leaders.expect_change(testbed.clock.now());
        let ip = testbed.namespaces.move_host(Host::Node(id))?;
        testbed.log(&format!("n{id} moved to {ip}"));
        for (node, address) in &mut testbed.options.nodes {
            if node.0 == id {
                address.set_ip(ip);
            }
        }
        Ok(Some(FaultResult::Done))
    }

    fn pause(&mut self, testbed: &mut Testbed, host: Host, span: Duration) -> Option<FaultResult> {
        testbed.log(&format!("SIGSTOP {} for {span:?}", host.name()));
        let stopped = testbed.group.process(host)?.signal(libc::SIGSTOP);
        self.undo_after(testbed, span, Undo::Continue(host));
        if !stopped {
            return None;
        }
        Some(FaultResult::Done)
    }

    fn inject_role_fault(
        &mut self,
        testbed: &mut Testbed,
        role: Host,
        role_fault: RoleFault,
    ) -> io::Result<Option<FaultResult>> {
        let done = match role_fault {
            RoleFault::Kill { down } => {
                testbed.log(&format!("kill -9 {}, down for {down:?}", role.name()));
                kill_process(testbed, role, down);
                Some(FaultResult::Done)
            }
            RoleFault::Restart => match testbed.group.process(role) {
                Some(process) if process.is_running() && !process.paused => {
                    restart_process(testbed, role)
                }
                _ => None,
            },
            RoleFault::Pause { span } => self.pause(testbed, role, span),
            RoleFault::Cut {
                direction,
                cast,
                percent,
                span,
            } => {
                let mut others: Vec<Host> = testbed.plan.setup.ids().map(Host::Node).collect();
                if role == Host::Gateway {
                    others.push(Host::Clients);
                }
                let losses = Losses {
                    direction,
                    cast,
                    percent,
                };
                self.cut(testbed, role, &others, losses, span)?
            }
        };
        Ok(done.or(Some(FaultResult::Skipped)))
    }

    fn hog(
        &mut self,
        testbed: &mut Testbed,
        count: u16,
        forks: bool,
        span: Duration,
    ) -> io::Result<Option<FaultResult>> {
        testbed.log(&format!(
            "{count} processes hog the CPU for {span:?}{}",
            if forks { " by forking" } else { "" }
        ));

        let script = if forks {
            "while :; do /bin/true; done"
        } else {
            "while :; do :; done"
        };
        let hog = || Process::spawn(Command::new("sh").args(["-c", script]).stdin(Stdio::null()));
        let hogs = (0..count).map(|_| hog()).collect::<io::Result<_>>()?;
        self.undo_after(testbed, span, Undo::Hogs(hogs));
        Ok(Some(FaultResult::Done))
    }

    fn cut(
        &mut self,
        testbed: &mut Testbed,
        host: Host,
        others: &[Host],
        losses: Losses,
        span: Duration,
    ) -> io::Result<Option<FaultResult>> {
        let Losses {
            direction,
            cast,
            percent,
        } = losses;
        let mut rules = Vec::new();
        for &other in others {
            if direction != Direction::Out {
                rules.push(Rule {
                    from: other,
                    to: host,
                    cast,
                    percent,
                });
            }
            if direction != Direction::In {
                rules.push(Rule {
                    from: host,
                    to: other,
                    cast,
                    percent,
                });
            }
        }

        let names: Vec<_> = others.iter().map(|other| other.name()).collect();
        testbed.log(&format!(
            "drop {percent} % of {cast:?} datagrams between {} and {} (direction: {direction:?}) \
             for {span:?}",
            host.name(),
            names.join(", ")
        ));

        let rule = self.links.add(rules);
        testbed.namespaces.filter(&self.links)?;
        self.undo_after(testbed, span, Undo::Links(rule));
        Ok(Some(FaultResult::Done))
    }

    fn add_delay(
        &mut self,
        testbed: &mut Testbed,
        target: Target,
        delay: Duration,
        span: Duration,
    ) -> io::Result<Option<FaultResult>> {
        let Some(id) = testbed.resolve(target) else {
            return Ok(Some(FaultResult::Skipped));
        };
        let host = Host::Node(id);
        if testbed.namespaces.delays == Delays::None || self.is_delayed(host) {
            return Ok(Some(FaultResult::Skipped));
        }

        testbed.log(&format!(
            "delay datagrams of n{id} by up to {delay:?} for {span:?}"
        ));
        testbed.namespaces.add_delay(host, delay)?;
        self.undo_after(testbed, span, Undo::RemoveDelay(host));
        Ok(Some(FaultResult::Done))
    }

    pub(super) fn heal(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        testbed.log("heal all faults");
        self.power.cancel();
        self.undo_due(testbed, Instant::FAR_FUTURE)?;
        testbed.group.clear_start_delays(testbed.clock.now());
        Ok(())
    }

    pub(super) fn undo_due(&mut self, testbed: &mut Testbed, now: Instant) -> io::Result<()> {
        while let Some(index) = self.active.iter().position(|fault| fault.until <= now) {
            match self.active.swap_remove(index).undo {
                Undo::Links(rule) => {
                    self.links.remove(rule);
                    testbed.namespaces.filter(&self.links)?;
                }
                Undo::Continue(host) => {
                    if let Some(process) = testbed.group.process(host) {
                        process.signal(libc::SIGCONT);
                    }
                }
                Undo::Hogs(hogs) => drop(hogs),
                Undo::RemoveDelay(host) => testbed.namespaces.remove_delay(host)?,
            }
        }
        Ok(())
    }
}

fn kill(
    testbed: &mut Testbed,
    supervisor: &Supervisor,
    target: Target,
    down: Duration,
) -> io::Result<Option<FaultResult>> {
    let Some(id) = testbed.resolve(target) else {
        return Ok(Some(FaultResult::Skipped));
    };
    if !testbed.is_durable() {
        if !supervisor.may_lose_state(testbed, id) {
            return Ok(Some(FaultResult::Skipped));
        }
        testbed.mark_as_lost(id);
    }

    testbed.log(&format!("kill -9 n{id}, down for {down:?}"));
    kill_process(testbed, Host::Node(id), down);
    Ok(Some(FaultResult::Done))
}

/// Kills a process and schedules its restart after `down`.
fn kill_process(testbed: &mut Testbed, host: Host, down: Duration) {
    let not_before = testbed.clock.now() + down;
    if let Some(process) = testbed.group.process(host) {
        process.kill();
        process.not_before = not_before;
    }
}

fn kill_all(testbed: &mut Testbed, down: Duration) -> Option<FaultResult> {
    if !testbed.is_durable() {
        return Some(FaultResult::Skipped);
    }

    testbed.log(&format!("kill -9 all nodes, down for {down:?}"));
    for id in testbed.group.running() {
        kill_process(testbed, Host::Node(id), down);
    }
    Some(FaultResult::Done)
}

fn restart(testbed: &mut Testbed, supervisor: &Supervisor, target: Target) -> Option<FaultResult> {
    let id = testbed.resolve(target)?;
    let process = &testbed.group.node(id).process;
    if process.paused || process.stopping {
        return Some(FaultResult::Skipped);
    }
    if !testbed.is_durable() {
        if !supervisor.may_lose_state(testbed, id) {
            return Some(FaultResult::Skipped);
        }
        testbed.mark_as_lost(id);
    }

    restart_process(testbed, Host::Node(id))
}

fn restart_process(testbed: &mut Testbed, host: Host) -> Option<FaultResult> {
    testbed.log(&format!("restart {}", host.name()));
    let process = testbed.group.process(host)?;
    process.stopping = true;
    if !process.signal(libc::SIGTERM) {
        return None;
    }
    Some(FaultResult::Done)
}

fn wipe(
    testbed: &mut Testbed,
    supervisor: &Supervisor,
    target: Target,
    down: Duration,
) -> io::Result<Option<FaultResult>> {
    let Some(id) = testbed.resolve(target) else {
        return Ok(Some(FaultResult::Skipped));
    };
    // In memory mode, a wipe would be the same as a kill.
    if !testbed.is_durable() || !supervisor.may_lose_state(testbed, id) {
        return Ok(Some(FaultResult::Skipped));
    }

    testbed.mark_as_lost(id);
    testbed.log(&format!(
        "kill -9 n{id} and remove its data, down for {down:?}"
    ));
    kill_process(testbed, Host::Node(id), down);
    testbed.group.wipe(id)?;
    Ok(Some(FaultResult::Done))
}

/// Returns the hosts on the other side of a cut. The gateway counts as a client, and the aggregator
/// as a node.
fn others(testbed: &Testbed, id: u16, between: Between) -> Vec<Host> {
    let is_client = |host: &Host| matches!(host, Host::Clients | Host::Gateway);
    let mut others = testbed.plan.setup.hosts();
    others.retain(|host| match between {
        _ if *host == Host::Node(id) => false,
        Between::Clients => is_client(host),
        Between::Nodes => !is_client(host),
        Between::All => true,
    });
    others
}
