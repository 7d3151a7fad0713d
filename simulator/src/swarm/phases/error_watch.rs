//! Fails a run that logs an error, since that means the system has detected a bug itself.

use std::fmt::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::swarm::options::Options;

/// A subscriber that keeps the current thread's first `error!` event.
#[derive(Clone, Debug, Default)]
pub struct ErrorWatch {
    first_error: Arc<Mutex<Option<String>>>,
    /// Ignore divergence errors, because the run damages a replica on purpose.
    expects_divergence: bool,
}

impl ErrorWatch {
    pub(super) fn of(options: &Options) -> Self {
        Self {
            expects_divergence: options.damages_state(),
            ..Self::default()
        }
    }

    /// Creates a watch for a run in which replicas are meant to differ.
    pub fn expecting_divergence() -> Self {
        Self {
            expects_divergence: true,
            ..Self::default()
        }
    }

    /// Runs `f`, capturing this thread's events. Other subscribers don't see them.
    pub fn capture<T>(&self, f: impl FnOnce() -> T) -> T {
        tracing::subscriber::with_default(self.clone(), f)
    }

    /// Returns the first error, with its message and fields.
    pub fn first_error(&self) -> Option<String> {
        self.first_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl Subscriber for ErrorWatch {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::ERROR
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::ERROR)
    }

    fn event(&self, event: &Event<'_>) {
        let target = event.metadata().target();
        // The service's panics are either planned or reported with their call.
        let is_panic = target.ends_with("::containment");
        if is_panic || (self.expects_divergence && target.ends_with("::divergence")) {
            return;
        }

        let mut first = self
            .first_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        first.get_or_insert_with(|| {
            let mut text = EventLine(event.metadata().target().to_owned());
            event.record(&mut text);
            text.0
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        // No span is enabled, so this id is never used.
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct EventLine(String);

impl Visit for EventLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        _ = match field.name() {
            "message" => write!(self.0, ": {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_error_is_kept_with_its_fields() {
        let watch = ErrorWatch::default();
        let result = watch.capture(|| {
            tracing::warn!("a warning");
            assert_eq!(watch.first_error(), None);
            tracing::error!(index = 7, "first failure");
            tracing::error!("second failure");
            8
        });
        assert_eq!(result, 8);
        tracing::error!("outside the watched call");
        let first = watch.first_error().unwrap();
        assert!(
            first.contains("first failure")
                && first.contains("index=7")
                && !first.contains("second"),
            "{first}"
        );
    }
}
