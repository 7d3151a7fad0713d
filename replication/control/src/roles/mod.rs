//! Starts the network roles of a configuration: gateway, router and aggregator
//! ([`hovercraft_multicast::shell`]).

mod address;

use hovercraft_config::bind::BindError;
use hovercraft_config::keys::{KeyError, KeyWatch, Keys};
use hovercraft_config::{ClusterConfig, ConfigError, FanOut};
use hovercraft_multicast::aggregator::GroupConfig;
use hovercraft_multicast::fan_out::{Attachment, SenderError};
use hovercraft_multicast::shell::{self, RoleError, RoleOptions, RoleStopper, RunningRole};
use hovercraft_runtime::metrics::MetricsError;
use hovercraft_runtime::periodic::Periodic;
use hovercraft_runtime::roles::{run_aggregator, run_gateway, run_router};
use r2p2::Address;
use r2p2_seal::{ProtectorConfig, SocketRole};
use r2p2_udp::SocketOptions;

use self::address::RoleAddress;
use crate::log_output;
use crate::metrics::{MetricsServer, Subject};

/// Reason why a gateway, router or aggregator cannot be started. Every error message says what to
/// do.
#[derive(Debug, thiserror::Error)]
pub enum RoleStartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The key file cannot be used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The configuration has no section for the gateway or router that should start.
    #[error(
        "the configuration has no section [{section}]; add it, with the `address` of the {section}"
    )]
    NoSection {
        /// Name of the section that the configuration file lacks, such as `gateway`.
        section: &'static str,
    },
    /// The socket cannot be opened at the role's address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The gateway or router cannot send to `request_group`, the multicast address for client
    /// requests.
    #[error("`request_group`: {0}")]
    Sender(#[from] SenderError),
    /// The aggregator cannot send to the nodes' multicast group.
    #[error("`peer_group`: {0}")]
    PeerSender(SenderError),
    /// The aggregator cannot receive from the nodes' multicast group.
    #[error("`peer_group`: {0}")]
    Join(#[from] hovercraft_multicast::fan_out::JoinError),
    /// An aggregator was to be started, but the configured replication mode does not use one.
    #[error("mode = \"{mode}\" has no aggregator; set mode = \"hovercraft++\" to use one")]
    NoAggregator {
        /// The configured mode.
        mode: &'static str,
    },
    /// The groups have different aggregator addresses.
    #[error(
        "aggregator.address is {address} for group {group}, but {first} for the first group; \
         write the same address for all groups, or start a separate aggregator for each"
    )]
    DifferentAddresses {
        /// Number of the group whose aggregator address differs from that of the first group.
        group: u32,
        /// Aggregator address configured for `group`. It conflicts with the address configured for
        /// the first group.
        address: Address,
        /// Aggregator address of the first group.
        first: Address,
    },
    /// The groups have different keys.
    #[error(
        "group {group} has another key than the first group; set the same `key_file` for all \
         groups, or start a separate aggregator for each"
    )]
    DifferentKeys {
        /// Id of the replication group with the differing encryption key. All groups that share an
        /// aggregator must have the same key as the first group.
        group: u32,
    },
    /// Two groups have the same number.
    #[error(
        "two configurations have group = {group}, and messages of the two groups could not be \
         told apart; give each group its own number"
    )]
    SameGroup {
        /// The Raft group id that occurs in two configuration files. Each group needs a unique id.
        group: u32,
    },
    /// The groups use different multicast interfaces or TTLs.
    #[error(
        "groups {other} and {group} have different values of `interface` or `ttl`, but the \
         aggregator sends to all groups from one socket; write the same values for both, or start \
         a separate aggregator for each"
    )]
    DifferentInterfaces {
        /// Number of the group whose `interface` or `ttl` differs from that of the group `other`.
        group: u32,
        /// Id of the replica group whose multicast `interface` or `ttl` differs from that of
        /// `group`.
        other: u32,
    },
    /// The role's metrics cannot be served.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    /// The thread or the sockets of the gateway, router or aggregator cannot be started.
    #[error(transparent)]
    Role(#[from] shell::RoleStartError),
}

/// Starts the gateway of `config` on a thread of this process.
///
/// # Errors
/// Why the role cannot start, and what to do about it.
pub fn gateway(config: &ClusterConfig) -> Result<StartedRole, RoleStartError> {
    config.validate()?;
    let no_section = RoleStartError::NoSection { section: "gateway" };
    let (Some(section), Some(gateway)) = (config.gateway, config.gateway_config()) else {
        return Err(no_section);
    };
    let at = RoleAddress {
        advertised: section.address,
        name: config.names.gateway.clone(),
        listen: section.listen,
    };
    let socket = at.bind("gateway.address", "gateway.listen")?;
    config
        .request_fan_out()
        .configure_sender(&socket, config.ttl)?;
    let address = section.address;
    let permits_plain = config.sessionless_clients;
    let protector = move |keys: &Keys| keys.gateway(address, permits_plain);
    let options = options(config, 0);
    let attached = vec![Attachment::new(
        &config.request_fan_out(),
        &socket,
        Some(config.ttl),
    )];
    let run = |options| run_gateway(gateway, socket, options);
    start(config, run, at, section.metrics, options, protector)?.keep(attached)
}

/// Starts the router of `config` on a thread of this process.
///
/// # Errors
/// Why the role cannot start, and what to do about it.
pub fn router(config: &ClusterConfig) -> Result<StartedRole, RoleStartError> {
    config.validate()?;
    let no_section = RoleStartError::NoSection { section: "router" };
    let (Some(section), Some(router)) = (&config.router, config.router_config()) else {
        return Err(no_section);
    };
    let at = RoleAddress {
        advertised: section.address,
        name: config.names.router.clone(),
        listen: section.listen,
    };
    let socket = at.bind("router.address", "router.listen")?;
    let send_as_clients = !router.servers.is_empty();
    let address = section.address;
    let permits_plain = config.sessionless_clients;
    let protector = move |keys: &Keys| keys.gateway(address, permits_plain);
    let options = RoleOptions {
        send_as_clients,
        ..options(config, 0)
    };
    let run = |options| run_router(router, socket, options);
    start(config, run, at, section.metrics, options, protector)
}

/// Starts the aggregator of one or more groups on a thread of this process.
///
/// All groups must have the same key and the same aggregator address. Settings that do not belong
/// to a group (buffer size, metrics) come from the first configuration.
///
/// # Errors
/// Why the role cannot start, and what to do about it.
///
/// # Panics
/// If `configs` is empty.
pub fn aggregator(configs: &[ClusterConfig]) -> Result<StartedRole, RoleStartError> {
    let first = configs
        .first()
        .expect("the caller passes at least one configuration");
    let mut groups: Vec<GroupConfig> = Vec::new();
    for config in configs {
        config.validate()?;
        let group = config.aggregated_group();
        let address = config.aggregator().ok_or(RoleStartError::NoAggregator {
            mode: config.mode.name(),
        })?;
        if address != first.aggregator.address {
            return Err(RoleStartError::DifferentAddresses {
                group: config.group,
                address,
                first: first.aggregator.address,
            });
        }
        if groups.iter().any(|other| other.group == group.group) {
            return Err(RoleStartError::SameGroup {
                group: config.group,
            });
        }
        // The token stands for the secret of the network roles.
        let secret =
            |config: &ClusterConfig| config.key_source().load().map(|keys| keys?.metrics_token());
        if secret(config)? != secret(first)? {
            return Err(RoleStartError::DifferentKeys {
                group: config.group,
            });
        }
        // One socket sends to all groups.
        let sends = |config: &ClusterConfig| (config.interface.clone(), config.ttl);
        let is_multicast = |config: &&ClusterConfig| config.fan_out == FanOut::Auto;
        if let Some(other) = configs
            .iter()
            .find(is_multicast)
            .filter(|_| is_multicast(&config))
            && sends(other) != sends(config)
        {
            return Err(RoleStartError::DifferentInterfaces {
                group: config.group,
                other: other.group,
            });
        }
        groups.push(group);
    }
    let at = RoleAddress {
        advertised: first.aggregator.address,
        name: first.names.aggregator.clone(),
        listen: first.aggregator.listen,
    };
    let socket = at.bind("aggregator.address", "aggregator.listen")?;
    let mut joined = Vec::new();
    let mut attached = Vec::new();
    // With unicast, the nodes send the aggregator a copy of their messages.
    for config in configs
        .iter()
        .filter(|config| config.fan_out == FanOut::Auto)
    {
        let group = config.peer_fan_out();
        group
            .configure_sender(&socket, config.ttl)
            .map_err(RoleStartError::PeerSender)?;
        let member = group.join(first.aggregator.address)?;
        attached.extend([
            Attachment::new(&group, &socket, Some(config.ttl)),
            Attachment::new(&group, &member, None),
        ]);
        joined.push(member);
    }
    // The aggregator receives the messages that nodes send to each other.
    let datagram_max = configs
        .iter()
        .map(ClusterConfig::packet_max)
        .max()
        .unwrap_or(0);
    // All sockets receive for the aggregator's own address, and that socket answers.
    let own = SocketRole {
        address: first.aggregator.address,
        answers: 0,
    };
    let sockets = vec![own; joined.len() + 1];
    let protector = move |keys: &Keys| keys.aggregator(sockets.clone());
    let group = if configs.len() == 1 { first.group } else { 0 };
    let options = RoleOptions {
        group,
        ..options(first, datagram_max)
    };
    let run = |options| run_aggregator(groups, socket, joined, options);
    start(first, run, at, first.aggregator.metrics, options, protector)?.keep(attached)
}

/// Loads the authentication keys for a gateway, router or aggregator, and begins to watch their
/// file. Logs a warning and returns `None` if authentication is turned off.
fn keys(config: &ClusterConfig) -> Result<Option<(KeyWatch, Keys)>, KeyError> {
    let keys = KeyWatch::load(&config.key_source())?;
    if keys.is_none() {
        tracing::warn!("insecure = true: nothing is authenticated or encrypted");
    }
    Ok(keys)
}

/// Returns the options for a gateway, router or aggregator that receives datagrams of up to
/// `datagram_max` bytes.
fn options(config: &ClusterConfig, datagram_max: usize) -> RoleOptions {
    let socket = SocketOptions {
        receive_buffer: config.limits.receive_buffer,
        ..SocketOptions::default()
    };
    let socket = SocketOptions {
        datagram_max: socket.datagram_max.max(datagram_max),
        ..socket
    };
    let process_counters = log_output::named_counters;
    RoleOptions {
        group: config.group,
        spin: config.spin(),
        socket,
        process_counters,
        ..RoleOptions::default()
    }
}

/// Starts a gateway, router or aggregator, whose thread `run` spawns. `protector` derives its
/// configuration for encrypting and authenticating packets from the keys, and is called again
/// whenever the key file is replaced.
fn start(
    config: &ClusterConfig,
    run: impl FnOnce(RoleOptions) -> Result<RunningRole, shell::RoleStartError>,
    at: RoleAddress,
    metrics: Option<Address>,
    options: RoleOptions,
    protector: impl Fn(&Keys) -> Result<ProtectorConfig, KeyError> + Send + 'static,
) -> Result<StartedRole, RoleStartError> {
    let (watch, keys) = keys(config)?.unzip();
    let datapath = config
        .attach_datapath(&[at.advertised])
        .map_err(shell::RoleStartError::from)?;
    let options = RoleOptions {
        datapath,
        protector: keys.as_ref().map(&protector).transpose()?,
        ..options
    };
    let running = run(options)?;
    let rekey = running.rekeyer();
    let follow = |mut watch: KeyWatch| {
        Periodic::spawn("keys".to_owned(), move || {
            watch
                .replaced(&protector)
                .into_iter()
                .for_each(|(_, new)| rekey(new))
        })
    };
    let _keys = watch
        .map(follow)
        .transpose()
        .map_err(shell::RoleStartError::Thread)?;
    let subject = Subject::Role(at.internal());
    let _names = at
        .follow(running.relocator())
        .map_err(shell::RoleStartError::Thread)?;
    let _metrics = metrics
        .map(|address| MetricsServer::start(address, subject, config.client_options()))
        .transpose()?;
    Ok(StartedRole {
        running,
        _metrics,
        interfaces: None,
        _names,
        _keys,
    })
}

/// A gateway, router or aggregator that runs on threads of this process. Dropping this handle stops
/// it and waits for its threads.
#[derive(Debug)]
pub struct StartedRole {
    running: RunningRole,
    _metrics: Option<MetricsServer>,
    interfaces: Option<Periodic>,
    _names: Option<Periodic>,
    _keys: Option<Periodic>,
}

impl StartedRole {
    /// Starts a thread that attaches these multicast sockets to their groups again when their
    /// interface changes. The thread runs as long as the role does.
    fn keep(
        mut self,
        sockets: Vec<std::io::Result<Option<Attachment>>>,
    ) -> Result<Self, RoleStartError> {
        let sockets: Result<Vec<_>, _> =
            sockets.into_iter().filter_map(Result::transpose).collect();
        let mut sockets = sockets.map_err(shell::RoleStartError::Thread)?;
        if !sockets.is_empty() {
            let thread = Periodic::spawn("interfaces".to_owned(), move || {
                sockets.iter_mut().for_each(Attachment::renew)
            });
            self.interfaces = Some(thread.map_err(shell::RoleStartError::Thread)?);
        }
        Ok(self)
    }

    /// Name of the network role that is running: gateway, router or aggregator.
    pub fn name(&self) -> &'static str {
        self.running.name()
    }

    /// Address of this running gateway, router or aggregator.
    pub fn address(&self) -> Address {
        self.running.address()
    }

    /// Asks the role to stop, and returns at once.
    pub fn stop(&self) {
        self.running.stop();
    }

    /// Returns a handle that can stop this gateway, router or aggregator from any thread.
    pub fn stopper(&self) -> RoleStopper {
        self.running.stopper()
    }

    /// Waits until the gateway, router or aggregator has stopped.
    ///
    /// # Errors
    /// Why it stopped, if it was not asked to.
    pub fn wait(self) -> Result<(), RoleError> {
        self.running.wait()
    }
}
