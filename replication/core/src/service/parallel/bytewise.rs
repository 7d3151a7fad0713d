//! Partitions whose requests and replies are bytes.
//!
//! A snapshot has the number of partitions. Each partition follows with the number of its timers,
//! the timers, and its state in [blocks](crate::snapshot::blocks). A timer has its time, its id,
//! and a bit for each partition that it has declared. Numbers are u64 in network byte order.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use super::{Layer, Needs, Parallel, Partitions, Parts, check_count, missing, restore_timer};
use crate::service::{
    BoxError, Bytewise, Class, ClientId, Context, Descriptor, Metrics, QueryContext, Reply,
    SessionEnd, SnapshotView, StateMachine, Timers, Versions,
};
use crate::snapshot::blocks::{BlockReader, BlockWriter};

/// A [`StateMachine`] whose long requests run on worker threads. Start it as
/// `Parallel<Self, Bytewise>`.
///
/// [`ParallelService`](super::ParallelService) describes the contract of each item.
pub trait ParallelMachine: StateMachine + Sync + Sized {
    /// Number of partitions into which the service's state is split, so that requests on different
    /// partitions can run in parallel. It must be a power of two up to 64.
    const PARTITIONS: usize = 1;

    /// Estimates how long `request` takes to execute. The right order of magnitude is enough,
    /// because the estimate only decides which thread runs the request.
    fn cost(request: &[u8]) -> Duration;

    /// Declares the partitions that a request needs. The result may depend only on the request, and
    /// must be the same in all versions of the program.
    fn needs(request: &[u8]) -> Needs {
        let _ = request;
        Needs::one(0)
    }

    /// Declares which partitions (independent parts of the service's state) are notified when the
    /// session of `client` starts or ends. They get `session_opened` if `end` is `None`, and
    /// otherwise `session_closed`.
    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        let _ = (client, end);
        Needs::ALL
    }

    /// Returns a cheap copy of this partition (shard) of the service's state, so that a long read
    /// can run on the copy while writes continue. If this returns `None`, writes to the partitions
    /// being read wait until the read ends.
    fn read_view(&self) -> Option<Self> {
        None
    }

    /// Executes a write that accesses several or all partitions of the service's state. The default
    /// implementation panics.
    fn apply_across(
        parts: &mut Parts<Self>,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        let _ = (parts, context, request, reply);
        missing("apply_across")
    }

    /// Executes a read that accesses several or all partitions (shards) of the service's state. The
    /// default implementation panics.
    fn query_across(
        parts: &Parts<Self>,
        request: &Bytes,
        context: &QueryContext,
        reply: &mut Reply,
    ) {
        let _ = (parts, context, request, reply);
        missing("query_across")
    }

    /// Handles a timer that was set with [`Parts::set_timer`], and that spans several partitions of
    /// the service's state. The default implementation panics.
    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_>) {
        let _ = (parts, id, context);
        missing("timer_across")
    }
}

impl<M: ParallelMachine> StateMachine for Parallel<M, Bytewise> {
    const VERSION: u32 = M::VERSION;

    fn classify(request: &[u8]) -> Class {
        M::classify(request)
    }

    fn allow_over_quota(request: &[u8]) -> bool {
        M::allow_over_quota(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.write(
            (M::needs(request), reply),
            context,
            |state, reply, context| state.apply(request, context, reply),
            |parts, reply, context| M::apply_across(parts, request, context, reply),
        );
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.read(
            (M::needs(request), reply),
            |state, reply| state.query(request, context, reply),
            |parts, reply| M::query_across(parts, request, context, reply),
        );
    }

    fn prefetch(&self, request: &Bytes) {
        self.for_present(M::needs(request), |state| state.prefetch(request));
    }

    fn timer(&mut self, partition: u64, context: &mut Context<'_>) {
        self.fire(partition, context, M::timer, M::timer_across);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.notify((client, None), context, |state, context| {
            state.session_opened(client, context)
        });
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.notify((client, Some(reason)), context, |state, context| {
            state.session_closed(client, reason, context)
        });
    }

    fn state_hash(&self) -> Option<u64> {
        self.hash(M::state_hash)
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.collect_metrics(M::metrics, metrics);
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut to = Vec::new();
        self.view()
            .write(&mut to)
            .expect("writing to a vector cannot fail");
        to
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        self.restore_from(&mut snapshot)
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(Views(
            self.parts
                .present()
                .map(|of| (of.timers.clone(), of.state.view()))
                .collect(),
        ))
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        check_count(read_number(from)? as usize, M::PARTITIONS)?;
        for number in 0..M::PARTITIONS as u64 {
            let (state, timers) = self.parts.partition_mut(number).exclusive();
            *timers = read_timers(from, number, M::PARTITIONS)?;
            let mut blocks = BlockReader::new(from);
            state.restore_from(&mut blocks)?;
            read_end(&mut blocks)?;
            self.follow_across(number);
        }
        Ok(read_end(from)?)
    }

    fn engine(&self) -> String {
        (0..M::PARTITIONS as u64)
            .find_map(|number| self.parts.state(number))
            .map(M::engine)
            .unwrap_or_default()
    }

    fn versions(name: &str) -> Result<Versions, String> {
        Ok(Versions::only(
            Descriptor::bytewise(name, M::VERSION).with_partitions(M::PARTITIONS),
        ))
    }

    fn follow(&mut self, in_force: &Descriptor) {
        (0..M::PARTITIONS as u64).for_each(|number| {
            self.parts
                .partition_mut(number)
                .exclusive()
                .0
                .follow(in_force)
        });
    }

    fn upgrade(&mut self, to: &Descriptor, context: &QueryContext) -> Result<(), BoxError> {
        for number in 0..M::PARTITIONS as u64 {
            let (state, _) = self.parts.partition_mut(number).exclusive();
            state.upgrade(to, &context.for_upgrade_of(number))?;
        }
        Ok(())
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        Some(self)
    }
}

impl<M: ParallelMachine> Layer<M> for Bytewise {
    const COUNT: usize = M::PARTITIONS;

    fn cost(request: &[u8]) -> Duration {
        M::cost(request)
    }

    fn needs(request: &[u8]) -> Option<Needs> {
        Some(M::needs(request))
    }

    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        M::session_needs(client, end)
    }

    fn read_view(state: &M) -> Option<M> {
        state.read_view()
    }

    fn execute(
        on: &mut Parallel<M, Self>,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    ) {
        match class {
            Class::Read => on.query(request, context, reply),
            Class::Write => on.apply(request, context, reply),
        }
    }
}

/// A snapshot of a service whose state is split into partitions: the timers and the frozen state of
/// each partition.
struct Views(Vec<(Timers, Box<dyn SnapshotView>)>);

impl SnapshotView for Views {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.0.len() as u64).to_be_bytes())?;
        for (timers, state) in self.0 {
            to.write_all(&(timers.len() as u64).to_be_bytes())?;
            for (at, id, partitions) in timers.with_partitions() {
                to.write_all(
                    [at.as_nanos(), id, partitions]
                        .map(u64::to_be_bytes)
                        .as_flattened(),
                )?;
            }
            let mut blocks = BlockWriter::new(to);
            state.write(&mut blocks)?;
            blocks.finish()?;
        }
        Ok(())
    }
}

fn read_timers(from: &mut dyn Read, number: u64, count: usize) -> Result<Timers, String> {
    let mut timers = Timers::share(count);
    for _ in 0..read_number(from)? {
        let timer = (
            Instant::from_nanos(read_number(from)?),
            read_number(from)?,
            read_number(from)?,
        );
        restore_timer(&mut timers, (number, count), timer)?;
    }
    Ok(timers)
}

fn read_number(from: &mut dyn Read) -> Result<u64, String> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)
        .map_err(|error| format!("the snapshot is truncated: {error}"))?;
    Ok(u64::from_be_bytes(bytes))
}

fn read_end(from: &mut dyn Read) -> Result<(), String> {
    match from.read(&mut [0]) {
        Ok(0) => Ok(()),
        Ok(_) => Err("more bytes follow the end of a partition".to_owned()),
        Err(error) => Err(format!("the snapshot is truncated: {error}")),
    }
}
