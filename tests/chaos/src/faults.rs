//! Injects the faults of the schedule, and ends them when their time is over.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_commands::processes::Process;
use r2p2::Instant;

use super::guard::View;
use super::links::{Cast, Links, Rule};
use super::namespaces::Delays;
use super::report::FaultResult;
use super::schedule::{Between, Direction, Fault, Kind, RoleFault, Target, Timed};
use super::setup::Host;
use super::supervisor::Supervisor;
use super::testbed::Testbed;

/// Datagrams to drop.
#[derive(Clone, Copy, Debug)]
struct Losses {
    direction: Direction,
    cast: Cast,
    percent: u8,
}

/// Action that ends a fault.
enum Undo {
    Links(u64),
    Continue(Host),
    Hogs(Vec<Process>),
    RemoveDelay(Host),
}

/// The faults that are in effect.
#[derive(Default)]
pub(super) struct Faults {
    links: Links,
    undo: Vec<(Instant, Undo)>,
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
                    self.cut(
                        testbed,
                        Host::Node(id),
                        &others,
                        Losses {
                            direction,
                            cast,
                            percent,
                        },
                        span,
                    )?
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
        };
        // The window starts only now, after the fault: a process that is killed while its disk is
        // busy takes seconds to end.
        if let Some(span) = timed.fault.leader_change_window() {
            testbed.report.leaders.expect(testbed.clock.now() + span);
        }
        // Operator commands are counted when they end.
        if let Some(result) = result {
            testbed.report.fault(timed.kind, result);
            if result == FaultResult::Skipped {
                testbed.note(&format!("skipped: {}", timed.fault));
            }
        }
        Ok(())
    }

    fn move_node(&self, testbed: &mut Testbed, target: Target) -> io::Result<Option<FaultResult>> {
        // A delay belongs to the port of the bridge, which a move replaces.
        let is_delayed = |id: u16| {
            self.undo
                .iter()
                .any(|(_, undo)| matches!(undo, Undo::RemoveDelay(host) if *host == Host::Node(id)))
        };
        let Some(id) = testbed.resolve(target).filter(|id| !is_delayed(*id)) else {
            return Ok(Some(FaultResult::Skipped));
        };
        // The host has no interface for a moment, and a node rightly refuses to start without one.
        if testbed
            .group
            .process(Host::Node(id))
            .is_some_and(|process| process.is_running() && !process.has_started)
        {
            return Ok(Some(FaultResult::Skipped));
        }
        testbed.report.leaders.expect(testbed.clock.now());
        let ip = testbed.namespaces.move_host(Host::Node(id))?;
        testbed.note(&format!("n{id} has moved to {ip}"));
        testbed
            .options
            .nodes
            .iter_mut()
            .filter(|(node, _)| node.0 == id)
            .for_each(|(_, at)| at.set_ip(ip));
        Ok(Some(FaultResult::Done))
    }

    fn pause(&mut self, testbed: &mut Testbed, host: Host, span: Duration) -> Option<FaultResult> {
        testbed.note(&format!("SIGSTOP {} for {span:?}", host.name()));
        let stopped = testbed.group.process(host)?.signal(libc::SIGSTOP);
        self.undo
            .push((testbed.clock.now() + span, Undo::Continue(host)));
        stopped.then_some(FaultResult::Done)
    }

    fn inject_role_fault(
        &mut self,
        testbed: &mut Testbed,
        role: Host,
        role_fault: RoleFault,
    ) -> io::Result<Option<FaultResult>> {
        let done = match role_fault {
            RoleFault::Kill { down } => {
                testbed.note(&format!("kill -9 {}, down for {down:?}", role.name()));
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
                others.extend((role == Host::Gateway).then_some(Host::Clients));
                self.cut(
                    testbed,
                    role,
                    &others,
                    Losses {
                        direction,
                        cast,
                        percent,
                    },
                    span,
                )?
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
        testbed.note(&format!(
            "{count} processes use the processor for {span:?}{}",
            if forks { ", starting others" } else { "" }
        ));
        let script = if forks {
            "while :; do /bin/true; done"
        } else {
            "while :; do :; done"
        };
        let hog = || Process::spawn(Command::new("sh").args(["-c", script]).stdin(Stdio::null()));
        let hogs = (0..count).map(|_| hog()).collect::<io::Result<_>>()?;
        self.undo
            .push((testbed.clock.now() + span, Undo::Hogs(hogs)));
        Ok(Some(FaultResult::Done))
    }

    fn cut(
        &mut self,
        testbed: &mut Testbed,
        one: Host,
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
                    to: one,
                    cast,
                    percent,
                });
            }
            if direction != Direction::In {
                rules.push(Rule {
                    from: one,
                    to: other,
                    cast,
                    percent,
                });
            }
        }
        let names: Vec<_> = others.iter().map(|host| host.name()).collect();
        let one = one.name();
        let names = names.join(", ");
        testbed.note(&format!(
            "drop {percent} % of {cast:?} datagrams between {one} and {names} (direction: \
             {direction:?}) for {span:?}"
        ));
        let rule = self.links.add(rules);
        testbed.namespaces.filter(&self.links)?;
        self.undo
            .push((testbed.clock.now() + span, Undo::Links(rule)));
        Ok(Some(FaultResult::Done))
    }

    fn add_delay(
        &mut self,
        testbed: &mut Testbed,
        target: Target,
        delay: Duration,
        span: Duration,
    ) -> io::Result<Option<FaultResult>> {
        let Some(id) = testbed
            .resolve(target)
            .filter(|_| testbed.namespaces.delays != Delays::None)
        else {
            return Ok(Some(FaultResult::Skipped));
        };
        let host = Host::Node(id);
        let is_slow = self
            .undo
            .iter()
            .any(|(_, undo)| matches!(undo, Undo::RemoveDelay(other) if *other == host));
        if is_slow {
            return Ok(Some(FaultResult::Skipped));
        }
        testbed.note(&format!(
            "delay datagrams of n{id} by up to {delay:?} for {span:?}"
        ));
        testbed.namespaces.add_delay(host, delay)?;
        self.undo
            .push((testbed.clock.now() + span, Undo::RemoveDelay(host)));
        Ok(Some(FaultResult::Done))
    }

    pub(super) fn heal(&mut self, testbed: &mut Testbed) -> io::Result<()> {
        testbed.note("heal all faults");
        self.undo_due(testbed, Instant::FAR_FUTURE)?;
        testbed.group.clear_start_delays(testbed.clock.now());
        Ok(())
    }

    pub(super) fn undo_due(&mut self, testbed: &mut Testbed, until: Instant) -> io::Result<()> {
        while let Some(at) = self.undo.iter().position(|(at, _)| *at <= until) {
            match self.undo.swap_remove(at).1 {
                Undo::Links(rule) => {
                    self.links.remove(rule);
                    testbed.namespaces.filter(&self.links)?;
                }
                Undo::Continue(host) => {
                    _ = testbed
                        .group
                        .process(host)
                        .map(|process| process.signal(libc::SIGCONT))
                }
                Undo::Hogs(hogs) => drop(hogs),
                Undo::RemoveDelay(host) => testbed.namespaces.remove_delay(host)?,
            }
        }
        Ok(())
    }
}

/// Whether this node may lose all its state.
fn may_lose_state(testbed: &mut Testbed, supervisor: &Supervisor, id: u16) -> bool {
    // A node that is lost already has no state left to lose.
    testbed.group.node(id).lost.is_some()
        || supervisor.view(testbed).is_some_and(View::may_lose_one)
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
        if !may_lose_state(testbed, supervisor, id) {
            return Ok(Some(FaultResult::Skipped));
        }
        testbed.mark_as_lost(id);
    }
    testbed.note(&format!("kill -9 n{id}, down for {down:?}"));
    kill_process(testbed, Host::Node(id), down);
    Ok(Some(FaultResult::Done))
}

/// Kills a process, which is started again after `down`.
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
    testbed.note(&format!("kill -9 all nodes, down for {down:?}"));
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
        if !may_lose_state(testbed, supervisor, id) {
            return Some(FaultResult::Skipped);
        }
        testbed.mark_as_lost(id);
    }
    restart_process(testbed, Host::Node(id))
}

fn restart_process(testbed: &mut Testbed, host: Host) -> Option<FaultResult> {
    testbed.note(&format!("restart {}", host.name()));
    let process = testbed.group.process(host)?;
    process.stopping = true;
    process.signal(libc::SIGTERM).then_some(FaultResult::Done)
}

fn wipe(
    testbed: &mut Testbed,
    supervisor: &Supervisor,
    target: Target,
    down: Duration,
) -> io::Result<Option<FaultResult>> {
    // In memory mode this would be the same as `kill`.
    let Some(id) = testbed.resolve(target).filter(|_| testbed.is_durable()) else {
        return Ok(Some(FaultResult::Skipped));
    };
    if !may_lose_state(testbed, supervisor, id) {
        return Ok(Some(FaultResult::Skipped));
    }
    testbed.mark_as_lost(id);
    testbed.note(&format!(
        "kill -9 n{id} and remove its data, down for {down:?}"
    ));
    kill_process(testbed, Host::Node(id), down);
    testbed.group.wipe(id)?;
    Ok(Some(FaultResult::Done))
}

/// Hosts on the other side when datagrams to or from a node are lost. The gateway counts as a
/// client and the aggregator as a node.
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
