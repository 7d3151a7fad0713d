use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use r2p2::Instant;

/// Decides how long to busy-poll before blocking.
///
/// Spinning avoids wake-up latency, but without a free core it holds up the very threads we're
/// waiting for. The length of a wait doesn't reveal that, because those threads run as soon as we
/// block, so we also watch our time in the scheduler's run queue.
#[derive(Debug)]
pub(super) struct Spin {
    max: Duration,
    current: Duration,
    contention: Contention,
    /// Opened in the first wait, so that it refers to the waiting thread.
    schedstat: Option<SchedStat>,
}

impl Spin {
    pub(super) fn new(max: Duration) -> Self {
        Self {
            max,
            current: max,
            contention: Contention::default(),
            schedstat: None,
        }
    }

    /// Returns how long this wait should spin.
    pub(super) fn begin(&mut self, now: Instant) -> Duration {
        if self.max == Duration::ZERO || self.max == Duration::MAX {
            return self.max;
        }

        if now >= self.contention.check_at {
            // A node's network moves between two threads, whose statistics can't be compared.
            let thread = std::thread::current().id();
            if self.schedstat.take_if(|it| it.thread != thread).is_some() {
                self.contention = Contention::default();
            }
            let schedstat = self.schedstat.get_or_insert_with(SchedStat::of_this_thread);
            self.contention.check(now, schedstat.run_queue_time());
        }
        if self.contention.paused {
            Duration::ZERO
        } else {
            self.current
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.max == Duration::ZERO || (self.max < Duration::MAX && self.contention.paused)
    }

    /// Restores the maximum spin time if that would have caught the event, and otherwise halves it
    /// if the wait outlasted the spin.
    pub(super) fn adapt(&mut self, waited: Duration, had_event: bool) {
        if had_event && waited <= self.max {
            self.current = self.max;
        } else if waited > self.current {
            self.current /= 2;
        }
    }
}

const TRIAL_PERIOD: Duration = Duration::from_millis(10);
/// Spinning pauses if over `1 / CONTENTION_DIVISOR` of a trial was spent in the run queue.
const CONTENTION_DIVISOR: u32 = 5;
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Contention {
    paused: bool,
    check_at: Instant,
    /// Length of the next pause, which doubles while contention lasts.
    next_pause: Duration,
    trial_start: Instant,
    /// Total run queue time as of `trial_start`.
    waited_at_start: Duration,
}

impl Default for Contention {
    fn default() -> Self {
        Self {
            paused: true,
            check_at: Instant::ZERO,
            next_pause: TRIAL_PERIOD,
            trial_start: Instant::ZERO,
            waited_at_start: Duration::ZERO,
        }
    }
}

impl Contention {
    /// Pauses spinning if the last trial showed contention, and otherwise starts a new trial.
    ///
    /// `waited` is the thread's total time in the run queue.
    fn check(&mut self, now: Instant, waited: Duration) {
        let waited_in_trial = waited.saturating_sub(self.waited_at_start);
        let is_contended =
            !self.paused && waited_in_trial > now.since(self.trial_start) / CONTENTION_DIVISOR;
        if is_contended {
            self.paused = true;
            self.check_at = now + self.next_pause;
            self.next_pause = (self.next_pause * 2).min(PAUSE_MAX);
            return;
        }

        if !self.paused {
            self.next_pause = TRIAL_PERIOD;
        }
        self.paused = false;
        self.check_at = now + TRIAL_PERIOD;
        self.trial_start = now;
        self.waited_at_start = waited;
    }
}

#[derive(Debug)]
struct SchedStat {
    file: Option<File>,
    thread: std::thread::ThreadId,
}

impl SchedStat {
    fn of_this_thread() -> Self {
        Self {
            file: File::open("/proc/thread-self/schedstat").ok(),
            thread: std::thread::current().id(),
        }
    }

    fn run_queue_time(&self) -> Duration {
        let mut text = [0; 80];
        let len = self
            .file
            .as_ref()
            .and_then(|file| file.read_at(&mut text, 0).ok())
            .unwrap_or(0);
        Duration::from_nanos(run_queue_nanos(&text[..len]).unwrap_or(0))
    }
}

/// Run queue time is the second field, after CPU time.
fn run_queue_nanos(schedstat: &[u8]) -> Option<u64> {
    std::str::from_utf8(schedstat)
        .ok()?
        .split_ascii_whitespace()
        .nth(1)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_micros(20);
    const LONG: Duration = Duration::from_millis(1);

    #[test]
    fn the_spin_time_adapts_to_the_waits() {
        let mut spin = Spin::new(SHORT);
        let start = Instant::ZERO;
        assert_eq!(spin.begin(start), SHORT);
        spin.adapt(LONG, true);
        assert_eq!(spin.begin(start), SHORT / 2);
        spin.adapt(Duration::from_micros(1), false);
        assert_eq!(
            spin.begin(start),
            SHORT / 2,
            "a short wait until a deadline has no effect"
        );
        for _ in 0..100 {
            spin.adapt(LONG, false);
        }
        assert_eq!(spin.begin(start), Duration::ZERO);
        spin.adapt(SHORT, true);
        assert_eq!(
            spin.begin(start),
            SHORT,
            "the event came within the maximum spin time"
        );
    }

    #[test]
    fn zero_and_unlimited_spinning_never_adapt() {
        for max in [Duration::ZERO, Duration::MAX] {
            let mut spin = Spin::new(max);
            for _ in 0..200 {
                spin.adapt(Duration::from_secs(60), false);
            }
            assert_eq!(spin.begin(Instant::ZERO), max);
        }
    }

    #[test]
    fn pauses_get_longer_while_threads_queue_for_cpus() {
        let mut contention = Contention::default();
        let mut now = Instant::ZERO;
        let mut waited = Duration::from_secs(7);
        contention.check(now, waited);
        assert!(
            !contention.paused,
            "earlier time in the run queue does not count"
        );

        let mut pauses = Vec::new();
        for _ in 0..9 {
            now = contention.check_at;
            waited += TRIAL_PERIOD / CONTENTION_DIVISOR + Duration::from_nanos(1);
            contention.check(now, waited);
            assert!(contention.paused);
            pauses.push(contention.check_at.since(now).as_millis());
            now = contention.check_at;
            waited += LONG;
            contention.check(now, waited);
            assert!(!contention.paused);
        }
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);

        now = contention.check_at;
        contention.check(now, waited + TRIAL_PERIOD / CONTENTION_DIVISOR);
        assert!(
            !contention.paused,
            "the time in the run queue is at the limit"
        );
        assert_eq!(contention.next_pause, TRIAL_PERIOD);
    }

    #[test]
    fn parses_the_scheduler_statistics() {
        assert_eq!(run_queue_nanos(b"4100565 19007286 2\n"), Some(19_007_286));
        assert_eq!(run_queue_nanos(b""), None);
        let schedstat = SchedStat::of_this_thread();
        assert!(schedstat.run_queue_time() <= schedstat.run_queue_time());
        let missing = SchedStat {
            file: None,
            ..schedstat
        };
        assert_eq!(missing.run_queue_time(), Duration::ZERO);
    }
}
