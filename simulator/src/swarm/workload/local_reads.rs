//! An application that makes local reads on every node, and checks the results that it gets. See
//! docs/internals/protocol/services.md#local-reads.
//!
//! - A reply is one that the service gave at or after the read's position, and no earlier in the
//!   log than the replies that the same process had returned before.
//! - A read fails if it's a write, if its position is from another cluster, or if the replica has
//!   diverged or has a stale store.
//! - A read times out only at its deadline, and doesn't wait for a position that was reached.
//!
//! Each process's [checker](crate::checkers::local_reads) also verifies where in the log a read
//! runs, even across restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{LocalAnswer, LocalQuery, LocalReadError, LocalReadId, LocalReply};
use hovercraft_core::{ClusterId, LogIndex, Node, Position};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::checkers::Violation;
use crate::probe::CallResult;
use crate::streams::stream;
use crate::swarm::options::Options;
use crate::swarm::service::executed::{Log, Logs, lock};
use crate::swarm::service::operation::Operation;
use crate::swarm::service::plan::Plan;
use crate::{Party, World};

const RUN_SHARE: f64 = 0.4;

const RECENT_OPERATIONS: usize = 32;

pub(super) struct LocalReader {
    rng: SmallRng,
    hosts: BTreeMap<u16, HostReads>,
}

#[derive(Default)]
struct HostReads {
    /// The reads of the current process.
    pending: BTreeMap<LocalReadId, Pending>,
    /// The process's replies so far prove that it has reached this index of the service.
    seen: LogIndex,
    /// The highest entry that any process on this host had applied when it was read.
    applied_max: LogIndex,
}

#[derive(Debug)]
struct Pending {
    /// `None` for the metrics.
    request: Option<Bytes>,
    after: Position,
    /// On the node's clock.
    deadline: Instant,
    /// [`HostReads::seen`] at submission.
    seen: LogIndex,
    was_position_reached: bool,
    must_fail: bool,
}

impl LocalReader {
    pub(super) fn start(options: &Options) -> Option<Self> {
        let mut rng = stream(options.seed, "local reads", 0);
        // Only these rare runs have replicas that halt, go back to skip an entry, or diverge.
        let has_unreadable_replicas = options.panics() || options.damages_state();
        if !rng.random_bool(RUN_SHARE) && !has_unreadable_replicas {
            return None;
        }
        Some(Self {
            rng,
            hosts: BTreeMap::new(),
        })
    }

    /// Checks the reads that have finished, and starts new ones. This runs right after replies, so
    /// a client's position is often ahead of a node.
    pub(super) fn act(
        &mut self,
        world: &mut World,
        plan: &Plan,
        logs: &Logs,
        operations: &[Operation],
    ) {
        let running = world.running();
        let chosen = running
            .choose(&mut self.rng)
            .filter(|_| self.rng.random_ratio(1, 4));

        for &id in &running {
            let host = self.hosts.entry(id).or_default();
            for reply in world.host_mut(id).take_local_replies() {
                if let Err(what) = host.check(world, id, logs, &reply) {
                    let what = format!("a local read on n{id} {what}");
                    world.report(Violation::InvalidReply { what });
                }
            }

            // A replica must refuse reads while it repeats entries or can't be trusted. Those
            // periods are short, so random reads would miss most of them.
            let should_refuse = world
                .node(id)
                .is_some_and(|node| node.applied() < host.applied_max || is_untrusted(node));
            if should_refuse || chosen == Some(&id) {
                self.read(world, id, plan, operations);
            }
        }
    }

    /// Repeats a client's recent request on node `id`, or collects its metrics.
    fn read(
        &mut self,
        world: &mut World,
        id: u16,
        plan: &Plan,
        operations: &[Operation],
    ) -> Option<()> {
        let rng = &mut self.rng;
        let node = world.node(id)?;

        // An application uses the request types of its own build.
        let age = plan.ages()[world.host(id).program()];
        let is_read = rng.random_ratio(15, 16);
        let request = operations
            .iter()
            .rev()
            .take(RECENT_OPERATIONS)
            .filter(|operation| operation.is_read == is_read && operation.age == age)
            .choose(rng)
            .filter(|_| rng.random_ratio(7, 8))
            .map(|operation| operation.request.clone());

        let cluster = node.cluster();
        let applied = node.applied();
        let after = match rng.random_range(0..16) {
            0 if cluster.is_complete() => Position::new(ClusterId(!cluster.0), applied),
            0..4 => Position::default(),
            4..8 => Position::new(cluster, applied + rng.random_range(0..3)),
            _ => world.clients().iter().choose(rng)?.position(),
        };
        let must_fail = is_untrusted(node)
            || !cluster.agrees_with(after.cluster())
            || (request.is_some() && !is_read);

        let timeout = Duration::from_micros(rng.random_range(1..50_000));
        let deadline = world.local_now(Party::Node(id)) + timeout;
        let query = request
            .clone()
            .map_or(LocalQuery::Metrics, LocalQuery::Request);
        let read = world.node_mut(id).read_locally(query, after, timeout)?;

        let host = self.hosts.entry(id).or_default();
        // Each process numbers its reads from 0.
        if read == LocalReadId(0) {
            host.pending.clear();
            host.seen = 0;
        }
        host.applied_max = host.applied_max.max(applied);
        let pending = Pending {
            request,
            after,
            deadline,
            seen: host.seen,
            was_position_reached: after.index() <= applied,
            must_fail,
        };
        host.pending.insert(read, pending);
        Some(())
    }
}

impl HostReads {
    /// Checks the result of a read on node `id`. The error completes a sentence about the read.
    fn check(
        &mut self,
        world: &World,
        id: u16,
        logs: &Logs,
        reply: &LocalReply,
    ) -> Result<(), String> {
        let Some(read) = self.pending.remove(&reply.id) else {
            return Err("has finished twice".to_owned());
        };
        let is_overdue = world.local_now(Party::Node(id)) >= read.deadline;

        let is_justified = match (&reply.result, &read.request) {
            (Ok(_), _) if read.must_fail => false,
            (Ok(LocalAnswer::Reply(bytes)), Some(request)) => {
                let numbers = world.checkers().numbers();
                let oldest = numbers.last_number_at(read.after.index()).max(read.seen);
                let index = logs
                    .all()
                    .iter()
                    .filter_map(|log| first_index_of(log, request, bytes, oldest))
                    .min();
                self.seen = self.seen.max(index.unwrap_or(0));
                index.is_some()
            }
            (Ok(LocalAnswer::Metrics(_)), None) => true,
            (Ok(_), _) => false,
            (Err(LocalReadError::PositionNotReached(_)), _) => {
                is_overdue && !read.was_position_reached
            }
            (Err(LocalReadError::Timeout), _) => is_overdue,
            (Err(LocalReadError::ForeignPosition(_)), _) => read.must_fail,
            (Err(_), _) => true,
        };
        if is_justified {
            return Ok(());
        }

        let result = format!("{:?}", reply.result);
        Err(format!("returned {result:.120} for {read:?}"))
    }
}

fn is_untrusted(node: &Node) -> bool {
    node.diverged_at().is_some() || node.stale_store().is_some()
}

/// Returns the first index from `oldest` on at which the service gave `reply` to `request`.
fn first_index_of(log: &Log, request: &Bytes, reply: &Bytes, oldest: LogIndex) -> Option<LogIndex> {
    let log = lock(log);
    let expected = CallResult::Reply(reply.clone());
    log.indices(request).find(|&index| {
        index >= oldest
            && log
                .answers(index, request)
                .any(|(_, answer)| *answer == expected)
    })
}
