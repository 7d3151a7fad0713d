//! Refreshes a client's host names and multicast interface when the network changes.
//!
//! A client has no background thread that could watch the network, so it looks for changes only
//! after requests time out or multicast fails. A DNS lookup can take seconds, so each one runs on a
//! short-lived thread.

use std::io;
use std::net::UdpSocket;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::client::Endpoint;
use hovercraft_multicast::fan_out::Attachment;
use r2p2::{Address, Instant};

use hovercraft_config::ClientOptions;
use hovercraft_config::names::{Names, host};

const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct NetworkChanges {
    names: Names,
    /// Nodes configured by address rather than by host name.
    fixed_addresses: Vec<Address>,
    attachment: Option<Attachment>,
    lookup: Option<JoinHandle<Resolved>>,
    next_refresh_at: Instant,
}

#[derive(Debug)]
struct Resolved {
    seeds: Vec<Address>,
    /// The gateway or router.
    frontend: Option<Address>,
}

impl NetworkChanges {
    pub(super) fn new(options: &ClientOptions, socket: &UdpSocket) -> io::Result<Self> {
        let names = options.names.clone();
        let fixed = options
            .nodes
            .iter()
            .filter(|(node, _)| names.discovery.is_none() && names.of_node(*node).is_none())
            .map(|(_, address)| *address)
            .collect();
        let attachment = Attachment::new(&options.group, socket, Some(options.ttl))?;
        Ok(Self {
            names,
            fixed_addresses: fixed,
            attachment,
            lookup: None,
            next_refresh_at: Instant::ZERO,
        })
    }

    /// Starts a refresh if requests are failing, and passes the result of a finished lookup to
    /// `core`. Returns the frontend's address if the lookup found one.
    pub(super) fn refresh(&mut self, now: Instant, core: &mut Endpoint) -> Option<Address> {
        if now >= self.next_refresh_at {
            self.refresh_if_failing(now, core);
        }

        let finished = self.lookup.take_if(|thread| thread.is_finished())?;
        let resolved = finished.join().ok()?;
        core.set_seeds(resolved.seeds);
        if let Some(frontend) = resolved.frontend {
            core.set_frontend(frontend);
        }
        resolved.frontend
    }

    /// Renews the multicast attachment if a request has timed out or multicast misses a node.
    fn refresh_if_failing(&mut self, now: Instant, core: &mut Endpoint) {
        let has_timed_out = core.take_timed_out();
        if !has_timed_out && core.core().unreached().is_empty() {
            return;
        }

        self.next_refresh_at = now + REFRESH_INTERVAL_MIN;
        if let Some(attachment) = &mut self.attachment {
            attachment.reattach_if_changed();
        }
        if has_timed_out && self.lookup.is_none() {
            self.start_lookup(core);
        }
    }

    /// Starts resolving all known host names on a new thread.
    #[cold]
    fn start_lookup(&mut self, core: &Endpoint) {
        if self.names.is_empty() && core.member_names().is_empty() {
            return;
        }

        let member_names = self.names.filter_unconfigured(core.member_names());
        let names = self.names.clone();
        let mut seeds = self.fixed_addresses.clone();
        let resolve = move || {
            let found = names.look_up();
            seeds.extend(found.nodes.values().flatten().map(|node| node.requests));
            seeds.extend(names.discover().unwrap_or_default());
            seeds.extend(
                member_names
                    .iter()
                    .flat_map(|name| host::look_up_all(name).unwrap_or_default()),
            );
            seeds.sort();
            seeds.dedup();
            Resolved {
                seeds,
                frontend: found.gateway.or(found.router),
            }
        };
        self.lookup = thread::Builder::new()
            .name("names".to_owned())
            .spawn(resolve)
            .ok();
    }
}
