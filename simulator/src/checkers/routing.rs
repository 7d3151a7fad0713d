//! docs/internals/protocol/flow-control.md Behaviour of a router, checked by the packets that reach
//! and leave it.
//!
//! - It forwards requests only to registered, live workers, and all packets of a request to the
//!   same worker.
//! - With `jbsq` no worker has more unanswered requests than the bound.
//! - It does not refuse a request that it has forwarded, and no request waits while a worker is
//!   free.
//! - It removes a worker only if that process leaves or is silent.
//!
//! The checker keeps its own records, which know less than the router. A request counts as answered
//! as soon as any FEEDBACK of its worker names it, whatever number the FEEDBACK has. It is
//! forgotten exactly at its deadline, even while the router is paused. A packet starts no new
//! record if the router takes it for a copy, and the worker did get that request earlier. So the
//! records never show more unanswered requests than the router knows of.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_multicast::To;
use hovercraft_multicast::credit::RpcId;
use hovercraft_multicast::router::{Choice, Router, RouterConfig};
use r2p2::wire::{Answered, Feedback, Header, MessageType, Packet};
use r2p2::{Address, Instant};

use super::violation::{Result, Violation};

/// Grace period for eviction: a router that was paused processes its waiting packets first, and
/// evicts silent workers only then.
const MARGIN: Duration = Duration::from_secs(1);

/// The checker's records of one router process: its workers, and the requests that it has
/// forwarded.
#[derive(Debug)]
pub struct Routing {
    config: RouterConfig,
    workers: BTreeMap<Address, Worker>,
    /// Address and epoch of the processes that a successor has replaced in the router.
    replaced: BTreeSet<(Address, u64)>,
    /// Worker of each unanswered request, and the time of forwarding.
    passed: BTreeMap<RpcId, (Address, Instant)>,
    /// All requests that the workers' present processes have got.
    seen: BTreeSet<(Address, RpcId)>,
    /// The router's counter `packets_of_known_requests` after its previous step.
    copies: u64,
}

#[derive(Clone, Copy, Debug)]
struct Worker {
    epoch: u64,
    heard: Instant,
    /// Whether the router has removed the worker for its silence.
    is_evicted: bool,
}

impl Routing {
    /// Creates the records for a new process, which knows no worker.
    pub fn new(config: &RouterConfig) -> Self {
        let (workers, replaced, passed, seen) = Default::default();
        Self {
            config: config.clone(),
            workers,
            replaced,
            passed,
            seen,
            copies: 0,
        }
    }

    /// Records FEEDBACK that a worker sends to the router.
    pub fn receive_feedback(&mut self, now: Instant, from: Address, packet: &[u8]) {
        let Ok(packet) = Packet::new_checked(packet) else {
            return;
        };
        let answered = Answered::of(&packet);
        let (MessageType::Feedback, Ok(answered)) = (packet.kind(), answered) else {
            return;
        };
        let present = self
            .workers
            .get(&from)
            .filter(|worker| !worker.is_evicted)
            .map(|worker| worker.epoch);
        let is_late = |epoch| {
            present.is_some_and(|present| present != epoch)
                && self.replaced.contains(&(from, epoch))
        };
        if let Some(answered) = answered.filter(|answered| answered.registers) {
            // Such a registration is no sign of life either.
            if is_late(answered.epoch) {
                return;
            }
            let known = self.workers.insert(
                from,
                Worker {
                    epoch: answered.epoch,
                    heard: now,
                    is_evicted: false,
                },
            );
            if known.is_none_or(|known| known.epoch != answered.epoch) {
                self.replaced.extend(present.map(|epoch| (from, epoch)));
                self.forget(from);
            }
        }
        if let Some(worker) = self.workers.get_mut(&from) {
            worker.heard = now;
        }
        for item in packet.payload().chunks(Feedback::LEN) {
            let Ok(Feedback { rid, client }) = Feedback::parse(item) else {
                continue;
            };
            let rpc = RpcId { client, rid };
            if self.passed.get(&rpc).is_some_and(|(at, _)| *at == from) {
                self.passed.remove(&rpc);
            }
        }
        let epoch = self.workers.get(&from).map(|worker| worker.epoch);
        if answered.is_some_and(|answered| answered.leaves && Some(answered.epoch) == epoch) {
            self.workers.remove(&from);
            self.forget(from);
        }
    }

    /// Checks the packets `said` that the router has sent in its last step.
    ///
    /// # Errors
    /// The router has broken one of the rules in the module documentation.
    pub fn check(&mut self, now: Instant, router: &Router, said: &[(To, Bytes)]) -> Result {
        let deadline = self.config.credit_deadline;
        // Another worker may receive the requests of an evicted one.
        let there = |at: Address| router.workers().any(|(worker, _)| worker == at);
        self.passed
            .retain(|_, (at, since)| now < *since + deadline && there(*at));
        self.workers
            .iter_mut()
            .for_each(|(at, worker)| worker.is_evicted = !there(*at));
        let copies = router.counters().packets_of_known_requests;
        let is_copy = std::mem::replace(&mut self.copies, copies) != copies;
        for (to, packet) in said {
            let To::One(to) = to else { continue };
            let Ok(header) =
                Packet::new_checked(&packet[..]).and_then(|packet| Header::parse(&packet))
            else {
                continue;
            };
            match (header.kind, header.extensions.forwarded) {
                (MessageType::Request, Some(forwarded)) => {
                    self.passes(
                        now,
                        *to,
                        RpcId {
                            client: forwarded.client,
                            rid: header.rid,
                        },
                        is_copy,
                    )?;
                }
                (MessageType::Drop, _) => {
                    let rpc = RpcId {
                        client: *to,
                        rid: header.rid,
                    };
                    if let Some((worker, _)) = self.passed.get(&rpc) {
                        return Err(Violation::ForwardedRequestRefused {
                            rpc,
                            worker: *worker,
                        });
                    }
                }
                _ => {}
            }
        }
        let free =
            |unanswered| self.config.choice != Choice::Jbsq || unanswered < self.config.bound;
        let idle = router.workers().find(|(_, unanswered)| free(*unanswered));
        match idle
            .filter(|_| router.waiting() > 0 && router.in_flight() < self.config.in_flight_max)
        {
            Some((worker, _)) => Err(Violation::WaitsDespiteFreeWorker {
                worker,
                waiting: router.waiting(),
            }),
            None => Ok(()),
        }
    }

    /// Checks the workers that the router knows after a step.
    ///
    /// # Errors
    /// The router lacks a worker that has registered, and that has neither left nor been silent.
    pub fn check_workers(&mut self, now: Instant, router: &Router) -> Result {
        let is_known = |at: &Address| router.workers().any(|(worker, _)| worker == *at);
        let is_permitted = |at: &Address| {
            self.config
                .permitted
                .as_ref()
                .is_none_or(|all| all.contains(at))
        };
        let mut live = self
            .workers
            .iter()
            .filter(|(_, worker)| now < worker.heard + self.config.silence);
        if let Some((&worker, _)) = live
            .find(|&(at, _)| is_permitted(at) && !is_known(at) && self.config.servers.is_empty())
        {
            return Err(Violation::WorkerForgotten { worker });
        }
        self.workers.retain(|at, _| is_known(at));
        Ok(())
    }

    fn passes(&mut self, now: Instant, to: Address, rpc: RpcId, is_copy: bool) -> Result {
        let there = self
            .workers
            .get(&to)
            .is_some_and(|worker| now < worker.heard + self.config.silence + MARGIN);
        if !there {
            return Err(Violation::RoutedToUnavailableWorker { rpc, worker: to });
        }
        if let Some(&(first, _)) = self.passed.get(&rpc) {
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
        let was_seen = !self.seen.insert((to, rpc));
        if was_seen && is_copy {
            return Ok(());
        }
        self.passed.insert(rpc, (to, now));
        let unanswered = self.passed.values().filter(|(at, _)| *at == to).count();
        if self.config.choice == Choice::Jbsq && unanswered > self.config.bound {
            return Err(Violation::WorkerOverloaded {
                worker: to,
                unanswered,
                bound: self.config.bound,
            });
        }
        Ok(())
    }

    fn forget(&mut self, worker: Address) {
        self.passed.retain(|_, (at, _)| *at != worker);
        self.seen.retain(|(at, _)| *at != worker);
    }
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

    /// Returns the records and the router for workers with a bound of one request.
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
