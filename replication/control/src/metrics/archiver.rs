use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hovercraft_archive::Status;
use hovercraft_config::ClusterConfig;
use hovercraft_runtime::metrics::MetricsError;
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use super::gauges::{ArchiveCounters, ArchiveGauges};
use super::http::{Request, Response};
use super::text::Families;
use super::{MetricsListener, MetricsServer};

/// Matches the threshold of the `HovercraftArchiveStale` alert.
const READY_AGE_MAX: Duration = Duration::from_secs(60);

/// Serves an archiver's metrics until dropped.
#[derive(Debug)]
pub struct ArchiverMetrics {
    clock: Clock,
    latest: Arc<Mutex<Update>>,
    _server: MetricsServer,
}

impl ArchiverMetrics {
    /// Starts a server at `address` that requires the same token as the nodes in `config`.
    pub fn start(address: Address, config: &ClusterConfig) -> Result<Self, MetricsError> {
        let clock = Clock::new();
        let started = clock.now();
        let latest = Arc::new(Mutex::new(Update {
            published_at: started,
            progress: Status::default(),
        }));

        let group = config.group;
        let shared = Arc::clone(&latest);
        let server =
            MetricsListener::bind(address)?.spawn(&config.key_source(), move |request| {
                let update = *shared.lock().unwrap_or_else(PoisonError::into_inner);
                let now = clock.now();
                respond(request, group, update.progress_at(now), now.since(started))
            })?;
        Ok(Self {
            clock,
            latest,
            _server: server,
        })
    }

    /// Publishes the archiver's progress. The age keeps growing between calls, so a hung archiver
    /// shows up as lagging.
    pub fn update(&self, progress: Status) {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = Update {
            published_at: self.clock.now(),
            progress,
        };
    }
}

#[derive(Clone, Copy, Debug)]
struct Update {
    published_at: Instant,
    progress: Status,
}

impl Update {
    fn progress_at(self, now: Instant) -> Status {
        Status {
            age: self.progress.age + now.since(self.published_at),
            ..self.progress
        }
    }
}

fn respond(request: Request, group: u32, progress: Status, uptime: Duration) -> Response {
    match request {
        Request::Metrics => Response::new("200 OK", render(group, progress, uptime)),
        Request::Ready if !progress.has_caught_up => {
            Response::not_ready("the archive has not caught up yet")
        }
        Request::Ready if progress.age >= READY_AGE_MAX => Response::not_ready(format_args!(
            "the archive is {} s behind",
            progress.age.as_secs()
        )),
        Request::Ready if progress.is_base_overdue => {
            Response::not_ready("a base backup is overdue")
        }
        _ => Response::new("200 OK", "ok\n"),
    }
}

fn render(group: u32, progress: Status, uptime: Duration) -> String {
    let gauges = ArchiveGauges {
        age_us: progress.age.as_micros() as u64,
        has_caught_up: progress.has_caught_up.into(),
        is_base_overdue: progress.is_base_overdue.into(),
        last_index: progress.archived,
    };
    let counters = ArchiveCounters {
        gaps: progress.gaps,
        bases: progress.bases,
        bases_failed: progress.base_failures,
        written_bytes: progress.bytes,
    };

    let mut families = Families::new([
        ("group", group.to_string()),
        ("role", "archiver".to_owned()),
    ]);
    for (name, value) in gauges.iter().chain(counters.iter()) {
        families.add(&format!("archive.{name}"), value);
    }
    families.add("process.uptime_us", uptime.as_micros() as u64);
    families.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPTIME: Duration = Duration::from_secs(500);

    fn ask(request: Request, progress: Status) -> Response {
        respond(request, 7, progress, UPTIME)
    }

    #[test]
    fn the_age_grows_without_updates_until_the_archiver_is_not_ready() {
        let progress = Status {
            age: Duration::from_secs(5),
            has_caught_up: true,
            ..Status::default()
        };
        let update = Update {
            published_at: Instant::ZERO,
            progress,
        };
        let after = |seconds| update.progress_at(Instant::ZERO + Duration::from_secs(seconds));

        assert_eq!(ask(Request::Ready, after(54)).status, "200 OK");
        assert_eq!(
            ask(Request::Ready, after(55)).body,
            "not ready: the archive is 60 s behind\n"
        );
        assert_eq!(ask(Request::Live, after(55)).status, "200 OK");
        let text = ask(Request::Metrics, after(55)).body;
        assert!(
            text.contains("\nhovercraft_archive_age_seconds{group=\"7\",role=\"archiver\"} 60\n"),
            "{text}"
        );
    }

    #[test]
    fn an_overdue_base_shows_although_the_archive_is_up_to_date() {
        let progress = Status {
            has_caught_up: true,
            is_base_overdue: true,
            ..Status::default()
        };
        assert_eq!(
            ask(Request::Ready, progress).body,
            "not ready: a base backup is overdue\n"
        );
        let sample = "\nhovercraft_archive_is_base_overdue{group=\"7\",role=\"archiver\"} 1\n";
        assert!(ask(Request::Metrics, progress).body.contains(sample));
    }

    #[test]
    fn an_archiver_that_has_never_caught_up_is_not_ready() {
        let progress = Update {
            published_at: Instant::ZERO,
            progress: Status::default(),
        }
        .progress_at(Instant::ZERO + UPTIME);
        assert_eq!(
            ask(Request::Ready, progress).body,
            "not ready: the archive has not caught up yet\n"
        );

        let text = ask(Request::Metrics, progress).body;
        for (name, value) in [
            ("archive_age_seconds", 500),
            ("archive_has_caught_up", 0),
            ("process_uptime_seconds", 500),
        ] {
            assert!(
                text.contains(&format!(
                    "\nhovercraft_{name}{{group=\"7\",role=\"archiver\"}} {value}\n"
                )),
                "{text}"
            );
        }
    }
}
