//! Metrics and health checks over HTTP, for nodes, network roles and archivers.
//!
//! | Path | Response |
//! |---|---|
//! | `/metrics` | The metrics in `docs/reference/metrics.md`, in the Prometheus text format |
//! | `/livez` | 200 if the process is responsive |
//! | `/readyz` | 200 if it also participates fully in the group, otherwise 503 with the reason |
//!
//! A [`MetricsServer`] asks for the status only when a request arrives, so metrics cost nothing
//! until they're scraped. It asks a node's network thread in-process, because the node's configured
//! address may be outdated or behind a NAT, and it asks a network role over loopback. The server
//! keeps running while its node restarts, but only `/livez` succeeds during that time.
//!
//! `/metrics` requires a bearer token derived from the cluster key. Over loopback, root and the
//! user that runs the process don't need the token, because they can read the key anyway.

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
use hovercraft_runtime::node::{LocalReplica, longest_call};
use mio::{Poll, Waker};
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

pub use self::archiver::ArchiverMetrics;
use self::connections::{Connections, STOP};
pub(crate) use self::gauges::SupervisorCounters;
use self::http::{Request, Response};
use crate::admin;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a status result is cached, so that concurrent scrapes share a single timeout.
const REPORT_AGE_MAX: Duration = Duration::from_millis(100);

/// The process whose metrics are served.
pub(crate) enum Subject {
    Node {
        replica: LocalReplica,
        /// Returns why the node isn't running, or `None` if it is.
        outage: Box<dyn Fn() -> Option<String> + Send>,
    },
    /// A gateway, router or aggregator.
    Role {
        address: Address,
        options: Box<ClientOptions>,
    },
}

/// Renders the metrics of an in-process node and its service, without using the network.
pub(crate) async fn collect(group: GroupId, node: NodeId, local: &LocalReplica) -> String {
    let report = local.status().await.unwrap_or_else(|| StatusReport {
        group: group.0,
        node: node.0.into(),
        not_ready: Some(Unavailable::NotRunning.to_string()),
        ..StatusReport::default()
    });
    let service = local.service_metrics().await;
    text::render_node(&report) + &text::render_service(&report, &service)
}

/// Serves metrics until dropped.
#[derive(Debug)]
pub struct MetricsServer {
    address: Address,
    stop: Waker,
    thread: Option<JoinHandle<()>>,
}

/// A metrics socket that isn't serving yet. Nodes bind it before doing anything irreversible.
#[derive(Debug)]
pub(crate) struct MetricsListener {
    address: Address,
    listener: TcpListener,
}

impl MetricsListener {
    pub(crate) fn bind(address: Address) -> Result<Self, MetricsError> {
        let listen_error = |source| MetricsError::Listen { address, source };
        let listener = TcpListener::bind(address).map_err(listen_error)?;
        let port = listener.local_addr().map_err(listen_error)?.port();
        listener.set_nonblocking(true).map_err(listen_error)?;
        Ok(Self {
            address: Address::new(address.ip(), port),
            listener,
        })
    }

    pub(crate) fn serve(
        self,
        subject: Subject,
        keys: &KeySource,
    ) -> Result<MetricsServer, MetricsError> {
        let mut reporter = Reporter {
            subject,
            clock: Clock::new(),
            cached: None,
        };
        self.spawn(keys, move |request| reporter.respond(request))
    }

    /// Spawns the server thread.
    ///
    /// `answer` only sees valid, authorized requests.
    fn spawn(
        self,
        keys: &KeySource,
        mut answer: impl FnMut(Request) -> Response + Send + 'static,
    ) -> Result<MetricsServer, MetricsError> {
        let Self { address, listener } = self;
        let listen_error = |source| MetricsError::Listen { address, source };
        let poll = Poll::new().map_err(listen_error)?;
        let stop = Waker::new(poll.registry(), STOP).map_err(listen_error)?;
        let keys = KeyWatch::load(keys)?;
        let connections = Connections::new(poll, mio::net::TcpListener::from_std(listener), keys)
            .map_err(listen_error)?;

        let serve = move || {
            connections.serve(|request| request.error_response().unwrap_or_else(|| answer(request)))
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
    /// Serves the metrics of the network role at `role`, using `options` to query its status.
    pub fn start(
        address: Address,
        role: Address,
        options: ClientOptions,
    ) -> Result<Self, MetricsError> {
        let keys = options.keys.clone();
        let subject = Subject::Role {
            address: role,
            options: Box::new(ClientOptions {
                timeout: STATUS_TIMEOUT,
                ..options
            }),
        };
        MetricsListener::bind(address)?.serve(subject, &keys)
    }

    /// Returns the address that the server is listening on.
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

#[derive(Clone, Debug)]
enum Report {
    Node(Box<StatusReport>),
    Role(RoleStatus),
}

struct Reporter {
    subject: Subject,
    clock: Clock,
    cached: Option<CachedReport>,
}

struct CachedReport {
    fetched_at: Instant,
    result: Result<Report, String>,
}

impl Reporter {
    fn respond(&mut self, request: Request) -> Response {
        // While the subject is restarting, the process is live but not ready.
        if let Subject::Node { outage, .. } = &self.subject
            && let Some(reason) = outage()
        {
            return match request {
                Request::Live => Response::new("200 OK", "ok\n"),
                _ => Response::not_ready(reason),
            };
        }

        let report = match self.report() {
            Ok(report) => report,
            Err(error) => return Response::new("503 Service Unavailable", error + "\n"),
        };

        if request == Request::Metrics {
            let mut text = match &report {
                Report::Node(report) => text::render_node(report),
                Report::Role(status) => text::render_role(status),
            };
            if let Subject::Node { replica, .. } = &self.subject
                && let Report::Node(report) = &report
            {
                text += &text::render_service(report, &replica.blocking_service_metrics());
            }
            return Response::new("200 OK", text);
        }

        if request == Request::Ready
            && let Report::Node(report) = &report
            && let Some(reason) = report.unready()
        {
            return Response::not_ready(reason);
        }

        // A long call is no reason to kill a node. It may be a migration, a node without a disk
        // would lose its state, and any other restarts itself.
        if request == Request::Live
            && let Report::Node(report) = &report
            && let seconds @ 1.. = longest_call(report).as_secs()
        {
            let text = format!("ok, but the service has been in one call for {seconds} s\n");
            return Response::new("200 OK", text);
        }
        Response::new("200 OK", "ok\n")
    }

    /// Returns the subject's status, querying it unless a recent result is cached.
    fn report(&mut self) -> Result<Report, String> {
        let now = self.clock.now();
        if let Some(last) = &self.cached
            && now.since(last.fetched_at) < REPORT_AGE_MAX
        {
            return last.result.clone();
        }

        let result = match &self.subject {
            Subject::Node { replica, .. } => match replica.blocking_status(STATUS_TIMEOUT) {
                Some(report) => Ok(Report::Node(Box::new(report))),
                None => Err(format!(
                    "the node's network thread did not answer within {STATUS_TIMEOUT:?}"
                )),
            },
            Subject::Role { address, options } => admin::role_status(options, *address)
                .map(Report::Role)
                .map_err(|error| error.to_string()),
        };
        self.cached = Some(CachedReport {
            fetched_at: self.clock.now(),
            result: result.clone(),
        });
        result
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
    /// The discard port.
    const NOBODY: Address = Address::v4(Ipv4Addr::LOCALHOST, 9);

    fn ask(server: &MetricsServer, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        // The server may reject the request before reading all of it.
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
        let server = MetricsServer::start(ANY, gateway.address(), options).unwrap();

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
        let server = MetricsServer::start(ANY, NOBODY, options).unwrap();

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
        let server = MetricsServer::start(ANY, NOBODY, options).unwrap();

        // Exceeding the limit evicts the oldest connection.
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
