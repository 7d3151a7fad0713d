//! The host of a network role: an aggregator, the gateway or the router.

use std::collections::VecDeque;

use crate::world::datagram::Datagram;
use crate::world::time::clock::Clock;
use crate::world::time::timer::Timer;

/// Maximum number of datagrams that wait for a paused process.
const WAITING_MAX: usize = 256;

/// The simulated machine of an aggregator, gateway or router, whose sans-IO state machine has the
/// type `C`. No state outlasts its process.
#[derive(Debug)]
pub(crate) struct RoleHost<C> {
    core: Option<C>,
    /// The datagrams that wait for the process. `None` unless it is paused.
    waiting: Option<VecDeque<Datagram>>,
    timer: Timer,
    starts: u64,
}

impl<C> RoleHost<C> {
    /// Creates a host on which nothing runs.
    pub(crate) fn new() -> Self {
        Self {
            core: None,
            waiting: None,
            timer: Timer::default(),
            starts: 0,
        }
    }

    /// Returns the core, if a process runs.
    pub(crate) fn core(&self) -> Option<&C> {
        self.core.as_ref()
    }

    /// Returns the core, if a process runs and is not paused.
    pub(super) fn active(&mut self) -> Option<&mut C> {
        self.core.as_mut().filter(|_| self.waiting.is_none())
    }

    /// Returns the number of processes started here so far.
    pub(super) fn starts(&self) -> u64 {
        self.starts
    }

    pub(crate) fn timer(&self) -> &Timer {
        &self.timer
    }

    pub(crate) fn timer_mut(&mut self) -> &mut Timer {
        &mut self.timer
    }

    pub(super) fn start(&mut self, core: C, clock: Clock) {
        self.core = Some(core);
        self.timer.start(clock);
        self.starts += 1;
    }

    /// Ends the process, and returns its core.
    pub(super) fn kill(&mut self) -> Option<C> {
        let core = self.core.take()?;
        self.waiting = None;
        self.timer.clear();
        Some(core)
    }

    /// Pauses the process. Returns `false` if none runs, or if it is paused already.
    pub(super) fn pause(&mut self) -> bool {
        let is_active = self.active().is_some();
        if is_active {
            self.waiting = Some(VecDeque::new());
        }
        is_active
    }

    /// Resumes a paused process, and returns the datagrams that have waited for it.
    pub(super) fn resume(&mut self) -> Option<VecDeque<Datagram>> {
        self.waiting.take()
    }

    /// Returns the datagram if the process handles it now. Otherwise the datagram waits or is lost.
    pub(super) fn receive(&mut self, datagram: Datagram) -> Option<Datagram> {
        let Some(waiting) = &mut self.waiting else {
            return self.core.is_some().then_some(datagram);
        };
        if waiting.len() < WAITING_MAX {
            waiting.push_back(datagram);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;
    use r2p2::server::Via;

    use super::*;
    use crate::addresses::peer_address;
    use crate::flight::Party;

    #[test]
    fn a_bounded_number_of_datagrams_waits_for_a_paused_process_and_dies_with_it() {
        let end = (Party::Node(1), peer_address(1));
        let datagram = || Datagram::new(Instant::ZERO, end, end, Via::Unicast, "a".into());
        let receive = |host: &mut RoleHost<()>| host.receive(datagram()).is_some();
        let mut host = RoleHost::new();
        assert!(!receive(&mut host) && !host.pause());
        host.start((), Clock::default());
        assert!(receive(&mut host) && host.pause() && !host.pause());
        assert!((0..=WAITING_MAX).all(|_| !receive(&mut host)));
        assert_eq!(
            host.resume().map(|waiting| waiting.len()),
            Some(WAITING_MAX)
        );
        assert!(host.pause() && !receive(&mut host) && host.kill().is_some());
        host.start((), Clock::default());
        assert!(host.resume().is_none() && receive(&mut host));
    }
}
