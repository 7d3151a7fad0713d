use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use hovercraft_admin::start::Startup;
use hovercraft_config::names::host;
use hovercraft_config::{ClusterConfig, NodeEntry};
use hovercraft_platform::thread::may_be_realtime;
use hovercraft_runtime::metrics::with_prefix;
use hovercraft_runtime::node::role_watch::Unready;
use hovercraft_runtime::node::{
    Driver, DriverParts, Endpoint, ExtraCounters, Role, RunError, Stamp, StartError, service_thread,
};
use r2p2::Address;
use r2p2_udp::Provider;

use super::factory::ServiceFactory;
use super::identity::UnidentifiedNode;
use super::lifecycle::Lifecycle;
use super::preflight;
use crate::log_output;
use crate::metrics::{MetricsListener, MetricsServer, Subject, SupervisorCounters};

pub(super) struct Run {
    /// The network thread, which exits last.
    thread: JoinHandle<Result<(), RunError>>,
    /// Gets the outcome if that thread may be stuck in a call, and otherwise closes when it exits.
    early_end: mpsc::Receiver<Result<(), RunError>>,
}

impl Run {
    /// Waits until the run has closed its sockets and files. Fails if its thread has panicked.
    pub(super) fn join(self) -> thread::Result<Result<(), RunError>> {
        self.early_end.recv().or_else(|_| self.thread.join())
    }
}

pub(super) struct Launcher {
    config: ClusterConfig,
    entry: NodeEntry,
    /// Reused across runs, because the process may have dropped the capabilities needed to attach
    /// again. If its interface disappears, traffic falls back to the sockets.
    provider: Provider,
    name: String,
    factory: ServiceFactory,
    lifecycle: Arc<Lifecycle>,
    /// Started by the first run, and kept across restarts.
    metrics: Option<MetricsServer>,
}

impl Launcher {
    /// Validates the configuration and attaches the datapath, once for all runs. Validation opens
    /// sockets, so on a restart it could mistake running out of file descriptors for an invalid
    /// configuration.
    pub(super) fn new(
        config: &ClusterConfig,
        name: &str,
        factory: ServiceFactory,
        lifecycle: Arc<Lifecycle>,
    ) -> Result<Self, StartError> {
        let node = lifecycle.id();
        let entry = preflight::validated_entry(config, node)?;

        for warning in config.storage_warnings() {
            tracing::warn!(%node, "{warning}");
        }
        if let Some(warning) = preflight::ignored_data_warning(config, node) {
            tracing::warn!(%node, "{warning}");
        }
        if config.realtime && !may_be_realtime() {
            tracing::warn!(
                %node,
                "realtime = true has no effect, because the system does not permit real-time \
                 priority; on Linux, run the node as root, grant the binary the capability \
                 (`setcap cap_sys_nice+ep`), or raise the limit (`ulimit -r 1`)"
            );
        }

        let provider = config.attach_datapath(&entry.advertised())?;
        Ok(Self {
            config: config.clone(),
            entry,
            provider,
            name: name.to_owned(),
            factory,
            lifecycle,
            metrics: None,
        })
    }

    pub(super) fn metrics_address(&self) -> Option<Address> {
        self.metrics.as_ref().map(MetricsServer::address)
    }

    pub(super) fn stop_metrics(&mut self) {
        self.metrics = None;
    }

    /// Starts a run with a fresh service instance.
    ///
    /// The run's sockets are open when this returns.
    pub(super) fn start(&mut self) -> Result<Run, StartError> {
        // Any fallible step added here must also be added to `dry_run`.
        let Self {
            config,
            entry,
            provider,
            name,
            factory,
            lifecycle,
            metrics,
        } = self;
        let node = entry.node();
        // The name may exist by now, and this run may need it to join again.
        if entry.resolved_addresses().is_none() && lifecycle.restarts() > 0 {
            config.look_up_again(Some(node));
            *entry = config.entry(node).copied().unwrap_or(*entry);
        }

        let service = factory.create(config).map_err(StartError::Service)?;
        let versions = preflight::versions_of(name, &*service)?;
        let stamp = Stamp::new(config, node, &versions)?;
        // Do this before opening the sockets, so that datagrams don't go stale in the meantime.
        let service = preflight::check_data(config, node, stamp.as_ref(), service, &versions)?;

        let endpoint = Endpoint::open(config, *entry, provider)?;
        let datapath = endpoint.datapath();
        let listener = match (entry.metrics, &metrics) {
            (Some(address), None) => Some(MetricsListener::bind(address)?),
            _ => None,
        };
        let unidentified = UnidentifiedNode::read(config, entry, &versions)?;
        let resumed = unidentified.resume()?;
        if entry.resolved_addresses().is_none() {
            // A node that has to join must tell the cluster where it is.
            if resumed.is_none() {
                config.require_addresses(entry)?;
            }
            tracing::warn!(
                %node,
                "this node's host name does not resolve yet; until it does, the node keeps its \
                 addresses in the membership"
            );
        }

        lifecycle.stopper().attach(endpoint.waker());
        let parts = DriverParts {
            config: config.clone(),
            service,
            versions,
            stamp,
            publisher: lifecycle.roles().publisher(endpoint.clock()),
            endpoint,
            local: lifecycle.replica().clone(),
            stopper: lifecycle.stopper().clone(),
            process_counters: extra_counters(lifecycle),
        };
        let starting = StartingNode {
            unidentified,
            parts,
        };
        // A node that must wait for its identity does so on the network thread.
        let realtime = config.realtime;
        let (end_early, early_end) = mpsc::channel();
        let run: Box<dyn FnOnce() -> Result<(), RunError> + Send> = match resumed {
            Some(startup) => {
                let driver = starting.into_driver(startup)?;
                Box::new(move || driver.run(realtime, &end_early))
            }
            None => Box::new(move || match starting.wait_for_identity()? {
                Some(driver) => driver.run(realtime, &end_early),
                None => Ok(()),
            }),
        };

        lifecycle.set_running();
        if let Some(listener) = listener {
            *metrics = Some(serve_metrics(listener, config, lifecycle)?);
        }
        let thread = service_thread(format!("{node}-network"))
            .spawn(run)
            .map_err(StartError::Thread)?;
        tracing::info!(
            %node,
            service = name,
            requests = %shown(entry, entry.requests),
            peers = %shown(entry, entry.peers),
            datapath,
            "node started"
        );
        Ok(Run { thread, early_end })
    }
}

/// Returns the address to log for an advertised one, whose placeholder would only confuse.
fn shown(entry: &NodeEntry, advertised: Address) -> Address {
    if host::is_placeholder(advertised) {
        entry.bind_address(advertised)
    } else {
        advertised
    }
}

fn serve_metrics(
    listener: MetricsListener,
    config: &ClusterConfig,
    lifecycle: &Arc<Lifecycle>,
) -> Result<MetricsServer, StartError> {
    let replica = lifecycle.replica().clone();
    let lifecycle = Arc::clone(lifecycle);
    let outage = Box::new(move || {
        let reason = lifecycle.outage_reason()?;

        // `/livez` succeeds during a known outage, so don't report one once the restart has
        // stalled.
        let is_stalled = !lifecycle.stalled_for().is_zero();
        if is_stalled { None } else { Some(reason) }
    });
    Ok(listener.serve(Subject::Node { replica, outage }, &config.key_source())?)
}

fn extra_counters(lifecycle: &Arc<Lifecycle>) -> ExtraCounters {
    let lifecycle = Arc::clone(lifecycle);
    Box::new(move || {
        let counters = SupervisorCounters {
            restarts: lifecycle.restarts(),
        };
        with_prefix("supervisor", counters.iter())
            .chain(log_output::named_counters())
            .collect()
    })
}

struct StartingNode {
    unidentified: UnidentifiedNode,
    parts: DriverParts,
}

impl StartingNode {
    /// Waits for an identity and builds the event loop.
    fn wait_for_identity(mut self) -> Result<Option<Driver>, StartError> {
        let DriverParts {
            config,
            endpoint,
            publisher,
            local,
            stopper,
            ..
        } = &mut self.parts;
        let mut should_keep_waiting = || {
            // Keep publishing, or a watchdog would mistake the wait for a hang.
            publisher.publish(Role::Follower, None);
            publisher.set_unready_reason(Unready::Waiting);
            !stopper.is_requested()
        };

        let startup = self.unidentified.wait_for_identity(
            config,
            endpoint,
            local,
            &mut should_keep_waiting,
        )?;
        startup.map(|startup| self.into_driver(startup)).transpose()
    }

    fn into_driver(self, startup: Startup) -> Result<Driver, StartError> {
        let store = self.unidentified.into_store()?;
        Driver::new(self.parts, startup, store)
    }
}
