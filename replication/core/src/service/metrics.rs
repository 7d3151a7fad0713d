use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

const NODE_LABELS: [&str; 2] = ["group", "node"];

const RESERVED_PREFIX: &str = "hovercraft_";

/// Collects the gauges and counters of a service for one Prometheus scrape.
///
/// The node passes an empty collection to [`Service::metrics`](super::Service::metrics). Tests can
/// do the same, and inspect the result with [`get`](Self::get) and [`error`](Self::error).
/// `Display` writes the Prometheus text format.
///
/// Metric and label names may contain ASCII letters, digits and `_`, and must not start with a
/// digit. If a name is invalid, a series is duplicated or a limit is exceeded, the node exports
/// none of the service's metrics, because aggregates over a partial set would be silently wrong.
///
/// ```
/// # use hovercraft_core::service::Metrics;
/// let mut metrics = Metrics::new();
/// metrics.counter("orders_total", "Orders placed.", 7);
/// metrics.with_label("show", "Tosca").gauge("seats_held", "Seats on hold.", 12);
///
/// assert_eq!(metrics.get("seats_held", &[("show", "Tosca")]), Some(12.0));
/// assert!(metrics.to_string().contains("orders_total 7\n"));
/// ```
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Metrics {
    families: BTreeMap<String, Family>,
    /// Labels of the live [`Labeled`] guards, outermost first.
    labels: Vec<Label>,
    series: usize,
    bytes: usize,
    error: Option<InvalidMetric>,
}

#[derive(Clone, PartialEq, Debug)]
struct Family {
    kind: Kind,
    help: String,
    /// Keyed by formatted labels.
    values: BTreeMap<String, f64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Counter,
    Gauge,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Label {
    name: String,
    value: String,
}

/// Why a service's metrics can't be exported.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMetric {
    /// The metric name is malformed or reserved.
    #[error(
        "invalid metric name {0:?}; use letters, digits and `_`, and start with neither a digit \
         nor `hovercraft_`"
    )]
    Name(String),
    /// The label name is malformed, reserved or already used in the series.
    #[error(
        "invalid label name {0:?}; use letters, digits and `_`, start with neither a digit nor \
         `__`, and repeat no label, including `group` and `node`"
    )]
    Label(String),
    /// The metric was added as both a gauge and a counter.
    #[error("the metric {0:?} is both a gauge and a counter")]
    MixedTypes(String),
    /// The metric was added twice with the same labels.
    #[error("the metric {0:?} was added twice with the same labels")]
    Duplicate(String),
    /// The metrics exceed [`Metrics::SERIES_MAX`] or [`Metrics::BYTES_MAX`].
    #[error(
        "the service has more than {} series or {} bytes of metrics; use fewer label values",
        Metrics::SERIES_MAX,
        Metrics::BYTES_MAX
    )]
    TooLarge,
}

impl Metrics {
    /// The maximum number of series, that is, distinct combinations of name and labels.
    pub const SERIES_MAX: usize = 10_000;

    /// The maximum total size of names, labels and help texts, in bytes.
    pub const BYTES_MAX: usize = 1 << 20;

    /// Creates an empty collection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a value that can go up and down. If a metric has several series, the first `help` is
    /// used.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl MetricValue) {
        self.add(Kind::Gauge, name, help, value.to_f64());
    }

    /// Adds a total that only increases. By convention, its name ends in `_total`.
    ///
    /// Keep the total in the replicated state. It then survives restarts, and all nodes report the
    /// same value, so aggregate it with `max` instead of `sum`.
    pub fn counter(&mut self, name: &str, help: &str, value: impl MetricValue) {
        self.add(Kind::Counter, name, help, value.to_f64());
    }

    /// Returns a guard that adds the label `name` to every series added through it. Chain calls for
    /// several labels.
    pub fn with_label(&mut self, name: &str, value: impl fmt::Display) -> Labeled<'_> {
        let is_taken =
            NODE_LABELS.contains(&name) || self.labels.iter().any(|label| label.name == name);
        if is_taken || name.starts_with("__") || !is_identifier(name) {
            self.error
                .get_or_insert_with(|| InvalidMetric::Label(truncate_name(name)));
        }

        self.labels.push(Label {
            name: name.to_owned(),
            value: value.to_string(),
        });
        Labeled(self)
    }

    /// Returns the value of the series with exactly these labels, in any order.
    pub fn get(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let labels = format_labels(labels.iter().copied());
        self.families.get(name)?.values.get(&labels).copied()
    }

    /// Returns the first error, if any. Series added after an error are ignored.
    pub fn error(&self) -> Option<&InvalidMetric> {
        self.error.as_ref()
    }

    /// Like `Display`, but adds the preformatted `common` labels to every series.
    #[doc(hidden)]
    pub fn encode(&self, common: &str, out: &mut dyn fmt::Write) -> fmt::Result {
        for (name, family) in &self.families {
            let kind = match family.kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
            };
            let help = family.help.replace('\\', "\\\\").replace('\n', "\\n");
            writeln!(out, "# HELP {name} {help}")?;
            writeln!(out, "# TYPE {name} {kind}")?;

            for (labels, value) in &family.values {
                match (common, labels.as_str()) {
                    ("", "") => write!(out, "{name}")?,
                    ("", only) | (only, "") => write!(out, "{name}{{{only}}}")?,
                    _ => write!(out, "{name}{{{common},{labels}}}")?,
                }
                match *value {
                    f64::INFINITY => writeln!(out, " +Inf")?,
                    f64::NEG_INFINITY => writeln!(out, " -Inf")?,
                    value => writeln!(out, " {value}")?,
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, kind: Kind, name: &str, help: &str, value: f64) {
        if self.error.is_none() {
            self.error = self.try_add(kind, name, help, value).err();
        }
    }

    /// Adds a series with the current labels, after checking its name and the size limits.
    fn try_add(
        &mut self,
        kind: Kind,
        name: &str,
        help: &str,
        value: f64,
    ) -> Result<(), InvalidMetric> {
        if !is_identifier(name) || name.starts_with(RESERVED_PREFIX) {
            return Err(InvalidMetric::Name(truncate_name(name)));
        }

        let labels = format_labels(
            self.labels
                .iter()
                .map(|label| (label.name.as_str(), label.value.as_str())),
        );

        let help_len = if self.families.contains_key(name) {
            0
        } else {
            help.len()
        };
        self.series += 1;
        self.bytes += name.len() + labels.len() + help_len;
        if self.series > Self::SERIES_MAX || self.bytes > Self::BYTES_MAX {
            return Err(InvalidMetric::TooLarge);
        }

        let new_family = || Family {
            kind,
            help: help.to_owned(),
            values: BTreeMap::new(),
        };
        let family = self
            .families
            .entry(name.to_owned())
            .or_insert_with(new_family);
        if family.kind != kind {
            return Err(InvalidMetric::MixedTypes(truncate_name(name)));
        }

        match family.values.insert(labels, value) {
            Some(_) => Err(InvalidMetric::Duplicate(truncate_name(name))),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.encode("", f)
    }
}

/// Adds a label to [`Metrics`] until it is dropped. Returned by [`Metrics::with_label`].
#[derive(Debug)]
#[must_use = "the label applies only to metrics that are added through this guard"]
pub struct Labeled<'a>(&'a mut Metrics);

impl Deref for Labeled<'_> {
    type Target = Metrics;

    fn deref(&self) -> &Metrics {
        self.0
    }
}

impl DerefMut for Labeled<'_> {
    fn deref_mut(&mut self) -> &mut Metrics {
        self.0
    }
}

impl Drop for Labeled<'_> {
    fn drop(&mut self) {
        self.0.labels.pop();
    }
}

/// The value of a metric: a number, a `bool` (0 or 1), or a `Duration` (in seconds).
pub trait MetricValue {
    /// Converts the value to the type that Prometheus stores. Integers above 2^53 are rounded.
    fn to_f64(self) -> f64;
}

macro_rules! impl_metric_value {
    ($($number:ty),*) => {$(
        impl MetricValue for $number {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}

impl_metric_value!(
    u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize, f32, f64
);

impl MetricValue for bool {
    fn to_f64(self) -> f64 {
        self.into()
    }
}

impl MetricValue for Duration {
    fn to_f64(self) -> f64 {
        self.as_secs_f64()
    }
}

impl<T: MetricValue + Copy> MetricValue for &T {
    fn to_f64(self) -> f64 {
        (*self).to_f64()
    }
}

fn is_identifier(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Formats labels as `a="1",b="2"`, sorted so that the result is canonical.
fn format_labels<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut labels: Vec<_> = labels.collect();
    labels.sort_unstable();

    let mut text = String::new();
    for (name, value) in labels {
        let separator = if text.is_empty() { "" } else { "," };
        let value = value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n");
        _ = write!(text, "{separator}{name}=\"{value}\"");
    }
    text
}

/// Keeps error messages short, since a name may come from client data.
fn truncate_name(name: &str) -> String {
    name.chars().take(100).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_grouped_by_metric_and_escaped() {
        let mut metrics = Metrics::new();
        metrics
            .with_label("show", "a\"b\\\n")
            .with_label("hall", 1)
            .gauge("seats", "Free\nseats.", 1.5);
        metrics.counter("orders_total", "Orders.", 7_usize);
        metrics.gauge("seats", "Ignored.", f64::INFINITY);

        let mut text = String::new();
        metrics.encode("node=\"1\"", &mut text).unwrap();
        let expected = r#"# HELP orders_total Orders.
# TYPE orders_total counter
orders_total{node="1"} 7
# HELP seats Free\nseats.
# TYPE seats gauge
seats{node="1"} +Inf
seats{node="1",hall="1",show="a\"b\\\n"} 1.5
"#;
        assert_eq!(text, expected);
        assert_eq!(
            metrics.get("seats", &[("show", "a\"b\\\n"), ("hall", "1")]),
            Some(1.5)
        );
        assert_eq!(metrics.error(), None);
    }

    #[test]
    fn series_that_prometheus_would_reject_are_errors() {
        let error_of = |add: &dyn Fn(&mut Metrics)| {
            let mut metrics = Metrics::new();
            metrics.gauge("taken", "", 0);
            add(&mut metrics);
            metrics.error().cloned()
        };

        for name in ["", "1st", "a-b", "a b", "hovercraft_node_term"] {
            assert_eq!(
                error_of(&|metrics| metrics.gauge(name, "", 0)),
                Some(InvalidMetric::Name(name.into()))
            );
        }
        for name in ["", "a.b", "__name__", "node", "outer"] {
            let add = |metrics: &mut Metrics| {
                metrics
                    .with_label("outer", 0)
                    .with_label(name, 0)
                    .gauge("a", "", 0)
            };
            assert_eq!(error_of(&add), Some(InvalidMetric::Label(name.into())));
        }
        assert_eq!(
            error_of(&|metrics| metrics.gauge("taken", "", 0)),
            Some(InvalidMetric::Duplicate("taken".into()))
        );
        assert_eq!(
            error_of(&|metrics| metrics.counter("taken", "", 0)),
            Some(InvalidMetric::MixedTypes("taken".into()))
        );
    }

    #[test]
    fn series_and_bytes_are_limited() {
        let mut many = Metrics::new();
        for id in 0..Metrics::SERIES_MAX {
            many.with_label("id", id).gauge("a", "", 0);
        }
        let mut large = Metrics::new();
        large.gauge("a", &"x".repeat(Metrics::BYTES_MAX - 1), 0);

        for mut metrics in [many, large] {
            assert_eq!(metrics.error(), None);
            metrics.gauge("b", "", 0);
            assert_eq!(metrics.error(), Some(&InvalidMetric::TooLarge));
            assert_eq!(metrics.get("b", &[]), None);
        }
    }
}
