use std::collections::VecDeque;

use crate::world::datagram::Datagram;
use crate::world::time::clock::Clock;
use crate::world::time::timer::Timer;

/// Queue limit while paused, in datagrams.
const PAUSED_QUEUE_MAX: usize = 256;

/// A machine running the core `C`. No state survives a restart.
#[derive(Debug)]
pub(crate) struct RoleHost<C> {
    core: Option<C>,
    paused_queue: Option<VecDeque<Datagram>>,
    timer: Timer,
    process_count: u64,
}

impl<C> RoleHost<C> {
    pub(crate) fn new() -> Self {
        Self {
            core: None,
            paused_queue: None,
            timer: Timer::default(),
            process_count: 0,
        }
    }

    pub(crate) fn core(&self) -> Option<&C> {
        self.core.as_ref()
    }

    pub(super) fn active_core(&mut self) -> Option<&mut C> {
        if self.paused_queue.is_some() {
            return None;
        }
        self.core.as_mut()
    }

    pub(super) fn process_count(&self) -> u64 {
        self.process_count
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
        self.process_count += 1;
    }

    pub(super) fn kill(&mut self) -> Option<C> {
        let core = self.core.take()?;
        self.paused_queue = None;
        self.timer.clear();
        Some(core)
    }

    /// Returns `false` if stopped or already paused.
    pub(super) fn pause(&mut self) -> bool {
        if self.active_core().is_none() {
            return false;
        }
        self.paused_queue = Some(VecDeque::new());
        true
    }

    pub(super) fn resume(&mut self) -> Option<VecDeque<Datagram>> {
        self.paused_queue.take()
    }

    pub(super) fn receive(&mut self, datagram: Datagram) -> Option<Datagram> {
        self.core.as_ref()?;
        let Some(waiting) = &mut self.paused_queue else {
            return Some(datagram);
        };
        if waiting.len() < PAUSED_QUEUE_MAX {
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
        assert!((0..=PAUSED_QUEUE_MAX).all(|_| !receive(&mut host)));
        assert_eq!(
            host.resume().map(|waiting| waiting.len()),
            Some(PAUSED_QUEUE_MAX)
        );

        assert!(host.pause() && !receive(&mut host) && host.kill().is_some());
        host.start((), Clock::default());
        assert!(host.resume().is_none() && receive(&mut host));
    }
}
