//! Refreshes a client's host names and multicast interface when the network changes.
//!
//! Clients have no background thread, so nothing happens until requests time out or multicast
//! fails. DNS can take seconds, so each lookup runs on a short-lived thread.

use std::io;
use std::net::UdpSocket;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::client::Endpoint;
use hovercraft_multicast::fan_out::Attachment;
use r2p2::{Address, Instant};

use hovercraft_config::ClientOptions;
use hovercraft_config::names::{Names, host};

/// Minimum time between refreshes.
const INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct NetworkChanges {
    names: Names,
    /// Nodes configured by address rather than by host name.
    fixed: Vec<Address>,
    attachment: Option<Attachment>,
    lookup: Option<JoinHandle<Resolved>>,
    /// The client's timeout count at the last refresh.
    timeouts: u64,
    next: Instant,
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
            fixed,
            attachment,
            lookup: None,
            timeouts: 0,
            next: Instant::ZERO,
        })
    }

    /// Passes newly resolved addresses to `core`, and returns the frontend's if there is one.
    pub(super) fn follow(&mut self, now: Instant, core: &mut Endpoint) -> Option<Address> {
        let has_timed_out = core.counters().timeouts != self.timeouts;
        if now >= self.next && (has_timed_out || !core.core().unreached().is_empty()) {
            self.next = now + INTERVAL;
            self.timeouts = core.counters().timeouts;
            if let Some(attachment) = &mut self.attachment {
                attachment.renew();
            }
            if has_timed_out && self.lookup.is_none() {
                self.start_lookup(core);
            }
        }

        let finished = self.lookup.take_if(|thread| thread.is_finished())?;
        let resolved = finished.join().ok()?;
        core.set_seeds(resolved.seeds);
        if let Some(frontend) = resolved.frontend {
            core.set_frontend(frontend);
        }
        resolved.frontend
    }

    #[cold]
    fn start_lookup(&mut self, core: &Endpoint) {
        if self.names.is_empty() && core.member_names().is_empty() {
            return;
        }

        let members = self.names.others(core.member_names());
        let names = self.names.clone();
        let mut seeds = self.fixed.clone();
        let resolve = move || {
            let found = names.look_up();
            seeds.extend(found.nodes.values().flatten().map(|node| node.requests));
            seeds.extend(names.discover().unwrap_or_default());
            seeds.extend(
                members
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
