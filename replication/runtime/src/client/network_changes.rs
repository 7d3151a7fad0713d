//! Keeps a client's host names and multicast interface up to date when the network changes.
//!
//! A client has no thread of its own. So nothing happens here until requests time out or multicast
//! fails. A name server can take seconds, so each look-up gets a short-lived thread.

use std::io;
use std::net::UdpSocket;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::client::Endpoint;
use hovercraft_multicast::fan_out::Attachment;
use r2p2::{Address, Instant};

use hovercraft_config::ClientOptions;
use hovercraft_config::names::{Names, host};

/// Minimum time between two checks of host names and of the multicast interface.
const INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct NetworkChanges {
    names: Names,
    /// Addresses of the nodes that the configuration states without a host name.
    fixed: Vec<Address>,
    attachment: Option<Attachment>,
    /// The thread that is resolving host names, if one is running. It returns the addresses of the
    /// nodes, and the address of the gateway or router.
    look_up: Option<JoinHandle<(Vec<Address>, Option<Address>)>>,
    /// The client's count of timeouts at the last check.
    timeouts: u64,
    next: Instant,
}

impl NetworkChanges {
    pub(super) fn new(options: &ClientOptions, socket: &UdpSocket) -> io::Result<Self> {
        let names = options.names.clone();
        let fixed = options
            .nodes
            .iter()
            .filter(|(node, _)| names.discovery.is_none() && names.of_node(*node).is_none());
        let fixed = fixed.map(|(_, at)| *at).collect();
        let attachment = Attachment::new(&options.group, socket, Some(options.ttl))?;
        Ok(Self {
            names,
            fixed,
            attachment,
            look_up: None,
            timeouts: 0,
            next: Instant::ZERO,
        })
    }

    /// Tells the client core about new addresses of nodes. Returns the address of the gateway or
    /// router, if it was looked up.
    pub(super) fn follow(&mut self, now: Instant, core: &mut Endpoint) -> Option<Address> {
        let has_timed_out = core.counters().timeouts != self.timeouts;
        if now >= self.next && (has_timed_out || !core.core().unreached().is_empty()) {
            (self.next, self.timeouts) = (now + INTERVAL, core.counters().timeouts);
            self.attachment.iter_mut().for_each(Attachment::renew);
            if has_timed_out
                && self.look_up.is_none()
                && !(self.names.is_empty() && core.member_names().is_empty())
            {
                let members = self.names.others(core.member_names());
                let names = self.names.clone();
                let mut seeds = self.fixed.clone();
                let work = move || {
                    let found = names.look_up();
                    seeds.extend(found.nodes.values().flatten().map(|of| of.requests));
                    seeds.extend(names.discover().unwrap_or_default());
                    seeds.extend(
                        members
                            .iter()
                            .flat_map(|name| host::look_up_all(name).unwrap_or_default()),
                    );
                    seeds.sort();
                    seeds.dedup();
                    (seeds, found.gateway.or(found.router))
                };
                self.look_up = thread::Builder::new()
                    .name("names".to_owned())
                    .spawn(work)
                    .ok();
            }
        }
        let (seeds, frontend) = self
            .look_up
            .take_if(|thread| thread.is_finished())?
            .join()
            .ok()?;
        core.set_seeds(seeds);
        frontend.inspect(|at| core.set_frontend(*at))
    }
}
