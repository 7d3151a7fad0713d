//! Log lines of nodes and network roles, on standard error.

#[cfg(feature = "opentelemetry")]
pub(crate) mod otlp;

use std::io::{self, Write};
use std::sync::Once;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use hovercraft_control::log_output;
use hovercraft_runtime::metrics::telemetry::TRACE_TARGET;

use crate::naming::own;

/// Starts logging. The variable `RUST_LOG` sets the levels, such as `debug` or
/// `info,hovercraft_core=trace`. A value that cannot be used never keeps a process from starting.
pub fn start() {
    start_output();
    subscribe(LevelFilter::INFO);
}

/// Installs the `tracing` subscriber for log lines and spans. `level` applies if `RUST_LOG` is
/// unset or invalid. Later calls do nothing.
pub(super) fn subscribe(level: LevelFilter) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| install(level));
}

fn install(level: LevelFilter) {
    log_output::start();
    let wanted = std::env::var("RUST_LOG").unwrap_or_default();
    let parsed = wanted.parse::<Targets>();
    let default = || Targets::new().with_default(level);
    let filter = match &parsed {
        Ok(levels) if !wanted.is_empty() => levels.clone(),
        _ => default(),
    };
    // The configuration decides whether there are spans, whatever the level of the log.
    let has_spans = filter.would_enable(TRACE_TARGET, &tracing::Level::INFO);
    let filter = if has_spans {
        filter
    } else {
        filter.with_target(TRACE_TARGET, LevelFilter::INFO)
    };
    // The layer would report its own errors with `eprintln!`, which panics if standard error fails.
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(Line::default)
        .with_ansi(false)
        .log_internal_errors(false);
    let subscriber = tracing_subscriber::registry().with(filter).with(lines);
    #[cfg(feature = "opentelemetry")]
    let subscriber = subscriber.with(otlp::Exporter::start().unwrap_or_else(|error| {
        crate::output::tell(format_args!("warning: traces are not exported: {error}"));
        None
    }));
    // The program may have installed a subscriber of its own.
    _ = subscriber.try_init();
    if let Err(error) = parsed {
        tracing::warn!(RUST_LOG = wanted, %error, "using the level `info`; set RUST_LOG to a level such as `debug`");
    }
}

/// Buffer for one log line, which is written when it is dropped. In commands that the line quotes,
/// `hovercraft` is replaced by this program's name.
#[derive(Debug, Default)]
struct Line(Vec<u8>);

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if !self.0.is_empty() {
            log_output::write(
                own(&String::from_utf8_lossy(&self.0))
                    .into_owned()
                    .into_bytes(),
            );
        }
    }
}

/// Keeps a failing standard error from affecting the process. From now on, log lines that cannot be
/// written are dropped and counted.
pub(super) fn start_output() {
    log_output::start();
    // A log file that reaches the limit on file sizes (`ulimit -f`) would otherwise end the
    // process.
    // SAFETY: ignoring a signal has no preconditions.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}
