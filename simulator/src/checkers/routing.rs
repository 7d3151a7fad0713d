//! Checks a router by watching its packets (see docs/internals/protocol/flow-control.md).
//!
//! A router must:
//!
//! - forward only to registered, live workers, and all packets of a request to the same one;
//! - with `jbsq`, keep each worker's unanswered requests within the bound;
//! - never reject a request that it has forwarded, or queue one while a worker is free;
//! - remove a worker only if it leaves or goes silent.
//!
//! The checker never counts more unanswered requests than the router does. It treats a request as
//! answered once any FEEDBACK from its worker mentions it, and forgets it exactly at its deadline,
//! even while the router is paused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_multicast::To;
use hovercraft_multicast::credit::RpcId;
use hovercraft_multicast::router::{Choice, Router, RouterConfig};
use r2p2::wire::{Answered, Feedback, Header, MessageType, Packet};
use r2p2::{Address, Instant};

use super::violation::{Result, Violation};

/// Grace period for eviction, because a paused router drains its socket before evicting workers.
const EVICTION_GRACE: Duration = Duration::from_secs(1);

/// Tracks the workers and forwarded requests of one router process.
#[derive(Debug)]
pub struct Routing {
    config: RouterConfig,
    workers: BTreeMap<Address, Worker>,
    /// Address and epoch of superseded worker processes.
    superseded: BTreeSet<(Address, u64)>,
    unanswered: BTreeMap<RpcId, Assignment>,
    /// All requests that the current worker processes have received.
    delivered: BTreeSet<(Address, RpcId)>,
    last_duplicate_count: u64,
}

#[derive(Clone, Copy, Debug)]
struct Worker {
    epoch: u64,
    last_heard_at: Instant,
    is_evicted: bool,
}

#[derive(Clone, Copy, Debug)]
struct Assignment {
    worker: Address,
    forwarded_at: Instant,
}

impl Routing {
    /// Creates a checker for a new router process.
    pub fn new(config: &RouterConfig) -> Self {
        Self {
            config: config.clone(),
            workers: BTreeMap::new(),
            superseded: BTreeSet::new(),
            unanswered: BTreeMap::new(),
            delivered: BTreeSet::new(),
            last_duplicate_count: 0,
        }
    }

    /// Records the registration, answered requests or departure that a worker reports in FEEDBACK.
    pub fn receive_feedback(&mut self, now: Instant, from: Address, packet: &[u8]) {
        let Ok(packet) = Packet::new_checked(packet) else {
            return;
        };
        if packet.kind() != MessageType::Feedback {
            return;
        }
        let Ok(answered) = Answered::of(&packet) else {
            return;
        };

        if let Some(answered) = answered
            && answered.registers
        {
            // A late registration from a superseded process isn't a sign of life either.
            if self.is_superseded(from, answered.epoch) {
                return;
            }
            self.register(now, from, answered.epoch);
        }
        if let Some(worker) = self.workers.get_mut(&from) {
            worker.last_heard_at = now;
        }

        for item in packet.payload().chunks(Feedback::LEN) {
            let Ok(Feedback { rid, client }) = Feedback::parse(item) else {
                continue;
            };
            let rpc = RpcId { client, rid };
            if self
                .unanswered
                .get(&rpc)
                .is_some_and(|request| request.worker == from)
            {
                self.unanswered.remove(&rpc);
            }
        }

        let epoch = self.workers.get(&from).map(|worker| worker.epoch);
        if answered.is_some_and(|answered| answered.leaves && Some(answered.epoch) == epoch) {
            self.workers.remove(&from);
            self.forget_requests(from);
        }
    }

    fn current_epoch(&self, address: Address) -> Option<u64> {
        match self.workers.get(&address) {
            Some(worker) if !worker.is_evicted => Some(worker.epoch),
            _ => None,
        }
    }

    fn is_superseded(&self, address: Address, epoch: u64) -> bool {
        self.current_epoch(address)
            .is_some_and(|current| current != epoch)
            && self.superseded.contains(&(address, epoch))
    }

    /// If the worker is a new process, its predecessor's requests are forgotten.
    fn register(&mut self, now: Instant, address: Address, epoch: u64) {
        let predecessor = self.current_epoch(address);
        let worker = Worker {
            epoch,
            last_heard_at: now,
            is_evicted: false,
        };
        let previous = self.workers.insert(address, worker);
        if previous.is_some_and(|previous| previous.epoch == epoch) {
            return;
        }

        if let Some(predecessor) = predecessor {
            self.superseded.insert((address, predecessor));
        }
        self.forget_requests(address);
    }

    /// Checks the packets that the router `sent` in its last step.
    pub fn check(&mut self, now: Instant, router: &Router, sent: &[(To, Bytes)]) -> Result {
        let deadline = self.config.credit_deadline;
        // An evicted worker's requests may be reassigned.
        self.unanswered.retain(|_, request| {
            now < request.forwarded_at + deadline && has_worker(router, request.worker)
        });
        for (address, worker) in &mut self.workers {
            worker.is_evicted = !has_worker(router, *address);
        }

        let copies = router.counters().packets_of_known_requests;
        let is_duplicate = std::mem::replace(&mut self.last_duplicate_count, copies) != copies;
        for (to, packet) in sent {
            let To::One(to) = *to else { continue };
            let Ok(header) =
                Packet::new_checked(&packet[..]).and_then(|packet| Header::parse(&packet))
            else {
                continue;
            };

            let rid = header.rid;
            match (header.kind, header.extensions.forwarded) {
                (MessageType::Request, Some(forwarded)) => {
                    let rpc = RpcId {
                        client: forwarded.client,
                        rid,
                    };
                    self.check_forwarded(now, to, rpc, is_duplicate)?;
                }
                (MessageType::Drop, _) => {
                    let rpc = RpcId { client: to, rid };
                    if let Some(&Assignment { worker, .. }) = self.unanswered.get(&rpc) {
                        return Err(Violation::ForwardedRequestRefused { rpc, worker });
                    }
                }
                _ => {}
            }
        }

        self.check_queue(router)
    }

    /// Checks that the router doesn't queue requests while it could forward one.
    fn check_queue(&self, router: &Router) -> Result {
        let waiting = router.waiting();
        if waiting == 0 || router.in_flight() >= self.config.in_flight_max {
            return Ok(());
        }

        let is_free =
            |unanswered| self.config.choice != Choice::Jbsq || unanswered < self.config.bound;
        match router
            .workers()
            .find(|(_, unanswered)| is_free(*unanswered))
        {
            Some((worker, _)) => Err(Violation::WaitsDespiteFreeWorker { worker, waiting }),
            None => Ok(()),
        }
    }

    /// Checks that the router has dropped only workers that left or went silent.
    pub fn check_workers(&mut self, now: Instant, router: &Router) -> Result {
        let config = &self.config;
        for (&address, worker) in &self.workers {
            let is_live = now < worker.last_heard_at + config.silence;
            let is_permitted = config
                .permitted
                .as_ref()
                .is_none_or(|permitted| permitted.contains(&address));
            if is_live && is_permitted && !has_worker(router, address) && config.servers.is_empty()
            {
                return Err(Violation::WorkerForgotten { worker: address });
            }
        }

        self.workers
            .retain(|address, _| has_worker(router, *address));
        Ok(())
    }

    /// Checks that a request went to a live worker with capacity, and to the same one as its
    /// earlier packets.
    ///
    /// `is_duplicate` means that the router recognized the request.
    fn check_forwarded(
        &mut self,
        now: Instant,
        to: Address,
        rpc: RpcId,
        is_duplicate: bool,
    ) -> Result {
        let is_live = self.workers.get(&to).is_some_and(|worker| {
            now < worker.last_heard_at + self.config.silence + EVICTION_GRACE
        });
        if !is_live {
            return Err(Violation::RoutedToUnavailableWorker { rpc, worker: to });
        }
        if let Some(&Assignment { worker: first, .. }) = self.unanswered.get(&rpc) {
            return if first == to {
                Ok(())
            } else {
                Err(Violation::RequestSplitAcrossWorkers {
                    rpc,
                    first,
                    second: to,
                })
            };
        }

        let was_seen = !self.delivered.insert((to, rpc));
        if was_seen && is_duplicate {
            return Ok(());
        }

        self.unanswered.insert(
            rpc,
            Assignment {
                worker: to,
                forwarded_at: now,
            },
        );
        let unanswered = self
            .unanswered
            .values()
            .filter(|request| request.worker == to)
            .count();
        if self.config.choice == Choice::Jbsq && unanswered > self.config.bound {
            return Err(Violation::WorkerOverloaded {
                worker: to,
                unanswered,
                bound: self.config.bound,
            });
        }
        Ok(())
    }

    fn forget_requests(&mut self, worker: Address) {
        self.unanswered
            .retain(|_, request| request.worker != worker);
        self.delivered.retain(|(address, _)| *address != worker);
    }
}

fn has_worker(router: &Router, address: Address) -> bool {
    router.workers().any(|(worker, _)| worker == address)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hovercraft_multicast::Role;
    use r2p2::Forwarder;
    use r2p2::feedback::Outbox;
    use r2p2::message::MessageHead;
    use r2p2::wire::{Extensions, Policy, write_drop, write_feedback};

    use super::*;

    const CLIENT: Address = Address::v4(Ipv4Addr::new(10, 1, 0, 1), 5000);

    fn worker(id: u8) -> Address {
        Address::v4(Ipv4Addr::new(10, 0, 0, id), 9000)
    }

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    fn request(rid: u16) -> Bytes {
        let extensions = Extensions::default();
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::LoadBalanced,
            rid,
            extensions,
        };
        head.packets(b"x", 1472).unwrap().remove(0)
    }

    fn forwarded(rid: u16) -> Bytes {
        let request = request(rid);
        let packet = Packet::new_checked(&request[..]).unwrap();
        Forwarder::new()
            .forward(&packet, &Header::parse(&packet).unwrap(), CLIENT)
            .unwrap()
    }

    /// Returns a checker and a router that allows one request per worker.
    fn records() -> (Routing, Router) {
        let config = RouterConfig {
            bound: 1,
            ..RouterConfig::default()
        };
        let mut records = Routing::new(&config);
        for id in [1, 2] {
            records.receive_feedback(
                at(0),
                worker(id),
                &Outbox::new(id.into()).registration(false),
            );
        }
        let mut router = Router::new(config, 1);
        for id in [1, 2, 3] {
            router.handle_packet(
                at(0),
                worker(id),
                &Outbox::new(id.into()).registration(false),
            );
        }
        (records, router)
    }

    fn passes(records: &mut Routing, router: &Router, now: Instant, rid: u16, to: u8) -> Result {
        records.check(now, router, &[(To::One(worker(to)), forwarded(rid))])
    }

    #[test]
    fn each_worker_gets_one_request_with_all_its_packets() {
        let (mut records, router) = records();
        assert_eq!(passes(&mut records, &router, at(1), 1, 1), Ok(()));
        assert_eq!(
            passes(&mut records, &router, at(1), 1, 1),
            Ok(()),
            "another packet of the same request"
        );
        assert!(matches!(
            passes(&mut records, &router, at(1), 1, 2),
            Err(Violation::RequestSplitAcrossWorkers { .. })
        ));
        assert!(matches!(
            passes(&mut records, &router, at(1), 2, 1),
            Err(Violation::WorkerOverloaded { .. })
        ));

        let answered = |rid| {
            write_feedback(&Feedback {
                rid,
                client: CLIENT,
            })
        };
        let (mut records, router) = self::records();
        assert_eq!(passes(&mut records, &router, at(1), 1, 1), Ok(()));
        records.receive_feedback(at(1), worker(2), &answered(1));
        let refused = records.check(at(1), &router, &[(To::One(CLIENT), write_drop(1))]);
        assert!(
            matches!(refused, Err(Violation::ForwardedRequestRefused { .. })),
            "only its own worker can answer a request"
        );

        records.receive_feedback(at(1), worker(1), &answered(1));
        assert_eq!(passes(&mut records, &router, at(1), 2, 1), Ok(()));
        assert_eq!(
            passes(&mut records, &router, at(1001), 3, 1),
            Ok(()),
            "the credit deadline has passed"
        );
    }

    #[test]
    fn a_copy_after_the_deadline_is_no_new_request_for_a_router_that_was_paused() {
        let config = RouterConfig {
            bound: 1,
            credit_deadline: Duration::from_millis(20),
            ..RouterConfig::default()
        };
        let mut records = Routing::new(&config);
        let mut router = Router::new(config, 1);
        let registration = Outbox::new(1).registration(false);
        records.receive_feedback(at(0), worker(1), &registration);
        router.handle_packet(at(0), worker(1), &registration);

        // After its pause, the router handles the waiting packets before the timeout.
        let step = |(ms, rid): (u64, Option<u16>)| {
            match rid {
                Some(rid) => router.handle_packet(at(ms), CLIENT, &request(rid)),
                None => router.handle_timeout(at(ms)),
            }
            let said = std::iter::from_fn(|| router.poll_transmit())
                .map(|sent| (To::One(sent.to), sent.packet));
            let said: Vec<_> = said.collect();
            records.check(at(ms), &router, &said).map(|()| said.len())
        };
        assert_eq!(
            [(0, Some(1)), (30, Some(1)), (30, Some(2)), (30, None)].map(step),
            [1, 1, 0, 1].map(Ok)
        );
    }

    #[test]
    fn requests_go_to_live_workers_only() {
        let (mut records, router) = records();
        assert!(matches!(
            passes(&mut records, &router, at(1), 1, 3),
            Err(Violation::RoutedToUnavailableWorker { .. })
        ));
        records.receive_feedback(at(1), worker(1), &Outbox::new(1).registration(true));
        assert!(matches!(
            passes(&mut records, &router, at(1), 1, 1),
            Err(Violation::RoutedToUnavailableWorker { .. })
        ));
        assert!(matches!(
            passes(&mut records, &router, at(2000), 1, 2),
            Err(Violation::RoutedToUnavailableWorker { .. })
        ));
    }

    #[test]
    fn requests_wait_only_without_a_free_worker() {
        let (mut records, _) = records();
        let mut router = Router::new(RouterConfig::default(), 1);
        router.handle_packet(at(0), CLIENT, &request(1));
        assert_eq!(
            records.check(at(0), &router, &[]),
            Ok(()),
            "there is no worker"
        );
        router.handle_packet(at(0), worker(1), &Outbox::new(1).registration(false));
        assert_eq!(
            (router.waiting(), records.check(at(0), &router, &[])),
            (0, Ok(()))
        );
    }
}
