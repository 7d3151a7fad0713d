//! Execution time by method, and the log line for a failed call.

use std::cmp::Reverse;
use std::time::Duration;

use hovercraft_core::applier::{Call, CountedMethod};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::MethodTable;
use r2p2::Instant;

/// Limits the methods in a status report, which is sent as one burst of datagrams.
const REPORTED_MAX: usize = 64;

/// Rate limit for logging failures, which any client can provoke. It applies to each method, so
/// that one that fails all the time doesn't hide the others.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

r2p2::counters! {
    /// The runtime's timing counters for one method.
    pub struct MethodTimeCounters;

    /// Time spent executing the method. It is sampled for bundles that contain writes.
    execution_us,
}

/// Returns the name of a method's `counter` in status reports.
pub fn method_counter_name(counter: &str, method: &str) -> String {
    format!("method.{counter}.{method}")
}

/// Has the same order as the applier's methods.
#[derive(Debug, Default)]
pub(super) struct MethodTimes(Vec<MethodTime>);

#[derive(Debug)]
struct MethodTime {
    /// A copy, because replies may be sent while another thread is restoring the applier.
    name: String,
    nanos: u64,
    next_log_at: Instant,
}

impl MethodTimes {
    /// Adds `nanos` to the time of the method at `position` in `methods`.
    #[inline]
    pub(super) fn charge(&mut self, methods: &[CountedMethod], position: usize, nanos: u64) {
        if self.0.len() < methods.len() {
            self.add_new(methods);
        }
        self.0[position].nanos += nanos;
    }

    #[cold]
    fn add_new(&mut self, methods: &[CountedMethod]) {
        let new = methods[self.0.len()..].iter().map(|method| MethodTime {
            name: method.name().to_owned(),
            nanos: 0,
            next_log_at: Instant::ZERO,
        });
        self.0.extend(new);
    }

    /// The name of a call that has been [charged](Self::charge).
    pub(super) fn name(&self, call: Call) -> &str {
        &self.0[call.method()].name
    }

    /// Returns whether the failure was logged.
    #[cold]
    pub(super) fn log_failure(
        &mut self,
        node: NodeId,
        now: Instant,
        methods: &[CountedMethod],
        call: Call,
    ) -> bool {
        self.add_new(methods);
        let method = &mut self.0[call.method()];
        if now < method.next_log_at {
            return false;
        }

        method.next_log_at = now + LOG_INTERVAL;
        // The error's text is left out, because it may quote the arguments.
        tracing::warn!(
            %node,
            method = method.name.as_str(),
            key = %call.key(),
            failure = call.failure().map(|failure| failure.name()),
            errors_so_far = methods[call.method()].counters().errors,
            "a call failed"
        );
        true
    }

    /// Returns the counters of the [`REPORTED_MAX`] methods that have taken the most time.
    pub(super) fn counters(&self, methods: &[CountedMethod]) -> Vec<(String, u64)> {
        let nanos = |position: usize| self.0.get(position).map_or(0, |method| method.nanos);
        // Methods without calls are included, or Prometheus would miss their first increase.
        let mut ranked: Vec<_> = methods
            .iter()
            .enumerate()
            .filter(|(_, method)| {
                method.counters().calls > 0 || method.name() != MethodTable::UNKNOWN
            })
            .map(|(position, method)| (nanos(position), method))
            .collect();
        ranked.sort_by_key(|(nanos, method)| Reverse((*nanos, method.counters().calls)));

        let unreported = ranked.len().saturating_sub(REPORTED_MAX);
        let mut counters = vec![("operation.unreported_methods".to_owned(), unreported as u64)];
        for (nanos, method) in ranked.into_iter().take(REPORTED_MAX) {
            let time = MethodTimeCounters {
                execution_us: nanos / 1000,
            };
            for (counter, value) in method.counters().iter().chain(time.iter()) {
                counters.push((method_counter_name(counter, method.name()), value));
            }
        }
        counters
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hovercraft_core::StateMachine;
    use hovercraft_core::applier::{Applier, ApplierConfig, LocalQuery, LocalReadId, Work};
    use hovercraft_core::service::{BoxError, Class, Context, QueryContext, Reply};

    use super::*;

    /// Has the methods `m0` and so on, which all fail.
    struct Failing(u8);

    impl StateMachine for Failing {
        fn classify(_: &[u8]) -> Class {
            Class::Read
        }

        fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

        fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
            reply.fail("on purpose");
        }

        fn snapshot(&self) -> Vec<u8> {
            Vec::new()
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }

        fn methods(&self) -> MethodTable {
            let names: Vec<_> = (0..self.0).map(|byte| format!("m{byte}")).collect();
            let operations: Vec<_> = (0..self.0).zip(names.iter().map(String::as_str)).collect();
            MethodTable::by_first_byte(&operations)
        }
    }

    fn applier(methods: usize) -> Applier {
        Applier::new(Failing(methods as u8), ApplierConfig::new(NodeId(1)))
    }

    #[test]
    fn the_report_has_the_most_expensive_methods_at_its_limit_and_one_past_it() {
        for count in [REPORTED_MAX, REPORTED_MAX + 1] {
            let applier = applier(count);
            let mut times = MethodTimes::default();
            times.charge(applier.methods(), count, 7000);

            let counters = times.counters(applier.methods());
            let time = method_counter_name("execution_us", &format!("m{}", count - 1));
            assert!(counters.contains(&(time, 7)), "{counters:?}");
            let names = counters.iter().map(|(name, _)| name);
            let reported = names.filter(|name| name.starts_with("method.calls."));
            assert_eq!(reported.count(), REPORTED_MAX);
            assert_eq!(counters[0].1, (count - REPORTED_MAX) as u64);
        }
    }

    #[test]
    fn a_method_that_keeps_failing_is_logged_rarely_and_hides_no_other() {
        let mut applier = applier(2);
        let mut times = MethodTimes::default();
        let calls = [(0_u8, 0), (0, 9), (1, 9), (0, 10)];
        let logged = calls.map(|(method, seconds)| {
            let read = Work::LocalRead {
                id: LocalReadId(1),
                query: LocalQuery::Request(Bytes::from(vec![method])),
            };
            applier.handle(read, &mut |_, _| ()).unwrap();
            let call = applier.take_failed_call().unwrap();
            let now = Instant::ZERO + Duration::from_secs(seconds);
            times.log_failure(NodeId(1), now, applier.methods(), call)
        });
        assert_eq!(logged, [true, false, true, true]);
    }
}
