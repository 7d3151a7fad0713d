//! Starts the network roles: gateway, router and aggregator. See [`hovercraft_multicast::shell`].

mod address;

use hovercraft_config::bind::{BindError, join_error_key, sender_error_key};
use hovercraft_config::keys::{KeyError, KeyWatch, Keys};
use hovercraft_config::{ClusterConfig, ConfigError, FanOut};
use hovercraft_multicast::aggregator::GroupConfig;
use hovercraft_multicast::fan_out::{Attachment, JoinError, SenderError};
use hovercraft_multicast::shell::{self, RoleError, RoleOptions, RoleStopper, RunningRole};
use hovercraft_runtime::metrics::MetricsError;
use hovercraft_runtime::periodic::Periodic;
use hovercraft_runtime::roles::{run_aggregator, run_gateway, run_router};
use r2p2::Address;
use r2p2_seal::{ProtectorConfig, SocketRole};
use r2p2_udp::SocketOptions;

use self::address::RoleAddress;
use crate::log_output;
use crate::metrics::MetricsServer;

/// A gateway, router or aggregator could not be started.
#[derive(Debug, thiserror::Error)]
pub enum RoleStartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The key file is unusable.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The configuration has no section for the role.
    #[error("the configuration has no [{section}] section; add one with the {section}'s `address`")]
    NoSection {
        /// The missing section.
        section: &'static str,
    },
    /// The role's address couldn't be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The gateway can't send to `request_group`.
    #[error("`{key}`: {0}", key = sender_error_key(.0, "request_group"))]
    Sender(#[from] SenderError),
    /// The aggregator can't send to `peer_group`.
    #[error("`{key}`: {0}", key = sender_error_key(.0, "peer_group"))]
    PeerSender(SenderError),
    /// The aggregator can't join `peer_group`.
    #[error("`{key}`: {0}", key = join_error_key(.0, "peer_group"))]
    Join(#[from] JoinError),
    /// The configured mode doesn't use an aggregator.
    #[error("mode = \"{mode}\" has no aggregator; set mode = \"hovercraft++\" to use one")]
    NoAggregator {
        /// The configured mode.
        mode: &'static str,
    },
    /// The groups have different aggregator addresses.
    #[error(
        "aggregator.address is {address} for group {group}, but {first} for the first group; use \
         the same address for all groups, or start a separate aggregator for each"
    )]
    DifferentAddresses {
        /// The conflicting group.
        group: u32,
        /// Its aggregator address.
        address: Address,
        /// The first group's aggregator address.
        first: Address,
    },
    /// The groups have different keys.
    #[error(
        "group {group} has a different key from the first group; set the same `key_file` for all \
         groups, or start a separate aggregator for each"
    )]
    DifferentKeys {
        /// The conflicting group.
        group: u32,
    },
    /// Two groups have the same id.
    #[error(
        "two configurations have group = {group}, so their messages would be indistinguishable; \
         give each group its own number"
    )]
    SameGroup {
        /// The duplicate id.
        group: u32,
    },
    /// The groups use different multicast interfaces or TTLs.
    #[error(
        "groups {other} and {group} have different values of `interface` or `ttl`, but the \
         aggregator sends to all groups from one socket; use the same values for both, or start a \
         separate aggregator for each"
    )]
    DifferentInterfaces {
        /// The conflicting group.
        group: u32,
        /// The group that it conflicts with.
        other: u32,
    },
    /// The metrics server couldn't be started.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    /// The role's thread or sockets couldn't be set up.
    #[error(transparent)]
    Role(#[from] shell::RoleStartError),
}

/// Starts `config`'s gateway on a new thread.
pub fn gateway(config: &ClusterConfig) -> Result<StartedRole, RoleStartError> {
    config.validate()?;
    let (Some(section), Some(gateway)) = (config.gateway, config.gateway_config()) else {
        return Err(RoleStartError::NoSection { section: "gateway" });
    };

    let address = RoleAddress {
        advertised: section.address,
        name: config.names.gateway.clone(),
        names: config.names.clone(),
        listen: section.listen,
    };
    let socket = address.bind("gateway.address", "gateway.listen")?;
    let group = config.request_fan_out();
    group.configure_sender(&socket, config.ttl)?;
    let attachments = vec![Attachment::new(&group, &socket, Some(config.ttl))];

    let permits_plain = config.sessionless_clients;
    let make_protector = move |keys: &Keys| keys.gateway(section.address, permits_plain);
    let options = role_options(config, 0);
    let run = |options| run_gateway(gateway, socket, options);
    start_role(
        config,
        run,
        address,
        section.metrics,
        options,
        make_protector,
    )?
    .keep_attached(attachments)
}

/// Starts `config`'s router on a new thread.
pub fn router(config: &ClusterConfig) -> Result<StartedRole, RoleStartError> {
    config.validate()?;
    let (Some(section), Some(router)) = (&config.router, config.router_config()) else {
        return Err(RoleStartError::NoSection { section: "router" });
    };

    let address = RoleAddress {
        advertised: section.address,
        name: config.names.router.clone(),
        names: config.names.clone(),
        listen: section.listen,
    };
    let socket = address.bind("router.address", "router.listen")?;

    let advertised = section.address;
    let permits_plain = config.sessionless_clients;
    let make_protector = move |keys: &Keys| keys.gateway(advertised, permits_plain);
    let options = RoleOptions {
        send_as_clients: !router.servers.is_empty(),
        ..role_options(config, 0)
    };
    let run = |options| run_router(router, socket, options);
    start_role(
        config,
        run,
        address,
        section.metrics,
        options,
        make_protector,
    )
}

/// Starts an aggregator for one or more groups on a new thread.
///
/// The groups must share a key and an aggregator address. Process-wide settings, such as the buffer
/// size and metrics, come from the first configuration.
///
/// # Panics
/// If `configs` is empty.
pub fn aggregator(configs: &[ClusterConfig]) -> Result<StartedRole, RoleStartError> {
    let first = configs
        .first()
        .expect("the caller passes at least one configuration");
    let groups = aggregated_groups(first, configs)?;

    let address = RoleAddress {
        advertised: first.aggregator.address,
        name: first.names.aggregator.clone(),
        names: first.names.clone(),
        listen: first.aggregator.listen,
    };
    let socket = address.bind("aggregator.address", "aggregator.listen")?;

    let mut joined = Vec::new();
    let mut attachments = Vec::new();
    for config in configs {
        // With unicast, the nodes send us copies instead.
        if config.fan_out != FanOut::Auto {
            continue;
        }

        let group = config.peer_fan_out();
        group
            .configure_sender(&socket, config.ttl)
            .map_err(RoleStartError::PeerSender)?;
        let receiver = group.join(first.aggregator.address)?;
        attachments.extend([
            Attachment::new(&group, &socket, Some(config.ttl)),
            Attachment::new(&group, &receiver, None),
        ]);
        joined.push(receiver);
    }

    // Every socket receives on behalf of our own address, and replies go out through socket 0.
    let socket_role = SocketRole {
        address: first.aggregator.address,
        answers: 0,
    };
    let sockets = vec![socket_role; joined.len() + 1];
    let make_protector = move |keys: &Keys| keys.aggregator(sockets.clone());

    // We receive the nodes' internal messages, so their size limit applies.
    let datagram_max = configs
        .iter()
        .map(ClusterConfig::packet_max)
        .max()
        .unwrap_or(0);
    let options = RoleOptions {
        group: if configs.len() == 1 { first.group } else { 0 },
        ..role_options(first, datagram_max)
    };
    let run = |options| run_aggregator(groups, socket, joined, options);
    start_role(
        first,
        run,
        address,
        first.aggregator.metrics,
        options,
        make_protector,
    )?
    .keep_attached(attachments)
}

/// Checks that `configs` can share an aggregator, and returns their groups.
fn aggregated_groups(
    first: &ClusterConfig,
    configs: &[ClusterConfig],
) -> Result<Vec<GroupConfig>, RoleStartError> {
    // Equal metrics tokens imply equal keys, because the token is derived from the roles' secret.
    let token_of =
        |config: &ClusterConfig| config.key_source().load().map(|keys| keys?.metrics_token());
    let first_multicast = configs.iter().find(|config| config.fan_out == FanOut::Auto);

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
        if token_of(config)? != token_of(first)? {
            return Err(RoleStartError::DifferentKeys {
                group: config.group,
            });
        }
        if config.fan_out == FanOut::Auto
            && let Some(other) = first_multicast
            && (other.interface != config.interface || other.ttl != config.ttl)
        {
            return Err(RoleStartError::DifferentInterfaces {
                group: config.group,
                other: other.group,
            });
        }

        groups.push(group);
    }
    Ok(groups)
}

fn load_keys(config: &ClusterConfig) -> Result<Option<(KeyWatch, Keys)>, KeyError> {
    let keys = KeyWatch::load(&config.key_source())?;
    if keys.is_none() {
        tracing::warn!("insecure = true: nothing is authenticated or encrypted");
    }
    Ok(keys)
}

/// Returns the options common to all roles.
///
/// `datagram_max` can raise the default size limit, but not lower it, so 0 keeps the default.
fn role_options(config: &ClusterConfig, datagram_max: usize) -> RoleOptions {
    let default = SocketOptions::default();
    RoleOptions {
        group: config.group,
        spin: config.spin(),
        socket: SocketOptions {
            receive_buffer: config.limits.receive_buffer,
            datagram_max: default.datagram_max.max(datagram_max),
            ..default
        },
        process_counters: log_output::named_counters,
        ..RoleOptions::default()
    }
}

/// Starts a role with `run`, along with its helper threads.
///
/// `make_protector` is called again whenever the key file is replaced.
fn start_role(
    config: &ClusterConfig,
    run: impl FnOnce(RoleOptions) -> Result<RunningRole, shell::RoleStartError>,
    address: RoleAddress,
    metrics: Option<Address>,
    options: RoleOptions,
    make_protector: impl Fn(&Keys) -> Result<ProtectorConfig, KeyError> + Send + 'static,
) -> Result<StartedRole, RoleStartError> {
    let (watch, keys) = load_keys(config)?.unzip();
    let datapath = config
        .attach_datapath(&[address.advertised])
        .map_err(shell::RoleStartError::from)?;
    let options = RoleOptions {
        datapath,
        protector: keys.as_ref().map(&make_protector).transpose()?,
        ..options
    };
    let running = run(options)?;

    let rekey = running.rekeyer();
    let reload_keys = |mut watch: KeyWatch| {
        Periodic::spawn("keys".to_owned(), move || {
            if let Some((_, protector)) = watch.reload_if_changed(&make_protector) {
                rekey(protector);
            }
        })
    };
    let _keys = watch
        .map(reload_keys)
        .transpose()
        .map_err(shell::RoleStartError::Thread)?;

    let role = address.locally_reachable();
    let _names = address
        .spawn_tracker(running.relocator())
        .map_err(shell::RoleStartError::Thread)?;
    let _metrics = metrics
        .map(|address| MetricsServer::start(address, role, config.client_options()))
        .transpose()?;

    Ok(StartedRole {
        running,
        _metrics,
        interfaces: None,
        _names,
        _keys,
    })
}

/// A running gateway, router or aggregator. Dropping it stops the role and joins its threads.
#[derive(Debug)]
pub struct StartedRole {
    running: RunningRole,
    _metrics: Option<MetricsServer>,
    interfaces: Option<Periodic>,
    _names: Option<Periodic>,
    _keys: Option<Periodic>,
}

impl StartedRole {
    /// Spawns a thread that reattaches the multicast `attachments` when their interface changes.
    fn keep_attached(
        mut self,
        attachments: Vec<std::io::Result<Option<Attachment>>>,
    ) -> Result<Self, RoleStartError> {
        let mut attachments = attachments
            .into_iter()
            .filter_map(Result::transpose)
            .collect::<Result<Vec<_>, _>>()
            .map_err(shell::RoleStartError::Thread)?;
        if attachments.is_empty() {
            return Ok(self);
        }

        let thread = Periodic::spawn("interfaces".to_owned(), move || {
            for attachment in &mut attachments {
                attachment.reattach_if_changed();
            }
        });
        self.interfaces = Some(thread.map_err(shell::RoleStartError::Thread)?);
        Ok(self)
    }

    /// Returns `gateway`, `router` or `aggregator`.
    pub fn name(&self) -> &'static str {
        self.running.name()
    }

    /// Returns the role's address.
    pub fn address(&self) -> Address {
        self.running.address()
    }

    /// Asks the role to stop, without waiting.
    pub fn stop(&self) {
        self.running.stop();
    }

    /// Returns a handle for stopping the role from any thread.
    pub fn stopper(&self) -> RoleStopper {
        self.running.stopper()
    }

    /// Waits for the role to stop. Fails if it stopped without being asked to.
    pub fn wait(self) -> Result<(), RoleError> {
        self.running.wait()
    }
}
