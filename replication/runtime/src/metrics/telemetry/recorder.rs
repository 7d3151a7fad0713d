//! Histograms, log lines and spans for finished operations.

use std::time::Duration;

use hovercraft_core::applier::{Applier, SLICE};
use hovercraft_core::id::NodeId;
use hovercraft_core::node::Histogram;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::methods::MethodTimes;
use super::stopwatch::StageTimes;
use super::trace::Trace;

/// The stages of an operation, in order.
pub const STAGES: [&str; 4] = ["order", "commit", "execute", "reply"];
/// Name of the end-to-end duration histogram in status reports.
pub const TOTAL_HISTOGRAM_NAME: &str = "operation.duration";

/// Returns the name of the histogram for `stage` in status reports.
pub fn stage_histogram_name(stage: &str) -> String {
    format!("operation.stage_duration.{stage}")
}

/// Rate limit for logging slow operations, since under overload all of them are slow.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

const SAMPLE_OPERATIONS_MAX: u8 = 8;
// Indexes of an operation's timestamps.
const RECEIVED: usize = 0;
const ORDERED: usize = 1;
const COMMITTED: usize = 2;
const EXECUTED: usize = 3;
const ANSWERED: usize = 4;

r2p2::counters! {
    /// Counters of the operations that a node has answered.
    pub struct OperationCounters;

    /// Operations that took at least `telemetry.slow_operation_ms`.
    slow,
}

/// Consecutive operations recorded as one weighted sample.
///
/// They share their first three timestamps and their replies leave together, so the total duration
/// is exact and only the end of execution is approximate.
#[derive(Debug)]
struct Sample {
    stage_times: StageTimes,
    first_executed: Instant,
    last_executed: Instant,
}

impl Sample {
    /// A traced operation can't join the sample, because it needs exact times. Nor can a slow one,
    /// which would be averaged with its predecessors.
    #[inline]
    fn can_merge(&self, next: &StageTimes, now: Instant) -> bool {
        let current = &self.stage_times;
        current.committed == next.committed
            && current.ordered == next.ordered
            && current.received == next.received
            && current.is_replier == next.is_replier
            && !(current.is_traced || next.is_traced)
            && current.operations.saturating_add(next.operations) <= SAMPLE_OPERATIONS_MAX
            && now < self.first_executed + SLICE
    }

    fn executed_at(&self) -> Instant {
        let first = self.first_executed.as_nanos();
        let last = self.last_executed.as_nanos();
        Instant::from_nanos(first.midpoint(last))
    }
}

/// Records latencies and traces on the executing thread.
#[derive(Debug)]
pub(crate) struct Recorder {
    node: NodeId,
    clock: Clock,
    slow_threshold_ns: u64,
    unanswered: Vec<Sample>,
    stages: [Histogram; 4],
    total: Histogram,
    next_log_at: Instant,
    methods: MethodTimes,
    /// When this thread started the work that [`end_lap`](Self::end_lap) will measure.
    lap_started_at: Instant,
    pub(crate) counters: OperationCounters,
}

impl Recorder {
    pub(crate) fn new(node: NodeId, clock: Clock, slow_ms: u64) -> Self {
        Self {
            node,
            clock,
            slow_threshold_ns: slow_ms * 1_000_000,
            unanswered: Vec::new(),
            stages: STAGES.map(|stage| Histogram::new(&stage_histogram_name(stage))),
            total: Histogram::new(TOTAL_HISTOGRAM_NAME),
            next_log_at: Instant::ZERO,
            methods: MethodTimes::default(),
            lap_started_at: clock.now(),
            counters: OperationCounters::default(),
        }
    }

    /// Keeps the time until `now`, which was spent on I/O or waiting, from being charged to a call.
    #[inline]
    pub(crate) fn start_lap(&mut self, now: Instant) {
        self.lap_started_at = now;
    }

    /// [Charges](Self::charge_call) the time since the lap started, and starts the next one.
    #[inline]
    pub(crate) fn end_lap(
        &mut self,
        applier: &mut Applier,
        now: Instant,
        stage_times: &mut Option<StageTimes>,
    ) {
        let started_at = std::mem::replace(&mut self.lap_started_at, now);
        let nanos = now.as_nanos().saturating_sub(started_at.as_nanos());
        self.charge_call(applier, nanos, stage_times);
    }

    /// Charges `nanos` to the applier's latest call, unless that has been charged already. Also
    /// notes the call in `stage_times`, and logs any failed call.
    #[inline]
    pub(crate) fn charge_call(
        &mut self,
        applier: &mut Applier,
        nanos: u64,
        stage_times: &mut Option<StageTimes>,
    ) {
        let Some(call) = applier.take_call() else {
            return;
        };
        self.methods.charge(applier.methods(), call.method(), nanos);
        if let Some(times) = stage_times
            && nanos >= times.call_nanos
        {
            times.call = Some(call);
            times.call_nanos = nanos;
        }

        if let Some(failed) = applier.take_failed_call() {
            self.methods
                .log_failure(self.node, self.lap_started_at, applier.methods(), failed);
        }
    }

    /// Records that an operation finished executing at `now`.
    #[inline]
    pub(crate) fn record_executed(&mut self, now: Instant, stage_times: Option<StageTimes>) {
        let Some(stage_times) = stage_times else {
            return;
        };

        match self.unanswered.last_mut() {
            Some(sample) if sample.can_merge(&stage_times, now) => {
                sample.stage_times.operations += stage_times.operations;
                sample.last_executed = now;
            }
            _ => self.unanswered.push(Sample {
                stage_times,
                first_executed: now,
                last_executed: now,
            }),
        }
    }

    /// Records that the replies to all executed operations were sent at `now`, by updating the
    /// histograms, emitting traces and logging slow operations.
    pub(crate) fn record_replies_sent(&mut self, now: Instant) {
        for sample in &self.unanswered {
            let stage_times = &sample.stage_times;
            let times = [
                stage_times.received,
                stage_times.ordered,
                stage_times.committed,
                sample.executed_at(),
                now,
            ];
            let method = || stage_times.call.map(|call| self.methods.name(call));

            if stage_times.is_traced {
                // Only the replier goes through the last stage.
                let times = if stage_times.is_replier {
                    &times[..]
                } else {
                    &times[..=EXECUTED]
                };
                let trace = Trace::new(stage_times.cluster, stage_times.index, self.clock.now());
                trace.emit_node_spans(self.node, stage_times, method(), &STAGES, times);
            }
            if !stage_times.is_replier || stage_times.operations == 0 {
                continue;
            }

            let nanos = |from: usize, to: usize| {
                times[to].as_nanos().saturating_sub(times[from].as_nanos())
            };
            for (stage, histogram) in self.stages.iter_mut().enumerate() {
                histogram.record_many(nanos(stage, stage + 1), stage_times.operations);
            }
            let total_ns = nanos(RECEIVED, ANSWERED);
            self.total.record_many(total_ns, stage_times.operations);

            if total_ns < self.slow_threshold_ns {
                continue;
            }

            self.counters.slow += u64::from(stage_times.operations);
            if now >= self.next_log_at {
                self.next_log_at = now + LOG_INTERVAL;
                let key = stage_times
                    .call
                    .map(|call| tracing::field::display(call.key()));
                tracing::warn!(
                    node = %self.node,
                    method = method(),
                    key,
                    method_us = stage_times.call_nanos / 1000,
                    index = stage_times.index,
                    total_us = total_ns / 1000,
                    order_us = nanos(RECEIVED, ORDERED) / 1000,
                    commit_us = nanos(ORDERED, COMMITTED) / 1000,
                    execute_us = nanos(COMMITTED, EXECUTED) / 1000,
                    reply_us = nanos(EXECUTED, ANSWERED) / 1000,
                    slow_so_far = self.counters.slow,
                    "slow operation; `hovercraft doctor` looks for the cause"
                );
            }
        }
        self.unanswered.clear();
    }

    pub(crate) fn method_counters(&self, applier: &Applier) -> Vec<(String, u64)> {
        self.methods.counters(applier.methods())
    }

    pub(crate) fn histograms(&self) -> Vec<Histogram> {
        self.stages.iter().chain([&self.total]).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_replier_records_the_stages() {
        let [received, ordered, committed, executed, answered] =
            [1, 2, 4, 8, 16].map(|ms| Instant::ZERO + Duration::from_millis(ms));
        for (slow_ms, slow) in [(15, 1), (16, 0)] {
            let mut recorder = Recorder::new(NodeId(1), Clock::new(), slow_ms);
            for is_replier in [true, false] {
                let stage_times = StageTimes {
                    received,
                    ordered,
                    committed,
                    operations: 1,
                    is_replier,
                    ..StageTimes::default()
                };
                recorder.record_executed(executed, Some(stage_times));
                recorder.record_replies_sent(answered);
            }
            let sums: Vec<f64> = recorder
                .histograms()
                .iter()
                .map(|histogram| histogram.sum_ns / 1e6)
                .collect();
            assert_eq!(
                (sums, recorder.counters.slow),
                (vec![1.0, 2.0, 4.0, 8.0, 15.0], slow)
            );
        }
    }

    #[test]
    fn merged_operations_keep_their_count_and_total_duration() {
        let mut recorder = Recorder::new(NodeId(1), Clock::new(), 1);
        for executed in 1..=20 {
            recorder.record_executed(at(executed), Some(operation()));
        }
        let weights: Vec<_> = recorder
            .unanswered
            .iter()
            .map(|sample| sample.stage_times.operations)
            .collect();
        assert_eq!(weights, [8, 8, 4]);

        recorder.record_replies_sent(at(1000));
        let histograms = recorder.histograms();
        assert!(histograms.iter().all(|histogram| histogram.count() == 20));
        let sums_us: Vec<f64> = histograms
            .iter()
            .map(|histogram| histogram.sum_ns / 1e3)
            .collect();
        assert_eq!(sums_us, [0.0, 0.0, 210.0, 19_790.0, 20_000.0]);
        assert_eq!(recorder.counters.slow, 20);
    }

    #[test]
    fn slow_traced_and_unrelated_operations_are_not_merged() {
        let cases = [
            (Instant::ZERO + SLICE, operation()),
            (
                at(1),
                StageTimes {
                    is_traced: true,
                    ..operation()
                },
            ),
            (
                at(1),
                StageTimes {
                    is_replier: false,
                    ..operation()
                },
            ),
            (
                at(1),
                StageTimes {
                    received: at(1),
                    ..operation()
                },
            ),
            (
                at(1),
                StageTimes {
                    ordered: at(1),
                    ..operation()
                },
            ),
            (
                at(1),
                StageTimes {
                    committed: at(1),
                    ..operation()
                },
            ),
        ];
        for (executed, next) in cases {
            let mut recorder = Recorder::new(NodeId(1), Clock::new(), 1);
            recorder.record_executed(Instant::ZERO, Some(operation()));
            recorder.record_executed(executed, Some(next));
            assert_eq!(recorder.unanswered.len(), 2, "{next:?}");
        }
    }

    fn at(micros: u64) -> Instant {
        Instant::ZERO + Duration::from_micros(micros)
    }

    fn operation() -> StageTimes {
        StageTimes {
            operations: 1,
            is_replier: true,
            ..StageTimes::default()
        }
    }
}
