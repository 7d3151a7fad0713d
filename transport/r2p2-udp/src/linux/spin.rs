//! Adaptive spinning before a thread blocks.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use r2p2::Instant;

/// Decides how long a thread busy-polls for datagrams before it blocks.
///
/// Busy-polling avoids the delay of waking the thread, but only helps if a core is free. Otherwise
/// it holds up the very threads that would send the datagrams. The waiting time does not reveal
/// this: those threads run as soon as this one blocks, so datagrams still arrive within
/// microseconds. So the decision also considers the time spent in the scheduler's run queue.
#[derive(Debug)]
pub(super) struct Spin {
    max: Duration,
    now: Duration,
    contention: Contention,
    /// Scheduler statistics of the waiting thread, opened in its first wait.
    schedstat: Option<SchedStat>,
}

impl Spin {
    pub(super) fn new(max: Duration) -> Self {
        Self {
            max,
            now: max,
            contention: Contention::default(),
            schedstat: None,
        }
    }

    /// Returns how long a wait that starts now should spin.
    pub(super) fn begin(&mut self, now: Instant) -> Duration {
        if self.max == Duration::ZERO || self.max == Duration::MAX {
            return self.max;
        }
        if now >= self.contention.check_at {
            let schedstat = self.schedstat.get_or_insert_with(SchedStat::of_this_thread);
            self.contention.check(now, schedstat.waited());
        }
        if self.contention.paused {
            Duration::ZERO
        } else {
            self.now
        }
    }

    /// Returns whether waits block immediately, because spinning is disabled or no core is free for
    /// it.
    pub(super) fn is_paused(&self) -> bool {
        self.max == Duration::ZERO || self.max < Duration::MAX && self.contention.paused
    }

    /// Adapts the spin time after a wait that lasted `waited`. `event` is whether an event ended
    /// the wait, and not its deadline.
    pub(super) fn learn(&mut self, waited: Duration, event: bool) {
        if event && waited <= self.max {
            self.now = self.max;
        } else if waited > self.now {
            self.now /= 2;
        }
    }
}

/// Length of a trial period in which the thread busy-waits before it blocks. After it, the thread's
/// time in the kernel's run queue decides whether busy-waiting continues.
const TRIAL: Duration = Duration::from_millis(10);
/// Spinning pauses if the thread spent more than 1/`CONTENDED` (a fifth) of a trial period in the
/// scheduler's run queue.
const CONTENDED: u32 = 5;
/// Upper bound on the time without spinning.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Detects whether more threads want to run than there are cores, from this thread's time in the
/// run queue. If so, spinning pauses.
#[derive(Debug)]
struct Contention {
    paused: bool,
    check_at: Instant,
    /// Length of the next pause in spinning. It doubles while the contention lasts.
    pause: Duration,
    /// When the current period of busy-polling began, and how long the thread had waited in the
    /// kernel's run queue in total by then.
    begun: (Instant, Duration),
}

impl Default for Contention {
    /// Creates the state in which busy-polling is paused until the first check for contention among
    /// threads. That check is due immediately.
    fn default() -> Self {
        Self {
            paused: true,
            check_at: Instant::ZERO,
            pause: TRIAL,
            begun: (Instant::ZERO, Duration::ZERO),
        }
    }
}

impl Contention {
    /// Suspends or resumes busy-polling, depending on how long the thread has recently had to wait
    /// for a CPU core. `waited` is the total time that the thread has spent in the run queue.
    fn check(&mut self, now: Instant, waited: Duration) {
        let (begun, before) = self.begun;
        if !self.paused && waited.saturating_sub(before) > now.since(begun) / CONTENDED {
            self.paused = true;
            self.check_at = now + self.pause;
            self.pause = (self.pause * 2).min(PAUSE_MAX);
            return;
        }
        if !self.paused {
            self.pause = TRIAL;
        }
        self.paused = false;
        self.check_at = now + TRIAL;
        self.begun = (now, waited);
    }
}

/// The system's scheduler statistics of one thread.
#[derive(Debug)]
struct SchedStat(Option<File>);

impl SchedStat {
    fn of_this_thread() -> Self {
        Self(File::open("/proc/thread-self/schedstat").ok())
    }

    /// Returns the thread's total time in the run queue, or zero if the system does not provide it.
    fn waited(&self) -> Duration {
        let mut text = [0; 80];
        let len = self
            .0
            .as_ref()
            .and_then(|file| file.read_at(&mut text, 0).ok())
            .unwrap_or(0);
        Duration::from_nanos(second_number(&text[..len]).unwrap_or(0))
    }
}

/// Returns the second number of a `schedstat` file: the nanoseconds in the run queue. The first is
/// the nanoseconds on a processor, and the third the number of time slices.
fn second_number(schedstat: &[u8]) -> Option<u64> {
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
        spin.learn(LONG, true);
        assert_eq!(spin.begin(start), SHORT / 2);
        spin.learn(Duration::from_micros(1), false);
        assert_eq!(
            spin.begin(start),
            SHORT / 2,
            "a short wait until a deadline has no effect"
        );
        for _ in 0..100 {
            spin.learn(LONG, false);
        }
        assert_eq!(spin.begin(start), Duration::ZERO);
        spin.learn(SHORT, true);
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
                spin.learn(Duration::from_secs(60), false);
            }
            assert_eq!(spin.begin(Instant::ZERO), max);
        }
    }

    #[test]
    fn pauses_get_longer_while_threads_queue_for_processors() {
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
            waited += TRIAL / CONTENDED + Duration::from_nanos(1);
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
        contention.check(now, waited + TRIAL / CONTENDED);
        assert!(
            !contention.paused,
            "the time in the run queue is at the limit"
        );
        assert_eq!(contention.pause, TRIAL);
    }

    #[test]
    fn parses_the_scheduler_statistics() {
        assert_eq!(second_number(b"4100565 19007286 2\n"), Some(19_007_286));
        assert_eq!(second_number(b""), None);
        let schedstat = SchedStat::of_this_thread();
        assert!(schedstat.waited() <= schedstat.waited());
        assert_eq!(SchedStat(None).waited(), Duration::ZERO);
    }
}
