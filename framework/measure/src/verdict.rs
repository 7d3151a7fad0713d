//! Decides whether the percentiles of a run are valid.
//!
//! [`judge`] applies the checks below. If one fails, the caller should repeat the run or mark its
//! percentiles as uncertain.
//!
//! - `rate` (open loop): replies match the offered rate to within 2% plus three standard deviations
//!   (or one operation, with fixed gaps).
//! - `arrivals` (open loop): the gaps between each client's requests have the requested
//!   distribution. Exponential gaps must pass an Anderson-Darling test at 1%, and 90% of fixed gaps
//!   must be within a quarter of their mean.
//! - `lag` (open loop): no client's queue overflowed, and the generator's p99 delay is at most half
//!   the p99 latency.
//! - `stationarity`: the medians of 200 consecutive stretches revert to their mean (augmented
//!   Dickey-Fuller at 5%), and those of the four quarters are within a factor of 1.5.
//! - `independence`: after thinning, none of 10 lags shows a rank correlation (Spearman at 1%), and
//!   enough samples remain for a confidence interval.
//! - `interval`: the percentile's 95% confidence interval is narrow enough.

use serde::Serialize;

use crate::arrivals::Process;
use crate::load::{Pace, ThreadResults};
use crate::samples::{Sample, Samples};
use crate::statistics::{anderson_darling, dickey_fuller, interval, median, spearman};

/// How many gaps the arrival check tests. With many more, the clock's granularity would fail it.
const GAPS_TESTED: usize = 500;
const STRETCHES: usize = 200;
const DRIFT_MAX: f64 = 1.5;
/// Allowed relative difference between replies and offered operations, on top of chance.
const RATE_TOLERANCE: f64 = 0.02;
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// The precision that a run must reach.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Requirements {
    /// The quantile to measure.
    pub quantile: f64,
    /// Maximum relative width of its confidence interval.
    pub width_max: f64,
}

impl Default for Requirements {
    fn default() -> Self {
        Self {
            quantile: 0.99,
            width_max: 0.2,
        }
    }
}

/// Result of one check.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Check {
    /// Name of the check.
    pub name: &'static str,
    /// Whether the run passed the check.
    pub passed: bool,
    /// The measured value and its limit, in words.
    pub says: String,
}

/// Confidence interval of a percentile.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Interval {
    /// Quantile, from 0 to 1.
    pub quantile: f64,
    /// Lower bound in µs.
    pub low_us: f64,
    /// Upper bound in µs.
    pub high_us: f64,
}

/// Result of [`judge`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Verdict {
    /// All checks that apply to the run.
    pub checks: Vec<Check>,
    /// Number of operations per independent sample.
    pub thinned_by: u64,
    /// Number of independent samples.
    pub independent: usize,
    /// 95% confidence intervals for the percentiles with enough independent samples.
    pub intervals: Vec<Interval>,
}

impl Verdict {
    /// Whether the run passed all checks.
    pub fn is_usable(&self) -> bool {
        self.checks.iter().all(|check| check.passed)
    }

    /// Describes each failed check and suggests a remedy.
    pub fn failure_reasons(&self) -> Vec<String> {
        self.checks
            .iter()
            .filter(|check| !check.passed)
            .map(|check| format!("{}: {} ({})", check.name, check.says, remedy(check.name)))
            .collect()
    }

    /// Whether the named check failed.
    pub fn has_failed(&self, name: &str) -> bool {
        self.checks
            .iter()
            .any(|check| check.name == name && !check.passed)
    }

    /// Returns a quantile's confidence interval, if there were enough samples.
    pub fn interval(&self, quantile: f64) -> Option<&Interval> {
        self.intervals
            .iter()
            .find(|interval| interval.quantile == quantile)
    }
}

fn remedy(check: &str) -> &'static str {
    match check {
        "rate" => "lower the rate",
        "arrivals" | "lag" => "lower the rate or raise --load-threads",
        "stationarity" => "lower the rate or raise --warm-up",
        _ => "raise --duration",
    }
}

/// The merged measurements of all threads.
#[derive(Debug)]
pub struct Measured {
    /// Open or closed loop.
    pub pace: Pace,
    /// Duration of the measurement.
    pub seconds: f64,
    /// The summed counts and histograms, without the samples.
    pub total: ThreadResults,
    /// All samples, ordered by due time.
    pub samples: Vec<Sample>,
    /// Number of operations per sample.
    pub stride: u64,
}

impl Measured {
    /// Merges the results of all threads.
    pub fn merge(pace: Pace, seconds: f64, parts: Vec<ThreadResults>) -> Self {
        let mut total = ThreadResults::default();
        let mut samples = Vec::new();
        for part in parts {
            total.offered += part.offered;
            total.overrun += part.overrun;
            total.answered += part.answered;
            total.timed_out += part.timed_out;
            total.refused += part.refused;
            total.failed += part.failed;
            total.completed += part.completed;
            total.from_due.merge(&part.from_due);
            total.from_sent.merge(&part.from_sent);
            for (class, latencies) in &part.classes {
                total.classes.entry(class).or_default().merge(latencies);
            }
            total.lag.merge(&part.lag);
            total.gaps.extend(part.gaps);
            samples.push(part.samples);
        }

        let stride = samples.iter().map(Samples::stride).max().unwrap_or(1);
        Self {
            pace,
            seconds,
            total,
            samples: Samples::merge(samples),
            stride,
        }
    }

    /// Replies per second.
    pub fn rate(&self) -> f64 {
        self.total.completed as f64 / self.seconds
    }
}

/// Applies the [checks](self) to a run and computes its confidence intervals.
pub fn judge(run: &Measured, demands: &Requirements) -> Verdict {
    let mut checks = Vec::new();
    if let Pace::Open { process, rate } = run.pace {
        checks.push(rate_check(run, process, rate));
        checks.push(arrivals_check(&run.total.gaps, process));
        checks.push(lag_check(&run.total));
    }
    checks.push(stationarity_check(&run.samples));

    let latencies: Vec<f64> = run
        .samples
        .iter()
        .map(|sample| sample.nanos as f64)
        .collect();
    let mut thinning = thin_until_independent(&latencies, demands.quantile);
    thinning.kept.sort_by(f64::total_cmp);

    let sorted = &thinning.kept;
    let interval_of = |quantile| {
        let (low_rank, high_rank) = interval::enclosing_ranks(sorted.len(), quantile)?;
        Some(Interval {
            quantile,
            low_us: sorted[low_rank - 1] / 1e3,
            high_us: sorted[high_rank - 1] / 1e3,
        })
    };

    let required_interval = interval_of(demands.quantile);
    let mut intervals: Vec<Interval> = QUANTILES.into_iter().filter_map(interval_of).collect();
    if !QUANTILES.contains(&demands.quantile) {
        intervals.extend(required_interval);
    }

    let thinned_by = thinning.step * run.stride;
    checks.push(Check {
        name: "independence",
        passed: thinning.correlation.abs() <= thinning.critical && required_interval.is_some(),
        says: format!(
            "{} independent samples, at least {} needed, 1 of {thinned_by} operations used, rank \
     correlation {:.3}, limit {:.3}",
            sorted.len(),
            samples_min(demands.quantile),
            thinning.correlation,
            thinning.critical
        ),
    });
    checks.push(interval_check(required_interval, sorted.len(), demands));

    Verdict {
        checks,
        thinned_by,
        independent: sorted.len(),
        intervals,
    }
}

fn interval_check(interval: Option<Interval>, samples: usize, demands: &Requirements) -> Check {
    let Some(Interval {
        low_us, high_us, ..
    }) = interval
    else {
        return insufficient_data(
            "interval",
            "independent samples",
            samples,
            samples_min(demands.quantile),
        );
    };

    let relative_width = (high_us - low_us) / f64::midpoint(low_us, high_us).max(1e-9);
    Check {
        name: "interval",
        passed: relative_width <= demands.width_max,
        says: format!(
            "confidence interval of p{} is {:.0} % wide, limit {:.0} %",
            demands.quantile * 100.0,
            relative_width * 100.0,
            demands.width_max * 100.0
        ),
    }
}

/// Checks that replies kept up with the offered `rate`, allowing for random variation.
fn rate_check(run: &Measured, process: Process, rate: f64) -> Check {
    let random_variation = match process {
        Process::Poisson => 3.0 / (rate * run.seconds).sqrt(),
        Process::Fixed => 1.0 / (rate * run.seconds),
    };
    let difference = run.rate() / rate - 1.0;
    let tolerance = RATE_TOLERANCE + random_variation;

    Check {
        name: "rate",
        passed: difference.abs() <= tolerance,
        says: format!(
            "{:.0} replies/s for {rate:.0} offered, difference {:+.1} %, limit {:.1} %",
            run.rate(),
            difference * 100.0,
            tolerance * 100.0
        ),
    }
}

fn arrivals_check(gaps: &[f64], process: Process) -> Check {
    let step = (gaps.len() / GAPS_TESTED).max(1);
    let tested: Vec<f64> = gaps
        .iter()
        .copied()
        .step_by(step)
        .take(GAPS_TESTED)
        .collect();
    let too_few_gaps = || {
        insufficient_data(
            "arrivals",
            "gaps between requests",
            tested.len(),
            anderson_darling::GAPS_MIN,
        )
    };

    match process {
        Process::Poisson => {
            let Some(statistic) = anderson_darling::statistic(&tested) else {
                return too_few_gaps();
            };
            Check {
                name: "arrivals",
                passed: statistic <= anderson_darling::CRITICAL,
                says: format!(
                    "Anderson-Darling statistic {statistic:.2} of the gaps, limit {}",
                    anderson_darling::CRITICAL
                ),
            }
        }
        Process::Fixed if tested.len() < anderson_darling::GAPS_MIN => too_few_gaps(),
        Process::Fixed => {
            let near_mean = tested.iter().filter(|gap| (**gap - 1.0).abs() <= 0.25);
            let share = near_mean.count() as f64 / tested.len() as f64;
            Check {
                name: "arrivals",
                passed: share >= 0.9,
                says: format!(
                    "{:.1} % of the gaps are within 25 % of their mean, at least 90 % needed",
                    share * 100.0
                ),
            }
        }
    }
}

/// Checks that the generator itself kept to its schedule.
fn lag_check(total: &ThreadResults) -> Check {
    let lag = total.lag.quantile(0.99);
    let latency = total.from_due.quantile(0.99);
    Check {
        name: "lag",
        passed: total.overrun == 0 && lag * 2 <= latency,
        says: format!(
            "requests sent {:.0} µs late (p99), limit {:.0} µs (half of the p99 latency), {} not \
             sent, limit 0",
            lag.as_nanos() as f64 / 1e3,
            latency.as_nanos() as f64 / 2e3,
            total.overrun
        ),
    }
}

/// Checks that latency was in a steady state instead of drifting.
fn stationarity_check(samples: &[Sample]) -> Check {
    if samples.len() < STRETCHES {
        return insufficient_data("stationarity", "samples", samples.len(), STRETCHES);
    }

    let stretch_medians = |count: usize| -> Vec<f64> {
        let stretches = samples.chunks_exact(samples.len() / count).take(count);
        stretches.map(median_latency).collect()
    };
    let statistic = dickey_fuller::statistic(&stretch_medians(STRETCHES)).unwrap_or(f64::INFINITY);

    let quarters = stretch_medians(4);
    let lowest = quarters.iter().copied().fold(f64::MAX, f64::min);
    let highest = quarters.iter().copied().fold(0.0, f64::max);
    let drift = highest / lowest.max(1.0);

    Check {
        name: "stationarity",
        passed: statistic <= dickey_fuller::CRITICAL && drift <= DRIFT_MAX,
        says: format!(
            "Dickey-Fuller statistic {statistic:.1}, limit {}, medians of quarters differ by a \
             factor of {drift:.2}, limit {DRIFT_MAX}",
            dickey_fuller::CRITICAL
        ),
    }
}

fn median_latency(samples: &[Sample]) -> f64 {
    let latencies: Vec<f64> = samples.iter().map(|sample| sample.nanos as f64).collect();
    median(&latencies)
}

fn insufficient_data(name: &'static str, what: &str, found: usize, needed: usize) -> Check {
    Check {
        name,
        passed: false,
        says: format!("{found} {what}, at least {needed} needed"),
    }
}

fn samples_min(quantile: f64) -> usize {
    let tail = (1.0 - interval::CONFIDENCE) / 2.0;
    let outer_quantile = quantile.max(1.0 - quantile);
    (tail.ln() / outer_quantile.ln()).ceil() as usize
}

struct Thinning {
    kept: Vec<f64>,
    step: u64,
    correlation: f64,
    critical: f64,
}

/// Halves the samples until they're independent, or until too few would remain for `quantile`.
fn thin_until_independent(latencies: &[f64], quantile: f64) -> Thinning {
    let mut step = 1;
    loop {
        let kept: Vec<f64> = latencies.iter().copied().step_by(step).collect();
        let correlation = spearman::autocorrelation(&kept);
        let critical = spearman::critical_value(kept.len());
        if correlation.abs() <= critical || kept.len() / 2 < samples_min(quantile) {
            return Thinning {
                kept,
                step: step as u64,
                correlation,
                critical,
            };
        }
        step *= 2;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use r2p2::Instant;

    use super::*;
    use crate::statistics::known;

    const RATE: f64 = 10_000.0;
    const SECONDS: f64 = 2.0;

    /// A valid run: Poisson arrivals and independent, exponential latencies with a mean of 100 µs.
    fn good() -> Measured {
        with(
            &known::exponential((RATE * SECONDS) as usize, 2)
                .iter()
                .map(|x| x * 1e5)
                .collect::<Vec<_>>(),
        )
    }

    fn with(latencies: &[f64]) -> Measured {
        let mut part = ThreadResults {
            gaps: known::exponential(5000, 1),
            ..ThreadResults::default()
        };
        for (number, &nanos) in latencies.iter().enumerate() {
            let due = Instant::from_nanos(number as u64 * 100_000);
            part.from_due.record(Duration::from_nanos(nanos as u64));
            part.lag.record(Duration::from_nanos(1000));
            part.samples.push(Sample {
                due,
                nanos: nanos as u64,
            });
        }
        part.offered = (RATE * SECONDS) as u64;
        part.answered = latencies.len() as u64;
        part.completed = latencies.len() as u64;
        Measured::merge(
            Pace::Open {
                process: Process::Poisson,
                rate: RATE,
            },
            SECONDS,
            vec![part],
        )
    }

    fn failed(run: &Measured) -> Vec<&'static str> {
        judge(run, &Requirements::default())
            .checks
            .iter()
            .filter(|check| !check.passed)
            .map(|check| check.name)
            .collect()
    }

    #[test]
    fn a_valid_run_is_usable_and_its_interval_contains_the_true_percentile() {
        let verdict = judge(&good(), &Requirements::default());
        assert_eq!(verdict.failure_reasons(), Vec::<String>::new());
        assert_eq!(verdict.thinned_by, 1);
        let interval = verdict
            .interval(0.99)
            .expect("there are enough samples for p99");
        let truth = -(0.01_f64.ln()) * 100.0;
        assert!(
            interval.low_us <= truth && truth <= interval.high_us,
            "{interval:?}, {truth}"
        );
    }

    #[test]
    fn too_few_replies_fail_the_rate_check() {
        let mut run = good();
        run.total.completed = run.total.completed * 9 / 10;
        assert_eq!(failed(&run), ["rate"]);
    }

    #[test]
    fn bursts_fail_the_arrivals_check() {
        let mut run = good();
        for gap in run.total.gaps.iter_mut().step_by(20) {
            *gap = 0.0;
        }
        // Every tenth gap is tested, and every second one of these is now zero.
        assert_eq!(failed(&run), ["arrivals"]);
    }

    #[test]
    fn a_slow_generator_fails_the_lag_check() {
        let mut run = good();
        for _ in 0..1000 {
            run.total.lag.record(Duration::from_millis(1));
        }
        assert_eq!(failed(&run), ["lag"]);

        run = good();
        run.total.overrun = 1;
        assert_eq!(failed(&run), ["lag"]);
    }

    #[test]
    fn a_growing_queue_fails_the_stationarity_check() {
        let latencies: Vec<f64> = known::exponential(20_000, 3)
            .iter()
            .enumerate()
            .map(|(at, x)| x * 1e5 + at as f64 * 100.0)
            .collect();
        assert!(failed(&with(&latencies)).contains(&"stationarity"));
    }

    #[test]
    fn dependent_samples_are_thinned_until_they_are_independent() {
        // Each latency occurs ten times in a row.
        let latencies: Vec<f64> = known::exponential(20_000, 4)
            .iter()
            .flat_map(|x| [x * 1e5; 10])
            .collect();
        let mut run = with(&latencies);
        run.total.completed = (RATE * SECONDS) as u64;
        let verdict = judge(&run, &Requirements::default());
        assert!(verdict.thinned_by >= 8, "{}", verdict.thinned_by);
        assert_eq!(verdict.failure_reasons(), Vec::<String>::new());
    }

    #[test]
    fn too_few_independent_samples_fail_the_interval_check() {
        let latencies: Vec<f64> = known::exponential(400, 4)
            .iter()
            .flat_map(|x| [x * 1e5; 50])
            .collect();
        assert!(failed(&with(&latencies)).contains(&"interval"));
    }

    #[test]
    fn closed_loops_skip_the_checks_of_rate_arrivals_and_lag() {
        let mut run = good();
        run.pace = Pace::Closed { window: 1 };
        run.total.gaps.clear();
        let names: Vec<_> = judge(&run, &Requirements::default())
            .checks
            .iter()
            .map(|check| check.name)
            .collect();
        assert_eq!(names, ["stationarity", "independence", "interval"]);
    }

    #[test]
    fn a_run_without_measurements_is_not_usable() {
        let run = Measured::merge(Pace::Closed { window: 1 }, 1.0, Vec::new());
        assert!(!judge(&run, &Requirements::default()).is_usable());
    }
}
