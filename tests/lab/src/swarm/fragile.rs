//! The service for the [bugs](super::bugs) phase: a counter that can go wrong on one write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use hovercraft_core::service::{BoxError, decode, encode};
use hovercraft_core::{Class, Context, LogIndex, QueryContext, Reply, StateMachine};
use serde::{Deserialize, Serialize};
use simulator::check::PLANNED_PANIC;
use simulator::world::Program;

/// The way in which a node's service mishandles the faulty write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flaw {
    /// Gets a wrong state, which differs from node to node. A replay of the write is correct.
    Damage,
    /// Gets the same wrong state on every node and in every replay.
    Miscount,
    /// Like `Miscount`, and then panics.
    Panic,
}

/// The replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Count {
    pub(super) writes: u64,
    /// 0 in a correct state.
    pub(super) error: u64,
}

/// Controls and observes the services of all nodes. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(super) struct Services(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    faulty_write: Option<u64>,
    flaws: BTreeMap<u16, Flaw>,
    counts: BTreeMap<u16, Count>,
    erred_at: BTreeMap<u16, LogIndex>,
    ever_wrong: BTreeSet<u16>,
}

impl Services {
    /// Returns a build. An error shows in its state hash if it `has_hash`, and otherwise in its
    /// replies, so that each of the two comparisons has to find errors on its own.
    pub(super) fn program<const VERSION: u32>(&self, has_hash: bool) -> Program {
        let services = self.clone();
        Program::by_node(move |node| {
            let mut shared = services.lock();
            shared.counts.remove(&node);
            shared.erred_at.remove(&node);
            Fragile::<VERSION> {
                count: Count::default(),
                node,
                has_hash,
                services: services.clone(),
            }
        })
    }

    pub(super) fn faulty_write(&self) -> Option<u64> {
        self.lock().faulty_write
    }

    pub(super) fn set_faulty_write(&self, write: u64) {
        self.lock().faulty_write = Some(write);
    }

    pub(super) fn set_flaw(&self, node: u16, flaw: Option<Flaw>) {
        match flaw {
            Some(flaw) => self.lock().flaws.insert(node, flaw),
            None => self.lock().flaws.remove(&node),
        };
    }

    /// The state of a node's latest process.
    pub(super) fn count(&self, node: u16) -> Count {
        self.lock().counts.get(&node).copied().unwrap_or_default()
    }

    /// The entry on which a node's latest process went wrong, if it did.
    pub(super) fn erred_at(&self, node: u16) -> Option<LogIndex> {
        self.lock().erred_at.get(&node).copied()
    }

    /// The nodes that have ever had a wrong state, their own or one from a snapshot.
    pub(super) fn ever_wrong(&self) -> BTreeSet<u16> {
        self.lock().ever_wrong.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().expect("no panic happens under the lock")
    }
}

/// Counts writes. A write is its own number, and a read is empty.
struct Fragile<const VERSION: u32> {
    count: Count,
    node: u16,
    has_hash: bool,
    services: Services,
}

impl<const VERSION: u32> Fragile<VERSION> {
    fn take_flaw(&self, write: Option<u64>) -> Option<Flaw> {
        let mut shared = self.services.lock();
        if write != shared.faulty_write {
            return None;
        }
        match shared.flaws.get(&self.node) {
            Some(Flaw::Damage) => shared.flaws.remove(&self.node),
            flaw => flaw.copied(),
        }
    }

    fn publish(&self) {
        let mut shared = self.services.lock();
        shared.counts.insert(self.node, self.count);
        if self.count.error != 0 {
            shared.ever_wrong.insert(self.node);
        }
    }
}

impl<const VERSION: u32> StateMachine for Fragile<VERSION> {
    const VERSION: u32 = VERSION;

    fn classify(request: &[u8]) -> Class {
        if request.is_empty() {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.count.writes += 1;
        if let Some(flaw) = self.take_flaw(decode(request).ok()) {
            self.count.error += match flaw {
                Flaw::Damage => self.node.into(),
                Flaw::Miscount | Flaw::Panic => 1,
            };
            assert!(flaw != Flaw::Panic, "{PLANNED_PANIC}");
            let mut shared = self.services.lock();
            shared.erred_at.insert(self.node, context.index());
        }
        self.publish();

        let error = if self.has_hash { 0 } else { self.count.error };
        reply.write(&encode(&(self.count.writes, error)));
    }

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(&encode(&self.count.writes));
    }

    fn state_hash(&self) -> Option<u64> {
        self.has_hash
            .then_some(self.count.writes << 8 | self.count.error)
    }

    fn snapshot(&self) -> Vec<u8> {
        encode(&self.count).into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.count = decode(snapshot)?;
        self.publish();
        Ok(())
    }
}
