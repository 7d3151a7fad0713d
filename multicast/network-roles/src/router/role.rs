//! Implementation of [`Role`] for the router.

use r2p2::{Address, Instant};

use super::{Router, RouterGauges, Transmit, WorkerGauges};
use crate::{Output, Role, To};

impl Role for Router {
    const NAME: &'static str = "router";

    fn handle_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        Self::handle_packet(self, now, from, packet);
    }

    fn handle_timeout(&mut self, now: Instant) {
        Self::handle_timeout(self, now);
    }

    fn poll_output(&mut self, _: Instant) -> Output {
        match self.poll_transmit() {
            Some(Transmit { from: Some(from), to, packet }) => Output::SendAs { from, to, packet },
            Some(Transmit { from: None, to, packet }) => Output::Send { to: To::One(to), packet },
            None => Output::Timeout(self.next_timeout().unwrap_or(Instant::FAR_FUTURE)),
        }
    }

    fn counters(&self) -> Vec<(String, u64)> {
        let all = Self::counters(self).iter().chain(self.credits_counters().iter());
        all.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        let own = RouterGauges {
            in_flight_requests: self.in_flight() as u64,
            waiting_requests: self.waiting() as u64,
            workers: self.workers().count() as u64,
        };
        let mut all: Vec<_> = own.iter().map(|(name, value)| (name.to_owned(), value)).collect();
        for (address, unanswered) in self.workers() {
            let worker = WorkerGauges { worker_in_flight_requests: unanswered as u64 };
            all.extend(worker.iter().map(|(name, value)| (format!("{name}.{address}"), value)));
        }
        all
    }
}
