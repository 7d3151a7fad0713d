//! The metrics and health of `cluster backup --follow`.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_runtime::metrics::MetricsError;
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use super::gauges::{ArchiveCounters, ArchiveGauges};
use super::http::{Request, Response};
use super::text::Families;
use super::{MetricsListener, MetricsServer};

/// Age from which an archiver is not ready. The `HovercraftArchiveStale` alert has the same limit.
const READY_AGE_MAX: Duration = Duration::from_secs(60);

/// The progress of an archiver since its start.
#[derive(Clone, Copy, Default, Debug)]
pub struct ArchiveProgress {
    /// Time since the last moment whose acknowledged writes can all be recovered. `None` until
    /// there has been such a moment.
    pub age: Option<Duration>,
    /// Index of the last entry on disk.
    pub last_index: u64,
    /// Gaps found.
    pub gaps: u64,
    /// Base backups written.
    pub bases: u64,
    /// Attempts at a base backup that have failed.
    pub base_failures: u64,
    /// Bytes written to files of entries.
    pub bytes: u64,
}

/// Serves the metrics of an archiver until it is dropped.
#[derive(Debug)]
pub struct ArchiverMetrics {
    clock: Clock,
    latest: Arc<Mutex<Update>>,
    _server: MetricsServer,
}

impl ArchiverMetrics {
    /// Starts an HTTP server at `address`, which demands the same token as the nodes of `config`.
    ///
    /// # Errors
    /// Why metrics cannot be served, and what to do about it.
    pub fn start(address: Address, config: &ClusterConfig) -> Result<Self, MetricsError> {
        let clock = Clock::new();
        let started = clock.now();
        let latest = Arc::new(Mutex::new(Update { at: started, progress: ArchiveProgress::default() }));

        let group = config.group;
        let shared = Arc::clone(&latest);
        let server = MetricsListener::bind(address)?.spawn(&config.key_source(), move |request| {
            let update = *shared.lock().unwrap_or_else(PoisonError::into_inner);
            let now = clock.now();
            answer(request, group, update.progress_at(now), now.since(started))
        })?;
        Ok(Self { clock, latest, _server: server })
    }

    /// Publishes the archiver's progress. The age grows by itself until the next call, so an
    /// archiver that hangs shows as behind.
    pub fn update(&self, progress: ArchiveProgress) {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = Update { at: self.clock.now(), progress };
    }
}

#[derive(Clone, Copy, Debug)]
struct Update {
    at: Instant,
    progress: ArchiveProgress,
}

impl Update {
    fn progress_at(self, now: Instant) -> ArchiveProgress {
        ArchiveProgress { age: self.progress.age.map(|age| age + now.since(self.at)), ..self.progress }
    }
}

fn answer(request: Request, group: u32, progress: ArchiveProgress, uptime: Duration) -> Response {
    match (request, progress.age) {
        (Request::Metrics, _) => Response::new("200 OK", render(group, progress, uptime)),
        (Request::Ready, None) => Response::not_ready("the archive has not caught up yet"),
        (Request::Ready, Some(age)) if age >= READY_AGE_MAX => {
            Response::not_ready(format_args!("the archive is {} s behind", age.as_secs()))
        }
        _ => Response::new("200 OK", "ok\n"),
    }
}

fn render(group: u32, progress: ArchiveProgress, uptime: Duration) -> String {
    let gauges = ArchiveGauges {
        age_us: progress.age.unwrap_or(uptime).as_micros() as u64,
        has_caught_up: progress.age.is_some().into(),
        last_index: progress.last_index,
    };
    let counters = ArchiveCounters {
        gaps: progress.gaps,
        bases: progress.bases,
        bases_failed: progress.base_failures,
        written_bytes: progress.bytes,
    };

    let mut families = Families::new([("group", group.to_string()), ("role", "archiver".to_owned())]);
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

    fn ask(request: Request, progress: ArchiveProgress) -> Response {
        answer(request, 7, progress, UPTIME)
    }

    #[test]
    fn the_age_grows_without_updates_until_the_archiver_is_not_ready() {
        let progress = ArchiveProgress { age: Some(Duration::from_secs(5)), ..ArchiveProgress::default() };
        let update = Update { at: Instant::ZERO, progress };
        let after = |seconds| update.progress_at(Instant::ZERO + Duration::from_secs(seconds));

        assert_eq!(ask(Request::Ready, after(54)).status, "200 OK");
        assert_eq!(ask(Request::Ready, after(55)).body, "not ready: the archive is 60 s behind\n");
        assert_eq!(ask(Request::Live, after(55)).status, "200 OK");
        let text = ask(Request::Metrics, after(55)).body;
        assert!(text.contains("\nhovercraft_archive_age_seconds{group=\"7\",role=\"archiver\"} 60\n"), "{text}");
    }

    #[test]
    fn an_archiver_that_has_never_caught_up_is_not_ready() {
        assert_eq!(ask(Request::Ready, ArchiveProgress::default()).status, "503 Service Unavailable");

        let text = ask(Request::Metrics, ArchiveProgress::default()).body;
        for (name, value) in
            [("archive_age_seconds", 500), ("archive_has_caught_up", 0), ("process_uptime_seconds", 500)]
        {
            assert!(
                text.contains(&format!("\nhovercraft_{name}{{group=\"7\",role=\"archiver\"}} {value}\n")),
                "{text}"
            );
        }
    }
}
