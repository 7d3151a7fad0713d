//! The service for random scenarios: registers, a few of which have side effects or bugs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, ClientId, Context, QueryContext, Reply, StateMachine};

use simulator::Registers;
use simulator::registers::Request::{self, Add, Set};
use simulator::world::Program;

/// The register that the [bugs](Bugs) affect.
pub(super) const FRAGILE: u64 = 100;
/// Setting this register returns the agreed time of day, in nanoseconds.
pub(super) const DATE: u64 = 101;
/// Setting this register subscribes the client to all events.
pub(super) const WATCHER: u64 = 102;
/// Setting this register starts a timer of that many milliseconds, which sends an event.
pub(super) const ALARM: u64 = 103;
/// See [`publish`].
const PUBLISH: u64 = 104;

/// Returns a request that sends `count` events of `len` bytes to the watcher.
pub(super) fn publish(count: usize, len: usize) -> Request {
    Set(PUBLISH, (count as u64) << 32 | len as u64)
}

/// Bugs to inject into a cluster's services. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(super) struct Bugs {
    surplus: Arc<AtomicU64>,
    /// One bit for each node whose next write corrupts [`FRAGILE`].
    doomed: Arc<AtomicU64>,
}

impl Bugs {
    /// Makes services that start from now on add `surplus` to each addition to [`FRAGILE`].
    pub(super) fn set_surplus(&self, surplus: u64) {
        self.surplus.store(surplus, Relaxed);
    }

    /// Makes the next write on this node add the node's id to [`FRAGILE`].
    pub(super) fn damage(&self, id: u16) {
        self.doomed.fetch_or(1 << id, Relaxed);
    }

    /// Returns builds for versions 1 and 2 that have these bugs.
    pub(super) fn programs(&self, has_hash: bool) -> Vec<Program> {
        vec![self.program::<1>(has_hash), self.program::<2>(has_hash)]
    }

    fn program<const VERSION: u32>(&self, has_hash: bool) -> Program {
        let Self { surplus, doomed } = self.clone();
        Program::by_node(move |id| Service::<VERSION> {
            registers: Registers::default(),
            id,
            has_hash,
            surplus: surplus.load(Relaxed),
            doomed: Arc::clone(&doomed),
        })
    }
}

struct Service<const VERSION: u32> {
    registers: Registers,
    id: u16,
    has_hash: bool,
    surplus: u64,
    doomed: Arc<AtomicU64>,
}

impl<const VERSION: u32> Service<VERSION> {
    fn send(&self, len: usize, context: &mut Context<'_>) {
        context.send_bytes(ClientId(self.registers.value(WATCHER)), vec![0; len]);
    }
}

impl<const VERSION: u32> StateMachine for Service<VERSION> {
    const VERSION: u32 = VERSION;

    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let me = 1 << self.id;
        if self.doomed.fetch_and(!me, Relaxed) & me != 0 {
            self.registers.apply(
                &Add(FRAGILE, self.id.into()).encode(),
                context,
                &mut Reply::new(8),
            );
        }

        let executed = match Request::decode(request) {
            Some(Add(FRAGILE, amount)) => Add(FRAGILE, amount + self.surplus).encode(),
            Some(Set(WATCHER, _)) => {
                Set(WATCHER, context.client().map_or(0, |client| client.0)).encode()
            }
            Some(Set(DATE, _)) => {
                reply.write(&context.wall_clock().as_nanos().to_be_bytes());
                return;
            }
            Some(Set(ALARM, millis)) => {
                context
                    .set_timer(0, context.now() + Duration::from_millis(millis))
                    .expect("there is one timer");
                request.clone()
            }
            Some(Set(PUBLISH, amount)) => {
                for _ in 0..amount >> 32 {
                    self.send(amount as u32 as usize, context);
                }
                request.clone()
            }
            _ => request.clone(),
        };

        self.registers.apply(&executed, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.registers.query(request, context, reply);
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.send(1, context);
    }

    fn state_hash(&self) -> Option<u64> {
        if !self.has_hash {
            return None;
        }
        self.registers.state_hash()
    }

    fn snapshot(&self) -> Vec<u8> {
        self.registers.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.registers.restore(snapshot)
    }
}
