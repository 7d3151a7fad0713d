//! Exports sampled spans to an OpenTelemetry collector, using OTLP with JSON over HTTP.
//!
//! The spans are already sampled and carry their own ids and times, so the OpenTelemetry SDK would
//! add little beyond a second HTTP client and a protobuf stack.

use std::error::Error;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;
use std::{env, fmt};

use hovercraft_runtime::metrics::telemetry::TRACE_TARGET;
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use serde_json::{Map, Value, json};
use tokio::runtime::Runtime;
use tracing::Subscriber;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use crate::naming::short_name;

/// Spans beyond this backlog are dropped and counted.
const QUEUE_MAX: usize = 4096;
const BATCH_MAX: usize = 512;
/// Applies to each request, and to the final flush.
const TIMEOUT: Duration = Duration::from_secs(3);

static QUEUE: OnceLock<SyncSender<Item>> = OnceLock::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum Item {
    Span(Fields),
    /// The export thread drops the sender once all earlier spans have been sent.
    Flush {
        _done: SyncSender<()>,
    },
}

pub(super) struct Exporter(&'static SyncSender<Item>);

impl Exporter {
    /// Starts exporting if `OTEL_EXPORTER_OTLP_ENDPOINT` is set.
    pub(super) fn start() -> Result<Option<Self>, Box<dyn Error>> {
        let endpoint = env::var("OTEL_EXPORTER_OTLP_ENDPOINT").unwrap_or_default();
        if endpoint.is_empty() {
            return Ok(None);
        }

        let uri = match format!("{}/v1/traces", endpoint.trim_end_matches('/')).parse::<Uri>() {
            Ok(uri) if uri.scheme_str() == Some("http") => uri,
            _ => {
                let error = format!(
                    "OTEL_EXPORTER_OTLP_ENDPOINT is {endpoint}; set it to an address such as \
                     http://localhost:4318"
                );
                return Err(error.into());
            }
        };

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (queue, items) = mpsc::sync_channel(QUEUE_MAX);
        std::thread::Builder::new()
            .name("traces".to_owned())
            .spawn(move || export(&runtime, &uri, &items))?;
        Ok(Some(Self(QUEUE.get_or_init(|| queue))))
    }
}

/// Waits up to [`TIMEOUT`] for the queued spans to be sent, unless the queue is full.
pub(crate) fn flush() {
    let (done, is_done) = mpsc::sync_channel(0);
    if let Some(queue) = QUEUE.get()
        && queue.try_send(Item::Flush { _done: done }).is_ok()
    {
        _ = is_done.recv_timeout(TIMEOUT);
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Exporter {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && span.metadata().target() == TRACE_TARGET
        {
            let mut fields = Fields::default();
            attributes.record(&mut fields);
            span.extensions_mut().insert(fields);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(fields) = span.extensions_mut().get_mut::<Fields>()
        {
            values.record(fields);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let fields = context
            .span(&id)
            .and_then(|span| span.extensions_mut().remove::<Fields>());
        if let Some(fields) = fields
            && self.0.try_send(Item::Span(fields)).is_err()
        {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends the queued spans to the collector in batches, and warns if any are lost.
fn export(runtime: &Runtime, uri: &Uri, items: &Receiver<Item>) {
    hovercraft_platform::capabilities::drop_in_helper_thread();
    let service = env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| short_name().to_owned());
    let resource = json!({ "attributes": [attribute("service.name", &service.into())] });

    let mut dropped_at_last_warning = 0;
    while let Ok(first) = items.recv() {
        let mut batch: Vec<Item> = [first]
            .into_iter()
            .chain(items.try_iter())
            .take(BATCH_MAX)
            .collect();
        let take_span = |item: &mut Item| match item {
            Item::Span(fields) => Some(fields.take_span()),
            Item::Flush { .. } => None,
        };
        let spans: Vec<Value> = batch.iter_mut().filter_map(take_span).collect();
        if spans.is_empty() {
            continue;
        }

        let scope = json!({ "scope": { "name": "hovercraft" }, "spans": spans });
        let body = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [scope] }] });
        let sent = runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, post(uri, body.to_string())).await? });

        let lost = if sent.is_err() { spans.len() as u64 } else { 0 };
        let dropped = DROPPED.fetch_add(lost, Ordering::Relaxed) + lost;
        // Back off exponentially, so that an unreachable collector can't flood the log.
        if dropped > 2 * dropped_at_last_warning {
            dropped_at_last_warning = dropped;
            let error = sent.err().unwrap_or_else(|| "too many spans".into());
            tracing::warn!(
                dropped,
                %uri,
                %error,
                "dropping spans; check the collector, or raise `telemetry.trace_one_in`"
            );
        }
    }
}

async fn post(uri: &Uri, body: String) -> Result<(), Box<dyn Error>> {
    let host = format!(
        "{}:{}",
        uri.host().unwrap_or_default(),
        uri.port_u16().unwrap_or(80)
    );
    let stream = TokioIo::new(tokio::net::TcpStream::connect(&host).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);

    let request = Request::post(uri.path())
        .header("host", host)
        .header("content-type", "application/json");
    match sender.send_request(request.body(body)?).await?.status() {
        status if status.is_success() => Ok(()),
        status => Err(format!("the collector responded with {status}").into()),
    }
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Fields {
    /// Converts the fields into an OTLP span. Those that OTLP doesn't define become attributes.
    fn take_span(&mut self) -> Value {
        const INTERNAL: u8 = 1;
        const SERVER: u8 = 2;
        const CLIENT: u8 = 3;

        let [name, trace] = ["name", "trace_id"].map(|name| self.0.remove(name));
        let [id, parent, start, duration] =
            ["span_id", "parent_id", "start_unix_ns", "duration_ns"].map(|name| {
                self.0
                    .remove(name)
                    .and_then(|value| value.as_u64())
                    .unwrap_or(0)
            });
        let attributes: Vec<_> = self
            .0
            .iter()
            .map(|(key, value)| attribute(&format!("hovercraft.{key}"), value))
            .collect();
        let kind = if parent == 0 {
            CLIENT
        } else if self.0.contains_key("replier") {
            SERVER
        } else {
            INTERNAL
        };

        json!({
            "name": name,
            "kind": kind,
            "traceId": trace,
            "spanId": format!("{id:016x}"),
            "parentSpanId": if parent == 0 { String::new() } else { format!("{parent:016x}") },
            "startTimeUnixNano": start.to_string(),
            "endTimeUnixNano": (start + duration).to_string(),
            "attributes": attributes,
        })
    }
}

fn attribute(key: &str, value: &Value) -> Value {
    let value = match value {
        Value::Bool(value) => json!({ "boolValue": value }),
        Value::Number(value) => json!({ "intValue": value.to_string() }),
        value => json!({ "stringValue": value }),
    };
    json!({ "key": key, "value": value })
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
