//! Goodput, latency and fairness under overload.
//!
//! ```text
//! cargo bench -p hovercraft-lab --bench overload
//! cargo bench -p hovercraft-lab --bench overload -- 200c,100us,x3 10000c,50ms
//! ```
//!
//! The bench runs the real cores in virtual time; see [`lab::overload`]. Three nodes need 5 µs for
//! each datagram and 10 µs for each batch. For each row it first finds the peak in a closed loop
//! without congestion control. Then the clients offer a multiple of the peak, whether earlier
//! operations have been answered or not. At last they offer half the peak until the cluster is back
//! to normal. Clients have the defaults of real ones, with bundles and direct reads, unless their
//! row is named `unbundled` or `ordered-reads`.
//!
//! The name of a row has the number of clients, the service time, the time after which clients give
//! up, and the load. An argument selects the rows that have all of its words. A `*` marks the rows
//! that count for the goals in the last table.
//!
//! Latencies begin at the first sending, and include operations that got no reply. Clients that
//! give up after 10 s have a backlog to send, so their recovery counts for no goal.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::client::AROUND_GATEWAY_AFTER;
use hovercraft_multicast::gateway::GatewayConfig;
use lab::overload::{Measurement, Setup, Trial};
use r2p2::client::Class;
use r2p2::congestion::TARGET_DELAY;

const US: Duration = Duration::from_micros(1);
const MS: Duration = Duration::from_millis(1);
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// One trial.
struct Row {
    name: String,
    /// The part of the name that determines the peak.
    cluster: String,
    setup: Setup,
    load: f64,
    has_goals: bool,
}

impl Row {
    /// Creates a row. `variant` names the changes that the caller makes to the setup.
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
            has_goals: false,
        }
    }
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for service_time in [US, 100 * US, MS] {
        for clients in [1, 4, 200, 10_000] {
            for (timeout, load) in [SHORT_TIMEOUT, LONG_TIMEOUT]
                .into_iter()
                .flat_map(|at| [0.8, 1.5, 3.0, 10.0].map(|x| (at, x)))
            {
                let has_goals = clients >= 4 && (clients <= 200 || service_time == US);
                rows.push(Row {
                    has_goals,
                    ..Row::new("writes", clients, service_time, timeout, load)
                });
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
                (setup.class, setup.world.client.direct_reads) = (Class::Read, false);
            },
        );
        add("unbundled", clients, US, SHORT_TIMEOUT, &|setup| {
            setup.world.client.bundle_max = 1
        });
        add("disk-5ms", clients, 100 * US, LONG_TIMEOUT, &|setup| {
            setup.world.node.durable = true;
            (setup.world.disk.latency, setup.world.disk.jitter) = (5 * MS, Duration::ZERO);
        });
        for (queue, queue_max) in [("queue-64kB", 64 << 10), ("queue-1MB", 1 << 20)] {
            for (length, len) in [("1kB", 1_000), ("32kB", 32_000)] {
                add(
                    &format!("100Mbit {queue} {length}"),
                    clients,
                    US,
                    LONG_TIMEOUT,
                    &|setup| {
                        (setup.world.network.bandwidth, setup.world.network.queue_max) =
                            (Some(100_000_000), queue_max);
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
        (world.plain_clients, world.client.unicast_after) = (world.clients, AROUND_GATEWAY_AFTER);
        world.client.congestion_control = false;
        world.client.packet_max -= r2p2::FORWARDED_LEN;
    });
    rows
}

/// The closed loops of one cluster, which all of its rows share.
struct Cluster {
    /// Highest goodput without congestion control, in operations per second.
    peak: f64,
    /// The same with congestion control.
    controlled_peak: f64,
    /// Percent by which congestion control slows down a client with one operation in flight.
    lone_client: f64,
}

impl Cluster {
    fn measure(setup: &Setup) -> Self {
        let before = uncontrolled(setup);
        let lone_client = percent_worse(&setup.closed_loop(1), &before.closed_loop(1));
        Self {
            peak: before.peak(),
            controlled_peak: setup.peak(),
            lone_client,
        }
    }
}

/// The open loops of one row.
struct Results {
    trial: Trial,
    /// The same load without congestion control, if it is below the peak.
    uncontrolled: Option<Measurement>,
}

/// A figure with a goal, and its worst value so far.
struct Goal {
    figure: &'static str,
    limit: f64,
    /// Whether the figure must be at least `limit`. Otherwise it must be at most that.
    is_minimum: bool,
    /// Returns the figure of a row, if the row counts for the goal.
    of: fn(&Row, &Cluster, &Results) -> Option<f64>,
    worst: Option<(f64, String)>,
}

impl Goal {
    fn at_least(
        figure: &'static str,
        limit: f64,
        of: fn(&Row, &Cluster, &Results) -> Option<f64>,
    ) -> Self {
        Self {
            figure,
            limit,
            is_minimum: true,
            of,
            worst: None,
        }
    }

    fn at_most(
        figure: &'static str,
        limit: f64,
        of: fn(&Row, &Cluster, &Results) -> Option<f64>,
    ) -> Self {
        Self {
            is_minimum: false,
            ..Self::at_least(figure, limit, of)
        }
    }

    fn is_worse(&self, value: f64, than: f64) -> bool {
        if self.is_minimum {
            value < than
        } else {
            value > than
        }
    }

    fn note(&mut self, row: &Row, cluster: &Cluster, results: &Results) {
        if let Some(value) = (self.of)(row, cluster, results)
            && self
                .worst
                .as_ref()
                .is_none_or(|(worst, _)| self.is_worse(value, *worst))
        {
            self.worst = Some((value, row.name.clone()));
        }
    }

    fn print(&self) {
        let Some((worst, row)) = &self.worst else {
            return;
        };
        let goal = format!(
            "{} {}",
            if self.is_minimum {
                "at least"
            } else {
                "at most"
            },
            self.limit
        );
        let verdict = if self.is_worse(*worst, self.limit) {
            "MISSED"
        } else {
            "met"
        };
        println!(
            "{:<52} {goal:<13} {worst:>8.2}  {verdict:<6}  {row}",
            self.figure
        );
    }
}

fn goals() -> Vec<Goal> {
    vec![
        Goal::at_least(
            "goodput under overload, % of the peak",
            90.0,
            |row, cluster, results| {
                (row.load > 1.0).then(|| 100.0 * results.trial.loaded.goodput() / cluster.peak)
            },
        ),
        Goal::at_least(
            "the peak with congestion control, % of that without",
            95.0,
            |_, cluster, _| Some(100.0 * cluster.controlled_peak / cluster.peak),
        ),
        Goal::at_most(
            "p99 at 3 times, 200 clients, up to 100 µs, in ms",
            millis(5 * TARGET_DELAY),
            |row, _, results| {
                let counts = row.load == 3.0
                    && row.setup.world.clients == 200
                    && row.setup.service_time <= 100 * US;
                counts.then(|| millis(results.trial.loaded.latency(0.99)))
            },
        ),
        Goal::at_least(
            "Jain's fairness among 200 clients",
            0.9,
            |row, _, results| {
                (row.setup.world.clients == 200).then(|| results.trial.loaded.fairness())
            },
        ),
        Goal::at_most("back to normal, in s", 2.0, |row, _, results| {
            let seconds = results
                .trial
                .recovery
                .map_or(f64::INFINITY, |time| time.as_secs_f64());
            (row.setup.world.client.timeout == SHORT_TIMEOUT).then_some(seconds)
        }),
        Goal::at_most(
            "throughput and p50 at 80 % load, % worse",
            3.0,
            |_, _, results| {
                Some(percent_worse(
                    &results.trial.loaded,
                    results.uncontrolled.as_ref()?,
                ))
            },
        ),
        Goal::at_most(
            "throughput and p50 of a lone client, % worse",
            3.0,
            |_, cluster, _| Some(cluster.lone_client),
        ),
        Goal::at_most("elections and expired sessions", 0.0, |_, _, results| {
            Some((results.trial.elections + results.trial.expired_sessions) as f64)
        }),
    ]
}

/// Returns the same setup without congestion control in the clients.
fn uncontrolled(setup: &Setup) -> Setup {
    let mut setup = setup.clone();
    setup.world.client.congestion_control = false;
    setup
}

/// Returns by how many percent the goodput or the median latency is worse than in `before`.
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
        if row.has_goals { '*' } else { ' ' },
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
                .all(|word| name.split(' ').any(|own| own == word))
        };
        wanted.is_empty() || wanted.iter().any(has_all)
    };
    let mut goals = goals();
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
        if row.has_goals {
            let uncontrolled = (row.load < 1.0).then(|| {
                uncontrolled(&row.setup)
                    .trial(cluster.peak, row.load)
                    .loaded
            });
            let results = Results {
                trial,
                uncontrolled,
            };
            goals
                .iter_mut()
                .for_each(|goal| goal.note(row, cluster, &results));
        }
    }
    println!(
        "\n{:<52} {:<13} {:>8}  {:<6}  in row",
        "figure", "goal", "worst", ""
    );
    goals.iter().for_each(Goal::print);
}
