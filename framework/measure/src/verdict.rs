//! Decides whether the percentiles of a run are valid.
//!
//! [`judge`] applies these checks to the measurements. If a run fails one of them, the caller
//! repeats the run or marks it as unusable with the reasons. It prints the percentiles of such a
//! run only with the mark for uncertain values.
//!
//! - `rate` (open loop): replies per second match the offered rate, within 2 % plus three standard
//!   deviations (one operation with fixed gaps).
//! - `arrivals` (open loop): the gaps between the requests of a client have the requested
//!   distribution. Exponential gaps must pass an Anderson-Darling test at 1 %. Of fixed gaps, 90 %
//!   must lie within a quarter of their mean.
//! - `lag` (open loop): the generator sent in time, and no client's queue overflowed. The 99th
//!   percentile of the generator's delay is at most half of the 99th percentile of the latency.
//! - `stationarity`: the medians of 200 consecutive stretches return to their mean (augmented
//!   Dickey-Fuller test at 5 %), and the medians of the four quarters lie within a factor of 1.5.
//! - `independence`: after thinning, no rank correlation remains at any of 10 lags (Spearman at 1
//!   %), and enough samples are left for the confidence interval.
//! - `interval`: the 95 % confidence interval of the percentile is not wider than demanded.

use serde::Serialize;

use crate::arrivals::Process;
use crate::load::{Pace, Part};
use crate::samples::{Sample, Samples};
use crate::statistics::{anderson_darling, dickey_fuller, interval, median, spearman};

/// Number of gaps between requests whose distribution is tested. With very many gaps, the test
/// would fail because of the clock's granularity.
const GAPS_TESTED: usize = 500;
/// Number of consecutive slices into which a run's samples are divided. The slices' median
/// latencies are tested for stationarity.
const STRETCHES: usize = 200;
/// Maximum ratio between the highest and the lowest median latency of a run's four quarters.
const DRIFT_MAX: f64 = 1.5;
/// Maximum relative difference between replies and offered operations, in addition to chance.
const RATE_TOLERANCE: f64 = 0.02;
/// Quantiles for which confidence intervals are computed.
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// Required precision of a run.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Demands {
    /// Quantile that the run is to measure.
    pub quantile: f64,
    /// Maximum width of the quantile's confidence interval, relative to the quantile's value.
    pub width_max: f64,
}

impl Default for Demands {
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
    /// Text that states the measured value and the limit of the check.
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
    /// Confidence intervals (95 %) of the percentiles that have enough independent samples.
    pub intervals: Vec<Interval>,
}

impl Verdict {
    /// Whether the run passed all checks.
    pub fn usable(&self) -> bool {
        self.checks.iter().all(|check| check.passed)
    }

    /// Reasons why the run is unusable: each failed check with its value, its limit and a remedy.
    pub fn reasons(&self) -> Vec<String> {
        self.checks
            .iter()
            .filter(|check| !check.passed)
            .map(|check| format!("{}: {} ({})", check.name, check.says, remedy(check.name)))
            .collect()
    }

    /// Whether the run failed the check of this name.
    pub fn fails(&self, name: &str) -> bool {
        self.checks
            .iter()
            .any(|check| check.name == name && !check.passed)
    }

    /// Confidence interval of a quantile, if there are enough samples.
    pub fn interval(&self, quantile: f64) -> Option<&Interval> {
        self.intervals
            .iter()
            .find(|interval| interval.quantile == quantile)
    }
}

/// Remedy for a failed check, with the options of `hovercraft bench`.
fn remedy(check: &str) -> &'static str {
    match check {
        "rate" => "lower the rate",
        "arrivals" | "lag" => "lower the rate or raise --load-threads",
        "stationarity" => "lower the rate or raise --warm-up",
        _ => "raise --duration",
    }
}

/// Merged measurements of all threads of a run.
#[derive(Debug)]
pub struct Measured {
    /// How operations were paced: in an open loop at a fixed rate, or in a closed loop.
    pub pace: Pace,
    /// Measured time in seconds.
    pub seconds: f64,
    /// Sums of the counts and histograms of all threads. The individual samples are in the field
    /// `samples` instead.
    pub total: Part,
    /// All samples, ordered by due time.
    pub samples: Vec<Sample>,
    /// Number of operations per sample.
    pub stride: u64,
}

impl Measured {
    /// Merges the results of all threads.
    pub fn merge(pace: Pace, seconds: f64, parts: Vec<Part>) -> Self {
        let mut total = Part::default();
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
            part.classes
                .iter()
                .for_each(|(class, of)| total.classes.entry(class).or_default().merge(of));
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

/// Checks a run.
pub fn judge(run: &Measured, demands: &Demands) -> Verdict {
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
    let thinning = thin(&latencies, demands.quantile);
    let mut sorted = thinning.kept;
    sorted.sort_by(f64::total_cmp);
    let at = |quantile| {
        let (low, high) = interval::ranks(sorted.len(), quantile)?;
        Some(Interval {
            quantile,
            low_us: sorted[low - 1] / 1e3,
            high_us: sorted[high - 1] / 1e3,
        })
    };
    let demanded = at(demands.quantile);
    let mut intervals: Vec<Interval> = QUANTILES.into_iter().filter_map(at).collect();
    if let (Some(demanded), false) = (demanded, QUANTILES.contains(&demands.quantile)) {
        intervals.push(demanded);
    }
    checks.push(Check {
        name: "independence",
        passed: thinning.correlation.abs() <= thinning.critical && demanded.is_some(),
        says: format!(
            "{} independent samples, at least {} needed, 1 of {} operations used, rank \
             correlation {:.3}, limit {:.3}",
            sorted.len(),
            samples_min(demands.quantile),
            thinning.step * run.stride,
            thinning.correlation,
            thinning.critical
        ),
    });
    let width = demanded.map_or(f64::INFINITY, |interval| {
        (interval.high_us - interval.low_us)
            / f64::midpoint(interval.low_us, interval.high_us).max(1e-9)
    });
    checks.push(Check {
        name: "interval",
        passed: width <= demands.width_max,
        says: match demanded {
            Some(_) => format!(
                "confidence interval of p{} is {:.0} % wide, limit {:.0} %",
                demands.quantile * 100.0,
                width * 100.0,
                demands.width_max * 100.0
            ),
            None => too_few(
                "independent samples",
                sorted.len(),
                samples_min(demands.quantile),
            ),
        },
    });
    Verdict {
        checks,
        thinned_by: thinning.step * run.stride,
        independent: sorted.len(),
        intervals,
    }
}

fn rate_check(run: &Measured, process: Process, rate: f64) -> Check {
    let chance = match process {
        Process::Poisson => 3.0 / (rate * run.seconds).sqrt(),
        Process::Fixed => 1.0 / (rate * run.seconds),
    };
    let difference = run.rate() / rate - 1.0;
    let tolerance = RATE_TOLERANCE + chance;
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
    let (passed, says) = match process {
        Process::Poisson => match anderson_darling::exponential(&tested) {
            Some(statistic) => (
                statistic <= anderson_darling::CRITICAL,
                format!(
                    "Anderson-Darling statistic {statistic:.2} of the gaps, limit {}",
                    anderson_darling::CRITICAL
                ),
            ),
            None => (
                false,
                too_few(
                    "gaps between requests",
                    tested.len(),
                    anderson_darling::GAPS_MIN,
                ),
            ),
        },
        Process::Fixed if tested.len() < anderson_darling::GAPS_MIN => (
            false,
            too_few(
                "gaps between requests",
                tested.len(),
                anderson_darling::GAPS_MIN,
            ),
        ),
        Process::Fixed => {
            let near = tested
                .iter()
                .filter(|gap| (**gap - 1.0).abs() <= 0.25)
                .count() as f64
                / tested.len() as f64;
            (
                near >= 0.9,
                format!(
                    "{:.1} % of the gaps are within 25 % of their mean, at least 90 % needed",
                    near * 100.0
                ),
            )
        }
    };
    Check {
        name: "arrivals",
        passed,
        says,
    }
}

fn lag_check(total: &Part) -> Check {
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

fn stationarity_check(samples: &[Sample]) -> Check {
    let medians = |parts: usize| -> Vec<f64> {
        let len = samples.len() / parts;
        let stretch = |part: usize| &samples[part * len..(part + 1) * len];
        let latencies = |part| {
            stretch(part)
                .iter()
                .map(|sample| sample.nanos as f64)
                .collect::<Vec<_>>()
        };
        (0..parts).map(|part| median(&latencies(part))).collect()
    };
    if samples.len() < STRETCHES {
        let says = too_few("samples", samples.len(), STRETCHES);
        return Check {
            name: "stationarity",
            passed: false,
            says,
        };
    }
    let statistic = dickey_fuller::statistic(&medians(STRETCHES)).unwrap_or(f64::INFINITY);
    let quarters = medians(4);
    let (least, most) = quarters
        .iter()
        .fold((f64::MAX, 0.0_f64), |(least, most), &next| {
            (least.min(next), most.max(next))
        });
    let drift = most / least.max(1.0);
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

fn too_few(what: &str, found: usize, needed: usize) -> String {
    format!("{found} {what}, at least {needed} needed")
}

/// Minimum number of independent samples for a confidence interval of this quantile.
fn samples_min(quantile: f64) -> usize {
    let tail = (1.0 - interval::CONFIDENCE) / 2.0;
    let edge = quantile.max(1.0 - quantile);
    (tail.ln() / edge.ln()).ceil() as usize
}

struct Thinning {
    kept: Vec<f64>,
    step: u64,
    correlation: f64,
    critical: f64,
}

/// Keeps every second, fourth, ... value until the remaining values are independent, or until fewer
/// would not be enough for the quantile.
fn thin(latencies: &[f64], quantile: f64) -> Thinning {
    let mut step = 1;
    loop {
        let kept: Vec<f64> = latencies.iter().copied().step_by(step).collect();
        let correlation = spearman::autocorrelation(&kept);
        let critical = spearman::critical(kept.len());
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
        let mut part = Part {
            gaps: known::exponential(5000, 1),
            ..Part::default()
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
        (part.offered, part.answered, part.completed) = (
            (RATE * SECONDS) as u64,
            latencies.len() as u64,
            latencies.len() as u64,
        );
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
        judge(run, &Demands::default())
            .checks
            .iter()
            .filter(|check| !check.passed)
            .map(|check| check.name)
            .collect()
    }

    #[test]
    fn a_valid_run_is_usable_and_its_interval_contains_the_true_percentile() {
        let verdict = judge(&good(), &Demands::default());
        assert_eq!(verdict.reasons(), Vec::<String>::new());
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
        run.total
            .gaps
            .iter_mut()
            .step_by(20)
            .for_each(|gap| *gap = 0.0);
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
        let verdict = judge(&run, &Demands::default());
        assert!(verdict.thinned_by >= 8, "{}", verdict.thinned_by);
        assert_eq!(verdict.reasons(), Vec::<String>::new());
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
        let names: Vec<_> = judge(&run, &Demands::default())
            .checks
            .iter()
            .map(|check| check.name)
            .collect();
        assert_eq!(names, ["stationarity", "independence", "interval"]);
    }

    #[test]
    fn a_run_without_measurements_is_not_usable() {
        let run = Measured::merge(Pace::Closed { window: 1 }, 1.0, Vec::new());
        assert!(!judge(&run, &Demands::default()).usable());
    }
}
