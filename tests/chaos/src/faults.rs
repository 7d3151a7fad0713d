//! Injects the faults of the schedule, and ends them when their time is over.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_commands::processes::Process;
use hovercraft_config::Durability;
use r2p2::Instant;

use super::guard::View;
use super::lab::Delays;
use super::links::{Cast, Rule};
use super::report::FaultResult;
use super::run::Chaos;
use super::schedule::{Between, Direction, Fault, Kind, RoleFault, Target, Timed};
use super::setup::Host;

/// Datagrams to drop.
#[derive(Clone, Copy, Debug)]
struct Losses {
    direction: Direction,
    cast: Cast,
    percent: u8,
}

/// Action that ends a fault.
pub(super) enum Undo {
    Links(u64),
    Continue(Host),
    Hogs(Vec<Process>),
    RemoveDelay(Host),
}

impl Chaos {
    pub(super) fn inject(&mut self, timed: &Timed) -> io::Result<()> {
        let result = match timed.fault {
            Fault::Kill { target, down } => self.kill(target, down)?,
            Fault::KillAll { down } => self.kill_all(down),
            Fault::Restart { target } => self.restart(target).or(Some(FaultResult::Skipped)),
            Fault::Wipe { target, down } => self.wipe(target, down)?,
            Fault::Pause { target, span } => {
                self.resolve(target).and_then(|id| self.pause(Host::Node(id), span)).or(Some(FaultResult::Skipped))
            }
            Fault::Hog { count, forks, span } => self.hog(count, forks, span)?,
            Fault::Cut { target, between, direction, cast, percent, span } => match self.resolve(target) {
                Some(id) => {
                    let others = self.others(id, between);
                    self.cut(Host::Node(id), &others, Losses { direction, cast, percent }, span)?
                }
                None => Some(FaultResult::Skipped),
            },
            Fault::Slow { target, delay, span } => self.add_delay(target, delay, span)?,
            Fault::Move { target } => self.move_node(target)?,
            Fault::Transfer { to } => self.transfer(to)?,
            Fault::Replace { target, announced } => self.replace(target, announced)?,
            Fault::Snapshot => self.command(Kind::Snapshot, &["snapshot"], None)?,
            Fault::Role { role, role_fault } => self.inject_role_fault(role, role_fault)?,
        };
        // The window starts only now, after the fault: a process that is killed while its disk is
        // busy takes seconds to end.
        if let Some(span) = timed.fault.leader_change_window() {
            self.report.leaders.expect(self.clock.now() + span);
        }
        // Operator commands are counted when they end.
        if let Some(result) = result {
            self.report.fault(timed.kind, result);
            if result == FaultResult::Skipped {
                self.note(&format!("skipped: {}", timed.fault));
            }
        }
        Ok(())
    }

    /// Resolves the target to a running node that is a member or about to become one.
    pub(super) fn resolve(&self, target: Target) -> Option<u16> {
        let running = self.group.running();
        let leader = || self.watch.known()?.leader.map(|leader| leader.0).filter(|id| running.contains(id));
        match target {
            Target::Leader => leader().or_else(|| running.first().copied()),
            Target::Any(number) => running.get(usize::from(number) % running.len().max(1)).copied(),
        }
    }

    fn is_durable(&self) -> bool {
        self.plan.setup.durability != Durability::Memory
    }

    /// State that decides which nodes may lose their data now. `None` if the members or the leader
    /// are unknown.
    pub(super) fn view(&self) -> Option<View> {
        let report = self.watch.known()?;
        let membership = &report.membership;
        report.leader?;
        let voters = membership.incoming().count().min(membership.outgoing().count());
        let leaving = self.jobs.iter().filter(|job| job.leaving.is_some()).count();
        let lost = self.group.nodes.iter().filter(|node| node.lost.is_some()).count();
        Some(View { voters, leaving, lost })
    }

    /// Whether this node may lose all its state.
    fn may_lose_state(&mut self, id: u16) -> bool {
        // A node that is lost already has no state left to lose.
        self.group.node(id).lost.is_some() || self.view().is_some_and(View::may_lose_one)
    }

    /// Records that this node has lost its state.
    pub(super) fn mark_as_lost(&mut self, id: u16) {
        let node = self.group.node(id);
        node.lost = Some(node.lost.unwrap_or(node.incarnation));
    }

    fn kill(&mut self, target: Target, down: Duration) -> io::Result<Option<FaultResult>> {
        let Some(id) = self.resolve(target) else { return Ok(Some(FaultResult::Skipped)) };
        if !self.is_durable() {
            if !self.may_lose_state(id) {
                return Ok(Some(FaultResult::Skipped));
            }
            self.mark_as_lost(id);
        }
        self.note(&format!("kill -9 n{id}, down for {down:?}"));
        self.kill_process(Host::Node(id), down);
        Ok(Some(FaultResult::Done))
    }

    /// Kills a process, which is started again after `down`.
    fn kill_process(&mut self, host: Host, down: Duration) {
        let not_before = self.clock.now() + down;
        if let Some(process) = self.group.process(host) {
            process.kill();
            process.not_before = not_before;
        }
    }

    fn move_node(&mut self, target: Target) -> io::Result<Option<FaultResult>> {
        // A delay belongs to the interface.
        let is_delayed = |id: u16| {
            self.undo.iter().any(|(_, undo)| matches!(undo, Undo::RemoveDelay(host) if *host == Host::Node(id)))
        };
        let Some(id) = self.resolve(target).filter(|id| !is_delayed(*id)) else {
            return Ok(Some(FaultResult::Skipped));
        };
        // The host has no interface for a moment, and a node rightly refuses to start without one.
        if self.group.process(Host::Node(id)).is_some_and(|process| process.is_running() && !process.has_started) {
            return Ok(Some(FaultResult::Skipped));
        }
        self.report.leaders.expect(self.clock.now());
        let ip = self.lab.move_host(Host::Node(id))?;
        self.note(&format!("n{id} has moved to {ip}"));
        self.options.nodes.iter_mut().filter(|(node, _)| node.0 == id).for_each(|(_, at)| at.set_ip(ip));
        Ok(Some(FaultResult::Done))
    }

    fn kill_all(&mut self, down: Duration) -> Option<FaultResult> {
        if !self.is_durable() {
            return Some(FaultResult::Skipped);
        }
        self.note(&format!("kill -9 all nodes, down for {down:?}"));
        for id in self.group.running() {
            self.kill_process(Host::Node(id), down);
        }
        Some(FaultResult::Done)
    }

    fn restart(&mut self, target: Target) -> Option<FaultResult> {
        let id = self.resolve(target)?;
        let process = &self.group.node(id).process;
        if process.paused || process.stopping {
            return Some(FaultResult::Skipped);
        }
        if !self.is_durable() {
            if !self.may_lose_state(id) {
                return Some(FaultResult::Skipped);
            }
            self.mark_as_lost(id);
        }
        self.restart_process(Host::Node(id))
    }

    fn restart_process(&mut self, host: Host) -> Option<FaultResult> {
        self.note(&format!("restart {}", host.name()));
        let process = self.group.process(host)?;
        process.stopping = true;
        process.signal(libc::SIGTERM).then_some(FaultResult::Done)
    }

    fn wipe(&mut self, target: Target, down: Duration) -> io::Result<Option<FaultResult>> {
        // In memory mode this would be the same as `kill`.
        let Some(id) = self.resolve(target).filter(|_| self.is_durable()) else {
            return Ok(Some(FaultResult::Skipped));
        };
        if !self.may_lose_state(id) {
            return Ok(Some(FaultResult::Skipped));
        }
        self.mark_as_lost(id);
        self.note(&format!("kill -9 n{id} and remove its data, down for {down:?}"));
        self.kill_process(Host::Node(id), down);
        self.group.wipe(id)?;
        Ok(Some(FaultResult::Done))
    }

    fn pause(&mut self, host: Host, span: Duration) -> Option<FaultResult> {
        self.note(&format!("SIGSTOP {} for {span:?}", host.name()));
        let stopped = self.group.process(host)?.signal(libc::SIGSTOP);
        self.undo.push((self.clock.now() + span, Undo::Continue(host)));
        stopped.then_some(FaultResult::Done)
    }

    fn inject_role_fault(&mut self, role: Host, role_fault: RoleFault) -> io::Result<Option<FaultResult>> {
        let done = match role_fault {
            RoleFault::Kill { down } => {
                self.note(&format!("kill -9 {}, down for {down:?}", role.name()));
                self.kill_process(role, down);
                Some(FaultResult::Done)
            }
            RoleFault::Restart => match self.group.process(role) {
                Some(process) if process.is_running() && !process.paused => self.restart_process(role),
                _ => None,
            },
            RoleFault::Pause { span } => self.pause(role, span),
            RoleFault::Cut { direction, cast, percent, span } => {
                let mut others: Vec<Host> = self.plan.setup.ids().map(Host::Node).collect();
                others.extend((role == Host::Gateway).then_some(Host::Clients));
                self.cut(role, &others, Losses { direction, cast, percent }, span)?
            }
        };
        Ok(done.or(Some(FaultResult::Skipped)))
    }

    fn hog(&mut self, count: u16, forks: bool, span: Duration) -> io::Result<Option<FaultResult>> {
        self.note(&format!(
            "{count} processes use the processor for {span:?}{}",
            if forks { ", starting others" } else { "" }
        ));
        let script = if forks { "while :; do /bin/true; done" } else { "while :; do :; done" };
        let hog = || Process::spawn(Command::new("sh").args(["-c", script]).stdin(Stdio::null()));
        let hogs = (0..count).map(|_| hog()).collect::<io::Result<_>>()?;
        self.undo.push((self.clock.now() + span, Undo::Hogs(hogs)));
        Ok(Some(FaultResult::Done))
    }

    /// Hosts on the other side when datagrams to or from a node are lost. The gateway counts as a
    /// client and the aggregator as a node.
    fn others(&self, id: u16, between: Between) -> Vec<Host> {
        let is_client = |host: &Host| matches!(host, Host::Clients | Host::Gateway);
        let mut others = self.plan.setup.hosts();
        others.retain(|host| match between {
            _ if *host == Host::Node(id) => false,
            Between::Clients => is_client(host),
            Between::Nodes => !is_client(host),
            Between::All => true,
        });
        others
    }

    fn cut(&mut self, one: Host, others: &[Host], losses: Losses, span: Duration) -> io::Result<Option<FaultResult>> {
        let Losses { direction, cast, percent } = losses;
        let mut rules = Vec::new();
        for &other in others {
            if direction != Direction::Out {
                rules.push(Rule { from: other, to: one, cast, percent });
            }
            if direction != Direction::In {
                rules.push(Rule { from: one, to: other, cast, percent });
            }
        }
        let names: Vec<_> = others.iter().map(|host| host.name()).collect();
        let (one, names) = (one.name(), names.join(", "));
        self.note(&format!(
            "drop {percent} % of {cast:?} datagrams between {one} and {names} (direction: {direction:?}) for {span:?}"
        ));
        let (rule, hosts) = self.links.add(rules);
        self.filter(&hosts)?;
        self.undo.push((self.clock.now() + span, Undo::Links(rule)));
        Ok(Some(FaultResult::Done))
    }

    pub(super) fn filter(&self, hosts: &[Host]) -> io::Result<()> {
        hosts.iter().try_for_each(|host| self.lab.filter(*host, &self.links.script(*host)))
    }

    fn add_delay(&mut self, target: Target, delay: Duration, span: Duration) -> io::Result<Option<FaultResult>> {
        let Some(id) = self.resolve(target).filter(|_| self.lab.delays != Delays::None) else {
            return Ok(Some(FaultResult::Skipped));
        };
        let host = Host::Node(id);
        let is_slow = self.undo.iter().any(|(_, undo)| matches!(undo, Undo::RemoveDelay(other) if *other == host));
        if is_slow {
            return Ok(Some(FaultResult::Skipped));
        }
        self.note(&format!("delay datagrams of n{id} by up to {delay:?} for {span:?}"));
        self.lab.add_delay(host, delay)?;
        self.undo.push((self.clock.now() + span, Undo::RemoveDelay(host)));
        Ok(Some(FaultResult::Done))
    }

    pub(super) fn undo_due(&mut self, until: Instant) -> io::Result<()> {
        while let Some(at) = self.undo.iter().position(|(at, _)| *at <= until) {
            match self.undo.swap_remove(at).1 {
                Undo::Links(rule) => {
                    let hosts = self.links.remove(rule);
                    self.filter(&hosts)?;
                }
                Undo::Continue(host) => _ = self.group.process(host).map(|process| process.signal(libc::SIGCONT)),
                Undo::Hogs(hogs) => drop(hogs),
                Undo::RemoveDelay(host) => self.lab.remove_delay(host)?,
            }
        }
        Ok(())
    }
}
