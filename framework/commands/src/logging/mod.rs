//! Logging to standard error.

mod fields;
#[cfg(feature = "opentelemetry")]
pub(crate) mod otlp;

use std::io::{self, Write};
use std::sync::Once;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use hovercraft_control::log_output::{self, LogWriter};
use hovercraft_runtime::metrics::telemetry::TRACE_TARGET;

use self::fields::EscapedFields;
use crate::naming::with_binary_name;

/// Starts logging to standard error.
///
/// `RUST_LOG` sets the levels, such as `debug` or `info,hovercraft_core=trace`. An invalid value
/// only causes a warning.
pub fn start() {
    start_output();
    subscribe(LevelFilter::INFO);
}

/// Installs the `tracing` subscriber, once. `level` applies if `RUST_LOG` is unset or invalid.
pub(super) fn subscribe(level: LevelFilter) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| install(level));
}

fn install(level: LevelFilter) {
    log_output::start();

    let rust_log = std::env::var("RUST_LOG").unwrap_or_default();
    let parsed = rust_log.parse::<Targets>();
    let filter = match &parsed {
        Ok(levels) if !rust_log.is_empty() => levels.clone(),
        _ => Targets::new().with_default(level),
    };

    // Spans are controlled by the configuration, regardless of the log level.
    let has_spans = filter.would_enable(TRACE_TARGET, &tracing::Level::INFO);
    let filter = if has_spans {
        filter
    } else {
        filter.with_target(TRACE_TARGET, LevelFilter::INFO)
    };

    let new_writer = LogWriter::stderr();
    // The layer reports internal errors with `eprintln!`, which panics if stderr fails.
    let lines = tracing_subscriber::fmt::layer()
        .fmt_fields(EscapedFields)
        .with_writer(move || Renaming(new_writer()))
        .with_ansi(false)
        .log_internal_errors(false);
    let subscriber = tracing_subscriber::registry().with(filter).with(lines);
    #[cfg(feature = "opentelemetry")]
    let subscriber = subscriber.with(otlp::Exporter::start().unwrap_or_else(|error| {
        crate::output::tell(format_args!("warning: traces are not exported: {error}"));
        None
    }));

    // The application may have installed its own subscriber.
    _ = subscriber.try_init();
    if let Err(error) = parsed {
        tracing::warn!(
            RUST_LOG = rust_log,
            %error,
            "using the level `info`; set RUST_LOG to a level such as `debug`"
        );
    }
}

/// Puts the binary's name into the commands that a line quotes. The layer writes whole lines.
struct Renaming(LogWriter);

impl Write for Renaming {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(bytes);
        self.0.write_all(with_binary_name(&line).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Isolates the process from a failing stderr, by dropping and counting unwritable log lines.
pub(super) fn start_output() {
    log_output::start();
    // Otherwise, a log file that hits `ulimit -f` would kill the process.
    // SAFETY: ignoring a signal has no preconditions.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}
