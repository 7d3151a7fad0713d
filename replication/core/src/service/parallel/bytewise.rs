//! A snapshot starts with the partition count. Each partition then stores its timer count, its
//! timers (time, id and partition mask), and its state in [blocks](crate::snapshot::blocks). All
//! numbers are big-endian `u64`s.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use super::{
    Layer, Needs, Parallel, PartitionRestoreError, Partitions, Parts, check_partition_count,
    panic_unimplemented, restore_timer,
};
use crate::service::{
    BoxError, Bytewise, Class, ClientId, Context, Descriptor, Metrics, QueryContext, Reply,
    SessionEnd, ShortRead, SnapshotView, StateMachine, Timers, Versions, ViewOffer,
};
use crate::snapshot::blocks::{BlockReader, BlockWriter};

/// A [`StateMachine`] whose state is partitioned, so that writes can run in parallel.
///
/// Run it as `Parallel<Self, Bytewise>`. See [`ParallelService`](super::ParallelService) for the
/// full contract of each item.
pub trait ParallelMachine: StateMachine + Sync + Sized {
    /// The number of partitions, which must be a power of two up to 64.
    const PARTITIONS: usize = 1;

    /// Estimates how long `request` takes to execute, to within an order of magnitude.
    fn cost(request: &[u8]) -> Duration;

    /// Declares the partitions that `request` accesses. This must depend only on the request, and
    /// never change between versions.
    fn needs(request: &[u8]) -> Needs {
        let _ = request;
        Needs::one(0)
    }

    /// Declares the partitions that receive `session_opened` (if `end` is `None`) or
    /// `session_closed`.
    fn session_needs(client: ClientId, end: Option<SessionEnd>) -> Needs {
        let _ = (client, end);
        Needs::ALL
    }

    /// Executes a write that accesses several partitions. The default implementation panics.
    fn apply_across(
        parts: &mut Parts<Self>,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        let _ = (parts, context, request, reply);
        panic_unimplemented("apply_across")
    }

    /// Executes a read that accesses several partitions. The default implementation panics.
    fn query_across(
        parts: &Parts<Self>,
        request: &Bytes,
        context: &QueryContext,
        reply: &mut Reply,
    ) {
        let _ = (parts, context, request, reply);
        panic_unimplemented("query_across")
    }

    /// Called when a timer set with [`Parts::set_timer`] fires. The default implementation panics.
    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_>) {
        let _ = (parts, id, context);
        panic_unimplemented("timer_across")
    }
}

impl<M: ParallelMachine> StateMachine for Parallel<M, Bytewise> {
    const VERSION: u32 = M::VERSION;
    const OPERATIONS: &'static [(u8, &'static str)] = M::OPERATIONS;

    fn classify(request: &[u8]) -> Class {
        M::classify(request)
    }

    fn allow_over_quota(request: &[u8]) -> bool {
        M::allow_over_quota(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.execute_write(
            M::needs(request),
            reply,
            context,
            |state, reply, context| state.apply(request, context, reply),
            |parts, reply, context| M::apply_across(parts, request, context, reply),
        );
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        query(self, M::needs(request), request, context, reply);
    }

    fn read_view(&self, request: &[u8]) -> Option<Self> {
        self.view_of(M::needs(request), |state| state.read_view(request))
    }

    fn view_or_query(&self, request: &Bytes, short: ShortRead<'_>) -> Option<ViewOffer> {
        let needs = M::needs(request);
        let read_view = || self.view_of(needs, |state| state.read_view(request));
        let offer = ViewOffer::ask(read_view, Self::query);
        if let (None, Some((context, reply))) = (&offer, short) {
            query(self, needs, request, context, reply);
        }
        offer
    }

    fn prefetch(&self, request: &Bytes) {
        self.for_each_available(M::needs(request), |state| state.prefetch(request));
    }

    fn prefetch_timer(&self, partition: u64) {
        self.prefetch_next_timers(partition, M::prefetch_timer);
    }

    fn timer(&mut self, partition: u64, context: &mut Context<'_>) {
        self.fire_next_timer(partition, context, M::timer, M::timer_across);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.run_session_callback(client, None, context, |state, context| {
            state.session_opened(client, context)
        });
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.run_session_callback(client, Some(reason), context, |state, context| {
            state.session_closed(client, reason, context)
        });
    }

    fn state_hash(&self) -> Option<u64> {
        self.combined_hash(M::state_hash)
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.collect_metrics(M::metrics, metrics);
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut snapshot = Vec::new();
        self.view()
            .write(&mut snapshot)
            .expect("writing to a vector cannot fail");
        snapshot
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        self.restore_from(&mut snapshot)
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        let views = self.parts.all_partitions().map(|partition| PartitionView {
            timers: partition.timers.clone(),
            state: partition.state.view(),
        });
        Box::new(PartitionViews(views.collect()))
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        check_partition_count(read_u64(from)? as usize, M::PARTITIONS)?;

        for number in 0..M::PARTITIONS as u64 {
            let (state, timers) = self.parts.partition_mut(number).split_mut();
            *timers = read_timers(from, number, M::PARTITIONS)?;

            let mut blocks = BlockReader::new(from);
            state.restore_from(&mut blocks)?;
            expect_end(&mut blocks)?;
        }
        Ok(expect_end(from)?)
    }

    fn engine(&self) -> String {
        (0..M::PARTITIONS as u64)
            .find_map(|number| self.parts.state_if_available(number))
            .map(M::engine)
            .unwrap_or_default()
    }

    fn versions(name: &str) -> Result<Versions, String> {
        let descriptor = Descriptor::bytewise(name, M::VERSION).with_partitions(M::PARTITIONS);
        Ok(Versions::single(descriptor))
    }

    fn set_active_version(&mut self, active: &Descriptor) {
        for number in 0..M::PARTITIONS as u64 {
            let (state, _) = self.parts.partition_mut(number).split_mut();
            state.set_active_version(active);
        }
    }

    fn upgrade(&mut self, to: &Descriptor, context: &mut Context<'_>) -> Result<(), BoxError> {
        for number in 0..M::PARTITIONS as u64 {
            self.run_callback(number, context, |state, context| state.upgrade(to, context))?;
        }
        Ok(())
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        Some(self)
    }
}

#[inline]
fn query<M: ParallelMachine>(
    service: &Parallel<M, Bytewise>,
    needs: Needs,
    request: &Bytes,
    context: &QueryContext,
    reply: &mut Reply,
) {
    service.execute_read(
        needs,
        reply,
        |state, reply| state.query(request, context, reply),
        |parts, reply| M::query_across(parts, request, context, reply),
    );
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

    fn execute(
        service: &mut Parallel<M, Self>,
        class: Class,
        context: &mut Context<'_>,
        request: &Bytes,
        reply: &mut Reply,
    ) {
        match class {
            Class::Read => service.query(request, context, reply),
            Class::Write => service.apply(request, context, reply),
        }
    }
}

struct PartitionViews(Vec<PartitionView>);

struct PartitionView {
    timers: Timers,
    state: Box<dyn SnapshotView>,
}

impl SnapshotView for PartitionViews {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.0.len() as u64).to_be_bytes())?;

        for PartitionView { timers, state } in self.0 {
            to.write_all(&(timers.stored_len() as u64).to_be_bytes())?;
            for (at, id, partitions) in timers.stored() {
                let fields = [at.as_nanos(), id, partitions].map(u64::to_be_bytes);
                to.write_all(fields.as_flattened())?;
            }

            let mut blocks = BlockWriter::new(to);
            state.write(&mut blocks)?;
            blocks.finish()?;
        }
        Ok(())
    }
}

fn read_timers(
    from: &mut dyn Read,
    number: u64,
    count: usize,
) -> Result<Timers, PartitionRestoreError> {
    let mut timers = Timers::per_partition(count);
    for _ in 0..read_u64(from)? {
        let at = Instant::from_nanos(read_u64(from)?);
        let id = read_u64(from)?;
        let partitions = read_u64(from)?;
        restore_timer(&mut timers, number, count, (at, id, partitions))?;
    }
    Ok(timers)
}

fn read_u64(from: &mut dyn Read) -> Result<u64, PartitionRestoreError> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)
        .map_err(PartitionRestoreError::Truncated)?;
    Ok(u64::from_be_bytes(bytes))
}

fn expect_end(from: &mut dyn Read) -> Result<(), PartitionRestoreError> {
    match from.read(&mut [0]) {
        Ok(0) => Ok(()),
        Ok(_) => Err(PartitionRestoreError::TrailingBytes),
        Err(error) => Err(PartitionRestoreError::Truncated(error)),
    }
}
