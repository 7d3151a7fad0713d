//! Goodput, latency and fairness under overload.
//!
//! ```text
//! cargo bench -p hovercraft-lab --bench overload
//! cargo bench -p hovercraft-lab --bench overload -- 200c,100us,x3 10000c,50ms
//! ```
//!
//! Runs the real cores in virtual time (see [`lab::overload`]) on three nodes, which spend 5 µs per
//! datagram and 10 µs per batch. Each row first finds the peak throughput in a closed loop without
//! congestion control. The clients then offer a multiple of the peak in an open loop, and finally
//! half the peak until the cluster recovers. They use the production defaults, including bundles
//! and direct reads, except in the `unbundled` and `ordered-reads` rows.
//!
//! A row's name lists the number of clients, the service time, the client timeout and the load.
//! Each argument selects the rows that contain all of its words. Rows marked `*` count towards the
//! last table, which shows the worst value of each figure.
//!
//! Latencies are those of the answered operations, and count from their submission.
//! Clients with a 10 s timeout build up a backlog, so their recovery time doesn't count towards
//! that table.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::client::GATEWAY_BYPASS_TIMEOUTS;
use hovercraft_multicast::gateway::GatewayConfig;
use lab::overload::{Measurement, Setup, Trial};
use r2p2::client::Class;

const US: Duration = Duration::from_micros(1);
const MS: Duration = Duration::from_millis(1);
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

struct Row {
    name: String,
    /// Rows with the same `cluster` share one measurement of the peak.
    cluster: String,
    setup: Setup,
    load: f64,
    is_summarized: bool,
}

impl Row {
    /// `variant` names the changes that the caller makes to the setup.
    fn new(
        variant: &str,
        clients: usize,
        service_time: Duration,
        timeout: Duration,
        load: f64,
    ) -> Self {
        let mut setup = Setup::new(1, clients, service_time).as_shipped();
        setup.world.client.timeout = timeout;
        let name =
            format!("{variant} {clients}c {service_time:?} {timeout:?} x{load}").replace('µ', "u");
        let cluster = format!("{variant} {} {service_time:?}", clients.min(16));
        Self {
            name,
            cluster,
            setup,
            load,
            is_summarized: false,
        }
    }
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for service_time in [US, 100 * US, MS] {
        for clients in [1, 4, 200, 10_000] {
            for timeout in [SHORT_TIMEOUT, LONG_TIMEOUT] {
                for load in [0.8, 1.5, 3.0, 10.0] {
                    rows.push(Row {
                        is_summarized: clients >= 4 && (clients <= 200 || service_time == US),
                        ..Row::new("writes", clients, service_time, timeout, load)
                    });
                }
            }
        }
    }

    let mut add = |variant: &str, clients, service_time, timeout, change: &dyn Fn(&mut Setup)| {
        for load in [0.8, 3.0] {
            let mut row = Row::new(variant, clients, service_time, timeout, load);
            change(&mut row.setup);
            rows.push(row);
        }
    };
    for clients in [4, 200] {
        add("reads", clients, 100 * US, SHORT_TIMEOUT, &|setup| {
            setup.class = Class::Read
        });
        add(
            "ordered-reads",
            clients,
            100 * US,
            SHORT_TIMEOUT,
            &|setup| {
                setup.class = Class::Read;
                setup.world.client.direct_reads = false;
            },
        );
        add("unbundled", clients, US, SHORT_TIMEOUT, &|setup| {
            setup.world.client.bundle_max = 1
        });
        add("disk-5ms", clients, 100 * US, LONG_TIMEOUT, &|setup| {
            setup.world.node.durable = true;
            setup.world.disk.latency = 5 * MS;
            setup.world.disk.jitter = Duration::ZERO;
        });
        for (queue, queue_max) in [("queue-64kB", 64 << 10), ("queue-1MB", 1 << 20)] {
            for (length, len) in [("1kB", 1_000), ("32kB", 32_000)] {
                add(
                    &format!("100Mbit {queue} {length}"),
                    clients,
                    US,
                    LONG_TIMEOUT,
                    &|setup| {
                        setup.world.network.bandwidth = Some(100_000_000);
                        setup.world.network.queue_max = queue_max;
                        setup.len = len;
                    },
                );
            }
        }
        add("far-clients", clients, 100 * US, LONG_TIMEOUT, &|setup| {
            setup.client_distance = 15 * MS
        });
        add("far-followers", clients, 100 * US, LONG_TIMEOUT, &|setup| {
            setup.follower_distance = 15 * MS
        });
    }

    add("uncontrolled", 200, 100 * US, SHORT_TIMEOUT, &|setup| {
        *setup = uncontrolled(setup)
    });
    add("gateway sessionless", 200, US, SHORT_TIMEOUT, &|setup| {
        let world = &mut setup.world;
        world.gateway = Some(GatewayConfig {
            in_flight_max: 256,
            ..GatewayConfig::default()
        });
        world.plain_clients = world.clients;
        world.client.unicast_after = GATEWAY_BYPASS_TIMEOUTS;
        world.client.congestion_control = false;
        world.client.packet_max -= r2p2::FORWARDED_LEN;
    });
    rows
}

/// Closed-loop results, shared by all rows of a cluster.
struct Cluster {
    /// Highest goodput without congestion control, in operations per second.
    peak: f64,
    /// The same with congestion control.
    controlled_peak: f64,
    /// How much congestion control slows down a client with one operation in flight, in percent.
    single_client: f64,
}

impl Cluster {
    fn measure(setup: &Setup) -> Self {
        let before = uncontrolled(setup);
        let single_client = percent_worse(&setup.closed_loop(1), &before.closed_loop(1));
        Self {
            peak: before.peak(),
            controlled_peak: setup.peak(),
            single_client,
        }
    }
}

/// Open-loop results of one row.
struct Results {
    trial: Trial,
    /// The same load without congestion control. Only measured below the peak.
    uncontrolled: Option<Measurement>,
}

#[derive(Clone, Copy)]
enum Better {
    Higher,
    Lower,
}

/// Extracts a figure from a row's results, if it applies to the row.
type Figure = fn(&Row, &Cluster, &Results) -> Option<f64>;

struct Worst {
    value: f64,
    row: String,
}

/// The worst value of one figure over the rows.
struct Summary {
    name: &'static str,
    better: Better,
    figure: Figure,
    worst: Option<Worst>,
}

impl Summary {
    fn new(name: &'static str, better: Better, figure: Figure) -> Self {
        Self {
            name,
            better,
            figure,
            worst: None,
        }
    }

    fn is_worse(&self, value: f64, than: f64) -> bool {
        match self.better {
            Better::Higher => value < than,
            Better::Lower => value > than,
        }
    }

    fn record(&mut self, row: &Row, cluster: &Cluster, results: &Results) {
        let Some(value) = (self.figure)(row, cluster, results) else {
            return;
        };
        if self
            .worst
            .as_ref()
            .is_none_or(|worst| self.is_worse(value, worst.value))
        {
            let row = row.name.clone();
            self.worst = Some(Worst { value, row });
        }
    }

    fn print(&self) {
        let Some(Worst { value, row }) = &self.worst else {
            return;
        };
        println!("{:<52} {value:>8.2}  {row}", self.name);
    }
}

fn summaries() -> Vec<Summary> {
    vec![
        Summary::new(
            "goodput under overload, % of the peak",
            Better::Higher,
            |row, cluster, results| {
                if row.load <= 1.0 {
                    return None;
                }
                Some(100.0 * results.trial.loaded.goodput() / cluster.peak)
            },
        ),
        Summary::new(
            "the peak with congestion control, % of that without",
            Better::Higher,
            |_, cluster, _| Some(100.0 * cluster.controlled_peak / cluster.peak),
        ),
        Summary::new(
            "p99 at 3 times, 200 clients, up to 100 µs, in ms",
            Better::Lower,
            |row, _, results| {
                let applies = row.load == 3.0
                    && row.setup.world.clients == 200
                    && row.setup.service_time <= 100 * US;
                if !applies {
                    return None;
                }
                Some(millis(results.trial.loaded.latency(0.99)))
            },
        ),
        Summary::new(
            "Jain's fairness among 200 clients",
            Better::Higher,
            |row, _, results| {
                if row.setup.world.clients != 200 {
                    return None;
                }
                Some(results.trial.loaded.fairness())
            },
        ),
        Summary::new("back to normal, in s", Better::Lower, |row, _, results| {
            if row.setup.world.client.timeout != SHORT_TIMEOUT {
                return None;
            }
            let recovery = results.trial.recovery;
            Some(recovery.map_or(f64::INFINITY, |time| time.as_secs_f64()))
        }),
        Summary::new(
            "throughput and p50 at 80 % load, % worse",
            Better::Lower,
            |_, _, results| {
                let uncontrolled = results.uncontrolled.as_ref()?;
                Some(percent_worse(&results.trial.loaded, uncontrolled))
            },
        ),
        Summary::new(
            "throughput and p50 of a single client, % worse",
            Better::Lower,
            |_, cluster, _| Some(cluster.single_client),
        ),
        Summary::new(
            "elections and expired sessions",
            Better::Lower,
            |_, _, results| Some((results.trial.elections + results.trial.expired_sessions) as f64),
        ),
    ]
}

/// Returns `setup` with congestion control disabled.
fn uncontrolled(setup: &Setup) -> Setup {
    let mut setup = setup.clone();
    setup.world.client.congestion_control = false;
    setup
}

/// Returns the larger of the regressions in goodput and median latency, in percent.
fn percent_worse(after: &Measurement, before: &Measurement) -> f64 {
    let slower = after.latency(0.5).div_duration_f64(before.latency(0.5)) - 1.0;
    100.0 * slower.max(1.0 - after.goodput() / before.goodput())
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn print(row: &Row, peak: f64, trial: &Trial) {
    let Trial {
        loaded,
        recovery,
        elections,
        expired_sessions,
    } = trial;
    let outcomes: Vec<String> = loaded
        .outcomes()
        .iter()
        .map(|(outcome, count)| format!("{count} {outcome}"))
        .collect();
    println!(
        "{:<45}{} {peak:>7.0} {:>6.1} % {:>8.2} {:>8.2} {:>5.2} {:>8} {elections:>6} \
         {expired_sessions:>7}  {}",
        row.name,
        if row.is_summarized { '*' } else { ' ' },
        100.0 * loaded.goodput() / peak,
        millis(loaded.latency(0.5)),
        millis(loaded.latency(0.99)),
        loaded.fairness(),
        recovery.map_or("never".to_owned(), |time| format!(
            "{:.2} s",
            time.as_secs_f64()
        )),
        outcomes.join(", ")
    );
}

fn main() {
    #[expect(clippy::disallowed_methods, reason = "the arguments only select rows")]
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| !argument.starts_with("--"))
        .collect();

    let is_wanted = |name: &str| {
        let has_all = |words: &String| {
            words
                .split([',', ' '])
                .all(|word| name.split(' ').any(|part| part == word))
        };
        wanted.is_empty() || wanted.iter().any(has_all)
    };

    let mut summaries = summaries();
    let mut clusters = BTreeMap::new();
    println!(
        "{:<46}  peak/s  goodput   p50 ms   p99 ms  Jain recovery  terms expired  outcomes",
        ""
    );

    for row in rows().iter().filter(|row| is_wanted(&row.name)) {
        let cluster = clusters
            .entry(row.cluster.clone())
            .or_insert_with(|| Cluster::measure(&row.setup));
        let trial = row.setup.trial(cluster.peak, row.load);
        print(row, cluster.peak, &trial);
        if !row.is_summarized {
            continue;
        }

        let mut results = Results {
            trial,
            uncontrolled: None,
        };
        if row.load < 1.0 {
            let baseline = uncontrolled(&row.setup).trial(cluster.peak, row.load);
            results.uncontrolled = Some(baseline.loaded);
        }
        for summary in &mut summaries {
            summary.record(row, cluster, &results);
        }
    }

    println!("\n{:<52} {:>8}  in row", "figure", "worst");
    for summary in &summaries {
        summary.print();
    }
}
