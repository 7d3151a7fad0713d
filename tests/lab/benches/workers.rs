//! Long and short operations on a node with 8 cores, in virtual time, beside queueing theory.
//!
//! ```text
//! cargo bench -p hovercraft-lab --features cli --bench workers
//! ```
//!
//! It first measures the costs of dispatch and hand-over on this machine, and the model charges
//! them. The argument `recorded` selects those of docs/reference/performance/models.md instead. An
//! argument that ends in `.svg` is the path of a chart.

#![expect(
    clippy::disallowed_methods,
    reason = "the program reads its arguments, times real threads and writes a chart"
)]

use std::time::Duration;

use hovercraft_bench::chart::{self, Labels, Line};
use hovercraft_core::Class;
use hovercraft_measure::statistics::median;
use hovercraft_platform::thread::own_time;
use hovercraft_runtime::node::handoff::JobQueue;
use lab::workers::{Costs, Load, Model, Operation};
use r2p2_udp::Clock;
use rand::Rng;
use rand::rngs::SmallRng;

/// The network thread and the apply thread have the other two cores.
const WORKERS: usize = 6;
const OPERATIONS: usize = 20_000;
/// Number of operations in one measurement of a cost.
const SAMPLE: usize = 4000;
const SHORT: Duration = Duration::from_micros(1);
const LONG: Duration = Duration::from_millis(1);
const LONG_SHARE: f64 = 0.01;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let costs = if std::env::args().any(|word| word == "recorded") {
        Costs::RECORDED
    } else {
        measure_costs()
    };
    println!("{costs:?}\n\n| writes | partitions | one thread, 1/s | 8 cores, 1/s | gain |");
    for (us, partitions) in [
        (1, 64),
        (10, 64),
        (100, 64),
        (10, 8),
        (10, 2),
        (10, 1),
        (100, 1),
        (1000, 1),
    ] {
        let [one, all] = [0, WORKERS]
            .map(|workers| throughput(Model { workers, costs }, us, partitions, OPERATIONS));
        println!(
            "| {us} µs | {partitions} | {one:.0} | {all:.0} | {:.3} |",
            all / one
        );
    }
    let names = [
        "no long ones",
        "one thread",
        "M/G/1",
        "8 cores, reads",
        "8 cores, writes",
        "64 x M/G/1",
    ];
    let mut lines = names.map(|name| Line {
        name: name.to_owned(),
        points: Vec::new(),
    });
    println!(
        "\np99 of the short operations in µs\n| operations/s | {} |",
        names.join(" | ")
    );
    for rate in [500.0, 2e3, 5e3, 10e3, 20e3, 40e3, 60e3, 80e3] {
        let p99 = |workers, class, share| short_p99(Model { workers, costs }, rate, class, share);
        let alone = p99(WORKERS, Class::Write, 0.0);
        let row = [
            alone,
            p99(0, Class::Write, LONG_SHARE),
            alone + wait_p99(rate, costs),
            p99(WORKERS, Class::Read, LONG_SHARE),
            p99(WORKERS, Class::Write, LONG_SHARE),
            alone + wait_p99(rate / 64.0, costs),
        ];
        println!(
            "| {rate} | {} |",
            row.map(|us| format!("{us:.0}")).join(" | ")
        );
        lines
            .iter_mut()
            .zip(row)
            .for_each(|(line, us)| line.points.push((rate, us)));
    }
    if let Some(path) = std::env::args().find(|word| word.ends_with(".svg")) {
        let title = "99 % of 1 µs and 1 % of 1 ms, in virtual time";
        let labels = Labels {
            title,
            x: "operations per second",
            y: "p99 of the short operations, µs",
        };
        std::fs::write(path, chart::lines(labels, &lines, None)?)?;
    }
    Ok(())
}

fn throughput(model: Model, us: u64, partitions: u8, count: usize) -> f64 {
    let cost = Duration::from_micros(us);
    let draw = |rng: &mut SmallRng| Operation {
        class: Class::Write,
        partition: rng.random_range(0..partitions),
        cost,
    };
    model.run(1, Load::Saturated, count, draw).rate
}

/// Median of five rounds, in µs.
fn short_p99(model: Model, rate: f64, class: Class, share: f64) -> f64 {
    let draw = |rng: &mut SmallRng| Operation {
        class,
        partition: rng.random(),
        cost: if rng.random_bool(share) { LONG } else { SHORT },
    };
    let round = |seed| {
        model
            .run(seed, Load::Open(rate), OPERATIONS, draw)
            .p99(SHORT)
            .unwrap_or_default()
    };
    median(&[1, 2, 3, 4, 5].map(|seed| round(seed).as_secs_f64() * 1e6))
}

/// The p99 of the waiting time in an M/G/1 queue with first come, first served, in µs.
///
/// It solves the Pollaczek-Khinchine equation W(t) = 1 - ρ + λ ∫ W(t - x) P(S > x) dx in steps of 1
/// µs. The short service time counts as one step.
fn wait_p99(rate: f64, costs: Costs) -> f64 {
    let short_load = rate * (SHORT + costs.entry).as_secs_f64();
    let long_steps = (LONG - SHORT).as_micros() as usize;
    let long_per_step = rate * LONG_SHARE / 1e6;
    let idle = 1.0 - short_load - long_per_step * long_steps as f64;
    if idle <= 0.0 {
        return f64::NAN;
    }
    let mut distribution = vec![idle];
    let mut recent = 0.0;
    while let Some(&last) = distribution.last().filter(|last| **last < 0.99) {
        recent += last
            - distribution
                .len()
                .checked_sub(long_steps + 1)
                .map_or(0.0, |old| distribution[old]);
        distribution.push(idle + short_load * last + long_per_step * recent);
    }
    (distribution.len() - 1) as f64
}

fn measure_costs() -> Costs {
    // These times include the model's own work, so they are upper bounds.
    let per_write = |workers| {
        least_time(|| {
            _ = throughput(
                Model {
                    workers,
                    costs: Costs::RECORDED,
                },
                10,
                64,
                SAMPLE,
            )
        })
    };
    let entry = per_write(0);
    let scheduled = per_write(WORKERS);
    let queue = JobQueue::default();
    let clock = Clock::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while queue.take(|| false).is_some() {
                _ = queue.finish(clock.now());
            }
        });
        let mut finished = Vec::new();
        let mut calls = Vec::new();
        let mut delays = Vec::new();
        for _ in 0..1000 {
            let before = own_time();
            let start = clock.now();
            queue.push(start);
            calls.push((own_time() - before).as_secs_f64());
            // The worker is asleep again after this time.
            while finished.is_empty() || clock.now().since(start) < Duration::from_micros(200) {
                std::thread::yield_now();
                queue.collect(&mut finished);
            }
            delays.extend(
                finished
                    .drain(..)
                    .map(|woken| woken.since(start).as_secs_f64()),
            );
        }
        let busy = least_time(|| {
            for _ in 0..SAMPLE {
                queue.push(clock.now());
                queue.collect(&mut finished);
            }
        });
        queue.close();
        let [wake_call, wake_delay] =
            [calls, delays].map(|times| Duration::from_secs_f64(median(&times)));
        Costs {
            entry,
            dispatch: scheduled.saturating_sub(entry),
            queue: busy,
            wake_call,
            wake_delay,
        }
    })
}

/// Processor time for each of [`SAMPLE`] operations, in the best of many runs. Other virtual
/// machines on the same host can double it for a second.
fn least_time(mut run: impl FnMut()) -> Duration {
    let time = |_| {
        let before = own_time();
        run();
        (own_time() - before) / SAMPLE as u32
    };
    (0..500).map(time).min().unwrap_or_default()
}
