use std::time::Duration;

use hdrhistogram::Histogram;
use r2p2::Instant;

use super::report::STEP_MS;
use crate::checked::ClientHistory;

/// The histogram's upper bound. Clients time out well before it.
const LATENCY_MAX_US: u64 = 600_000_000;

#[derive(Clone, Debug)]
pub(crate) struct Measurements {
    pub(crate) answered: u64,
    pub(crate) unknown: u64,
    pub(crate) throughput_ops_s: u64,
    pub(crate) latency_us: Histogram<u64>,
    /// Time from the last reply before the kill to the first reply to an operation submitted after
    /// the leader was gone, if there was one.
    pub(crate) failover: Option<Duration>,
    pub(crate) replies_by_step: Vec<u32>,
}

/// Measures the operations submitted between `start` and `end`.
///
/// The leader was signalled at `killed_at` and had exited by `dead_at`.
pub(crate) fn measure(
    history: &ClientHistory,
    start: Instant,
    end: Instant,
    killed_at: Instant,
    dead_at: Instant,
) -> Measurements {
    let mut measures = Measurements {
        answered: 0,
        unknown: 0,
        throughput_ops_s: 0,
        latency_us: Histogram::new_with_bounds(1, LATENCY_MAX_US, 3)
            .expect("the bounds of the histogram are valid"),
        failover: None,
        replies_by_step: Vec::new(),
    };

    let mut last_reply_before_kill = start;
    let mut first_reply_after_kill = None::<Instant>;
    let mut finished_at = end;
    for operation in history
        .operations()
        .filter(|operation| (start..end).contains(&operation.call))
    {
        let Some(replied_at) = operation.ret else {
            measures.unknown += 1;
            continue;
        };
        measures.answered += 1;
        let latency = replied_at.since(operation.call);
        measures
            .latency_us
            .saturating_record(latency.as_micros() as u64);

        let step = (replied_at.since(start).as_millis() as u64 / STEP_MS) as usize;
        if measures.replies_by_step.len() <= step {
            measures.replies_by_step.resize(step + 1, 0);
        }
        measures.replies_by_step[step] += 1;

        finished_at = finished_at.max(replied_at);
        if replied_at <= killed_at {
            last_reply_before_kill = last_reply_before_kill.max(replied_at);
        }
        if operation.call >= dead_at
            && first_reply_after_kill.is_none_or(|first| replied_at < first)
        {
            first_reply_after_kill = Some(replied_at);
        }
    }

    measures.failover = first_reply_after_kill.map(|first| first.since(last_reply_before_kill));
    let seconds = finished_at.since(start).as_secs_f64().max(1e-9);
    measures.throughput_ops_s = (measures.answered as f64 / seconds) as u64;
    measures
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hovercraft_runtime::client::Class;

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    fn done(history: &mut ClientHistory, from: u64, to: u64) {
        let ticket = history.call(1, at(from), (Class::Write, Bytes::new()));
        history.ret(ticket, at(to), Bytes::new());
    }

    #[test]
    fn failover_lasts_until_the_first_reply_to_an_operation_submitted_after_the_kill() {
        let mut history = ClientHistory::new();
        done(&mut history, 0, 9);
        done(&mut history, 5, 18); // The last completion before the kill.
        done(&mut history, 15, 24); // In flight during the kill.
        done(&mut history, 22, 118);
        done(&mut history, 23, 120);
        history.call(1, at(30), (Class::Write, Bytes::new()));
        done(&mut history, 300, 310); // After the load, so not measured.
        let measures = measure(&history, at(0), at(200), at(20), at(21));
        assert_eq!(measures.failover, Some(Duration::from_millis(100)));
        assert_eq!((measures.answered, measures.unknown), (5, 1));
        assert_eq!(measures.throughput_ops_s, 25);
        assert_eq!(
            measures.replies_by_step,
            [1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1]
        );
        assert_eq!(measures.latency_us.max() / 1000, 97);
        assert_eq!(measures.latency_us.value_at_quantile(0.5) / 1000, 13);
    }
}
