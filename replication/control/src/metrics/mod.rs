//! Metrics and health of a node, a network role or an archiver, served over HTTP.
//!
//! | path | answer |
//! |---|---|
//! | `/metrics` | the exported counters, gauges and histograms, in the text format of Prometheus |
//! | `/livez` | status 200 if the process responds |
//! | `/readyz` | status 200 if the process also takes its full part in the group, else 503 with the reason |
//!
//! A [`MetricsServer`] is a thread that serves all connections. For a request, it asks for the
//! status of the node or role with a datagram, like an operator, and converts the reply. So metrics
//! cost the other threads nothing while no client reads them, and they contain only what any
//! operator can see. The service's own metrics come from a local read of the node's replica. An
//! archiver answers no datagrams, so it publishes its progress to [`ArchiverMetrics`].
//!
//! The server of a node outlives the node's restarts. In between, `/livez` succeeds, and the other
//! two paths return 503 with the reason.
//!
//! `/metrics` demands a token that is derived from the cluster's key. At a loopback address it
//! exempts this user and root, who can read the key file anyway, but not a web page in their
//! browser.
//!
//! Counters are named `hovercraft_<part>_<name>_total`, and gauges `hovercraft_<part>_<name>`. Each
//! has the labels `group` and `node` or `role`. If the process does not answer, the server responds
//! with status 503. `docs/reference/metrics.md` lists the exported metrics. The status has further
//! counters.

mod archiver;
mod connections;
mod gauges;
mod http;
mod reference;
mod text;

use std::net::TcpListener;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::keys::{KeySource, KeyWatch};
use hovercraft_core::applier::Unavailable;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::node::StatusReport;
use hovercraft_multicast::RoleStatus;
use hovercraft_runtime::metrics::MetricsError;
use hovercraft_runtime::node::LocalReplica;
use mio::{Poll, Waker};
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

pub use self::archiver::ArchiverMetrics;
use self::connections::{Connections, STOP};
pub(crate) use self::gauges::SupervisorCounters;
use self::http::{Request, Response};
use crate::admin;

/// Time within which the process has to report its status.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which the server reuses the result of a status request. If the process does not answer,
/// several HTTP clients then share one wait for the timeout.
const REPORT_AGE_MAX: Duration = Duration::from_millis(100);

/// The process whose metrics are served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subject {
    /// A node.
    Node(NodeId),
    /// The gateway, router or aggregator at this address.
    Role(Address),
}

/// Says why the [`Subject`] is not running at present, or returns `None` if it is.
pub(crate) type Outage = Box<dyn Fn() -> Option<String> + Send>;

/// Returns all metrics of a node in this process and of its service, in the Prometheus text format.
/// It sends no datagram. A node that is not running reports only that it is not ready.
pub(crate) async fn collect(group: GroupId, node: NodeId, local: &LocalReplica) -> String {
    let report = local.status().await.unwrap_or_else(|| StatusReport {
        group: group.0,
        node: node.0.into(),
        not_ready: Some(Unavailable::NotRunning.to_string()),
        ..StatusReport::default()
    });
    let service = local.service_metrics().await;
    text::of_node(&report) + &text::of_service(&report, &service)
}

/// Serves metrics until it is dropped.
#[derive(Debug)]
pub struct MetricsServer {
    address: Address,
    stop: Waker,
    thread: Option<JoinHandle<()>>,
}

/// The listening socket of the metrics server, bound but not serving yet. A node opens it early in
/// its startup, before any step that cannot be undone.
#[derive(Debug)]
pub(crate) struct MetricsListener {
    address: Address,
    listener: TcpListener,
}

impl MetricsListener {
    pub(crate) fn bind(address: Address) -> Result<Self, MetricsError> {
        let refused = |source| MetricsError::Listen { address, source };
        let listener = TcpListener::bind(address).map_err(refused)?;
        let port = listener.local_addr().map_err(refused)?.port();
        listener.set_nonblocking(true).map_err(refused)?;
        Ok(Self {
            address: Address::new(address.ip(), port),
            listener,
        })
    }

    /// Starts to serve. `local` adds the service's metrics, if `subject` is a node in this process.
    pub(crate) fn serve(
        self,
        subject: Subject,
        local: Option<LocalReplica>,
        options: ClientOptions,
        outage: Outage,
    ) -> Result<MetricsServer, MetricsError> {
        let keys = options.keys.clone();
        let options = ClientOptions {
            timeout: TIMEOUT,
            ..options
        };
        let mut reporter = Reporter {
            subject,
            local,
            options,
            outage,
            clock: Clock::new(),
            last: None,
        };
        self.spawn(&keys, move |request| reporter.answer(request))
    }

    /// Starts the server's thread. `answer` gets the valid, authorized requests for the three
    /// paths.
    fn spawn(
        self,
        keys: &KeySource,
        mut answer: impl FnMut(Request) -> Response + Send + 'static,
    ) -> Result<MetricsServer, MetricsError> {
        let Self { address, listener } = self;
        let refused = |source| MetricsError::Listen { address, source };
        let poll = Poll::new().map_err(refused)?;
        let stop = Waker::new(poll.registry(), STOP).map_err(refused)?;
        let keys = KeyWatch::load(keys)?;
        let connections = Connections::new(poll, mio::net::TcpListener::from_std(listener), keys)
            .map_err(refused)?;

        let serve = move || {
            connections.serve(|request| request.refusal().unwrap_or_else(|| answer(request)))
        };
        let thread = thread::Builder::new()
            .name("metrics".to_owned())
            .spawn(serve)
            .map_err(MetricsError::Thread)?;
        tracing::info!(%address, "serving metrics");
        Ok(MetricsServer {
            address,
            stop,
            thread: Some(thread),
        })
    }
}

impl MetricsServer {
    /// Starts an HTTP server at `address` for the metrics of `subject`: a node, or a process such
    /// as a gateway. `options` configure the client with which the server asks `subject` for its
    /// status.
    ///
    /// # Errors
    /// Why metrics cannot be served, and what to do about it.
    pub fn start(
        address: Address,
        subject: Subject,
        options: ClientOptions,
    ) -> Result<Self, MetricsError> {
        MetricsListener::bind(address)?.serve(subject, None, options, Box::new(|| None))
    }

    /// Address at which the metrics are served.
    pub fn address(&self) -> Address {
        self.address
    }
}

impl Drop for MetricsServer {
    fn drop(&mut self) {
        if self.stop.wake().is_ok()
            && let Some(thread) = self.thread.take()
        {
            _ = thread.join();
        }
    }
}

/// Status of the process whose metrics are served.
#[derive(Clone, Debug)]
enum Report {
    Node(Box<StatusReport>),
    Role(RoleStatus),
}

/// Requests the status of the monitored process, and answers HTTP requests from that status.
struct Reporter {
    subject: Subject,
    local: Option<LocalReplica>,
    options: ClientOptions,
    outage: Outage,
    clock: Clock,
    /// The time of the last status request, with the report or the reason why there was none.
    last: Option<(Instant, Result<Report, String>)>,
}

impl Reporter {
    /// Returns the reply to an HTTP request.
    fn answer(&mut self, request: Request) -> Response {
        match (self.outage)() {
            Some(_) if request == Request::Live => return Response::new("200 OK", "ok\n"),
            Some(reason) => return Response::not_ready(reason),
            None => {}
        }
        let report = match self.report() {
            Ok(report) => report,
            Err(error) => return Response::new("503 Service Unavailable", error + "\n"),
        };
        if request == Request::Metrics {
            let text = match (&report, &self.local) {
                (Report::Node(report), Some(local)) => {
                    text::of_node(report)
                        + &text::of_service(report, &local.blocking_service_metrics())
                }
                (Report::Node(report), None) => text::of_node(report),
                (Report::Role(status), _) => text::of_role(status),
            };
            return Response::new("200 OK", text);
        }
        let unready = match &report {
            Report::Node(report) if request == Request::Ready => report.unready(),
            Report::Node(_) | Report::Role(_) => None,
        };
        unready.map_or_else(|| Response::new("200 OK", "ok\n"), Response::not_ready)
    }

    fn report(&mut self) -> Result<Report, String> {
        let now = self.clock.now();
        if let Some((_, report)) = self
            .last
            .as_ref()
            .filter(|(at, _)| now.since(*at) < REPORT_AGE_MAX)
        {
            return report.clone();
        }
        let report = match self.subject {
            Subject::Node(node) => {
                admin::status(&self.options, node).map(|report| Report::Node(Box::new(report)))
            }
            Subject::Role(address) => admin::role_status(&self.options, address).map(Report::Role),
        };
        let report = report.map_err(|error| error.to_string());
        self.last = Some((self.clock.now(), report.clone()));
        report
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Ipv4Addr, TcpStream, UdpSocket};

    use hovercraft_multicast::gateway::{Gateway, GatewayConfig};
    use hovercraft_multicast::shell::{self, RoleOptions};
    use r2p2_udp::Clock;

    use super::*;
    use hovercraft_config::ClusterConfig;

    const ANY: Address = Address::v4(Ipv4Addr::LOCALHOST, 0);

    fn ask(server: &MetricsServer, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        // The server may reject the request before it has read all of it.
        _ = stream.write_all(request);
        let mut reply = Vec::new();
        _ = stream.read_to_end(&mut reply);
        String::from_utf8_lossy(&reply).into_owned()
    }

    #[test]
    fn the_metrics_of_a_role_are_served() {
        let socket = UdpSocket::bind(ANY).unwrap();
        let gateway = Gateway::new(GatewayConfig::default(), 1);
        let options = RoleOptions {
            group: 7,
            ..RoleOptions::default()
        };
        let gateway = shell::start(gateway, Clock::new(), socket, Vec::new(), options).unwrap();
        let options = ClusterConfig {
            insecure: true,
            ..ClusterConfig::default()
        }
        .client_options();
        let server = MetricsServer::start(ANY, Subject::Role(gateway.address()), options).unwrap();
        let reply = ask(&server, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n");
        assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
        for line in [
            "# TYPE hovercraft_gateway_requests_admitted_total counter",
            "hovercraft_gateway_requests_admitted_total{group=\"7\",role=\"gateway\"} 0",
            "# TYPE hovercraft_gateway_in_flight_requests gauge",
            "hovercraft_gateway_in_flight_requests{group=\"7\",role=\"gateway\"} 0",
        ] {
            assert!(
                reply.lines().any(|found| found == line),
                "{line} in\n{reply}"
            );
        }
        for path in ["livez", "readyz"] {
            let healthy = ask(&server, format!("GET /{path} HTTP/1.1\r\n\r\n").as_bytes());
            assert!(
                healthy.starts_with("HTTP/1.1 200 OK\r\n") && healthy.ends_with("\r\n\r\nok\n"),
                "{healthy}"
            );
        }
        let not_found = ask(&server, b"GET /else HTTP/1.1\r\n\r\n");
        assert!(not_found.starts_with("HTTP/1.1 404 "), "{not_found}");
        drop(server);
    }

    #[test]
    fn invalid_requests_are_refused_and_the_next_is_answered() {
        let options = ClusterConfig {
            insecure: true,
            ..ClusterConfig::default()
        }
        .client_options();
        let server = MetricsServer::start(ANY, Subject::Node(NodeId(250)), options).unwrap();
        for (request, status) in [
            (&b"\x00\x01 noise\r\n\r\n"[..], "400"),
            (b"POST /metrics HTTP/1.1\r\n\r\n", "405"),
            (b"GET /metrics HTTP/1.1\r\n\r\n", "503"),
        ] {
            let reply = ask(&server, request);
            assert!(reply.starts_with(&format!("HTTP/1.1 {status} ")), "{reply}");
        }
        let long = [
            b"GET /metrics HTTP/1.1\r\nx: ".to_vec(),
            vec![b'x'; http::REQUEST_MAX],
        ]
        .concat();
        let reply = ask(&server, &long);
        assert!(
            reply.is_empty() || reply.starts_with("HTTP/1.1 431 "),
            "{reply}"
        );
        assert!(ask(&server, b"GET /metrics HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 503 "));
    }

    #[test]
    fn idle_connections_delay_no_other_client() {
        let options = ClusterConfig {
            insecure: true,
            ..ClusterConfig::default()
        }
        .client_options();
        let server = MetricsServer::start(ANY, Subject::Node(NodeId(250)), options).unwrap();
        // One connection more than the server keeps open closes the first one.
        let connect = |_| TcpStream::connect(server.address()).unwrap();
        let mut idle: Vec<TcpStream> = (0..=connections::CONNECTIONS_MAX).map(connect).collect();
        idle[1].write_all(b"GET /metrics HTT").unwrap();
        assert!(ask(&server, b"GET /else HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 404 "));
        assert_eq!(
            idle[0].read(&mut [0]).unwrap(),
            0,
            "the oldest connection is closed"
        );
        idle.push(connect(0));
        assert!(ask(&server, b"GET /metrics HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 503 "));
    }
}
