//! Sends each datagram through either an AF_XDP ring or its UDP socket.
//!
//! The datagrams of a batch that go from one socket to one receiver form a *flow*. A whole flow
//! takes the same path, so that it stays in order. However, the ring bypasses the kernel's transmit
//! queue (the qdisc), so a frame can overtake an earlier batch that's still waiting there. To the
//! receiver, that looks like network reordering.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ahash::AHashMap;
use etherparse::IpDscp;
use r2p2::{Address, Instant};
use r2p2_udp::{
    Outgoing, Sender, SocketCounters, SocketId, SocketOptions, TRANSMIT_WAIT, TransmitBatch,
};
use socket2::{SockRef, Type};

use crate::device::{Device, Output, lock};
use crate::frame::{Headers, IP_HEADERS_LEN};
use crate::next_hops::Route;

/// Runs this long are cheaper as one GSO buffer through the socket.
const GSO_RUN_MIN: usize = 3;
/// We have to reload socket options, because the owner may change them through another descriptor.
const OPTIONS_LIFETIME: Duration = Duration::from_millis(100);

/// Returns the socket's IPv4 address, or `None` if it can't use rings.
pub(crate) fn bound_address(socket: &UdpSocket) -> Option<SocketAddrV4> {
    // The router uses a raw socket too.
    if SockRef::from(socket).r#type().ok()? != Type::DGRAM {
        return None;
    }

    let address = match socket.local_addr().ok()? {
        SocketAddr::V4(address) => address,
        SocketAddr::V6(address)
            if address.ip().is_unspecified() && !SockRef::from(socket).only_v6().ok()? =>
        {
            SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, address.port())
        }
        SocketAddr::V6(_) => return None,
    };

    let is_connected = socket.peer_addr().is_ok();
    if is_connected || address.port() == 0 || address.ip().is_loopback() {
        None
    } else {
        Some(address)
    }
}

#[derive(Debug)]
pub(crate) struct XdpSender {
    device: Arc<Device>,
    sockets: Arc<dyn Sender>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    ports: Vec<Port>,
    /// Only stored here to reuse its allocation between batches.
    flows: AHashMap<(SocketId, Address), Flow>,
}

impl XdpSender {
    pub(crate) fn new(device: &Arc<Device>, sockets: Arc<dyn Sender>, ports: Vec<Port>) -> Self {
        Self {
            device: Arc::clone(device),
            sockets,
            state: Mutex::new(State {
                ports,
                flows: AHashMap::new(),
            }),
        }
    }

    /// Only counts ring traffic.
    pub(crate) fn counters(&self, socket: SocketId) -> SocketCounters {
        lock(&self.state).ports[socket.0].counters
    }

    /// Sends what the ring can carry, and leaves the rest in `batch`.
    fn transmit_frames(&self, batch: &mut TransmitBatch) {
        let State { ports, flows } = &mut *lock(&self.state);
        flows.clear();
        for Outgoing { socket, to, packet } in batch.datagrams() {
            flows.entry((*socket, *to)).or_default().add(packet.len());
        }

        let mut output = self.device.output();
        let now = self.device.clock().now();
        let deadline = now + TRANSMIT_WAIT;
        let mut last_ring_socket = None;
        batch.retain(|Outgoing { socket, to, packet }| {
            let port = &mut ports[socket.0];
            let flow = flows
                .get_mut(&(*socket, *to))
                .expect("each datagram was added to its flow");
            if matches!(flow.path, Path::Undecided) {
                flow.path = port
                    .headers(&self.device, &mut output, now, *to, flow)
                    .map_or(Path::Socket, Path::Ring);
            }
            let Path::Ring(headers) = &flow.path else {
                return true;
            };

            let push = |output: &mut Output| {
                output
                    .transmitter()
                    .push(|buffer| headers.write(packet, buffer))
            };

            // If no frame is free, flush and retry until the deadline.
            let mut is_queued = push(&mut output);
            while !is_queued {
                self.flush(&mut output, deadline, &mut port.counters);
                // A NIC only returns frames once it has sent them.
                is_queued = push(&mut output);
                if self.device.clock().now() >= deadline {
                    break;
                }
            }
            port.count(is_queued, packet.len());
            last_ring_socket = Some(*socket);
            false
        });

        if let Some(socket) = last_ring_socket {
            self.flush(&mut output, deadline, &mut ports[socket.0].counters);
        }
    }

    /// Flushes the ring until it's empty, or stalled past `deadline`.
    ///
    /// The kernel doesn't say which frame failed, so errors are charged to the socket that queued
    /// the last one.
    fn flush(&self, output: &mut Output, deadline: Instant, counters: &mut SocketCounters) {
        let transmitter = output.transmitter();
        loop {
            let queued_before = transmitter.queued();
            match transmitter.flush() {
                Ok(dropped) => counters.datagrams_dropped_send_buffer_full += dropped,
                // The interface is down or gone. The monitor will fall back to the sockets.
                Err(_) => {
                    counters.transmit_errors += 1;
                    return;
                }
            }

            let queued_after = transmitter.queued();
            let is_stalled = queued_after == queued_before;
            if queued_after == 0 || (is_stalled && self.device.clock().now() >= deadline) {
                return;
            }
        }
    }
}

impl Sender for XdpSender {
    fn transmit(&self, batch: &mut TransmitBatch) -> io::Result<()> {
        if !batch.is_empty() {
            self.transmit_frames(batch);
        }
        self.sockets.transmit(batch)
    }

    fn set_source(&self, socket: SocketId, source: Option<IpAddr>) {
        self.sockets.set_source(socket, source);
        lock(&self.state).ports[socket.0].source = match source.map(|ip| ip.to_canonical()) {
            Some(IpAddr::V4(ip)) => Some(ip),
            _ => None,
        };
    }

    fn set_dscp(&self, socket: SocketId, dscp: u8) -> io::Result<()> {
        let value =
            IpDscp::try_new(dscp).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        self.sockets.set_dscp(socket, dscp)?;
        lock(&self.state).ports[socket.0].dscp = value;
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Port {
    socket: UdpSocket,
    /// `None` if all datagrams use the socket.
    address: Option<SocketAddrV4>,
    uses_gso: bool,
    source: Option<Ipv4Addr>,
    dscp: IpDscp,
    options: Option<IpOptions>,
    options_expire_at: Instant,
    counters: SocketCounters,
}

impl Port {
    pub(crate) fn new(socket: &UdpSocket, options: SocketOptions) -> io::Result<Self> {
        Ok(Self {
            socket: socket.try_clone()?,
            address: bound_address(socket),
            uses_gso: options.runs,
            source: None,
            dscp: IpDscp::ZERO,
            options: None,
            options_expire_at: Instant::ZERO,
            counters: SocketCounters::default(),
        })
    }

    /// Returns the headers the kernel would write, or `None` if `flow` must use the socket.
    fn headers(
        &mut self,
        device: &Device,
        output: &mut Output,
        now: Instant,
        to: Address,
        flow: &Flow,
    ) -> Option<Headers> {
        let bound = self
            .address
            .filter(|address| !address.ip().is_multicast())?;
        let destination = SocketAddrV4::new(to.ipv4()?, to.port());
        if to.port() == 0 || (self.uses_gso && flow.longest_run >= GSO_RUN_MIN) {
            return None;
        }

        let options = self.options(now)?;
        let is_multicast = destination.ip().is_multicast();
        let source = self.source.or(specified(*bound.ip()));
        // The kernel picks a group's interface by source address.
        let route_source = if is_multicast {
            options.multicast_source.or(source)
        } else {
            source
        };
        let route = Route {
            source: route_source,
            destination: *destination.ip(),
        };
        let next_hop = device.next_hop(output, now, route)?;

        let needs_local_copy = next_hop.has_local_members && options.multicast_loop;
        if needs_local_copy || IP_HEADERS_LEN + flow.largest_len > next_hop.mtu {
            return None;
        }

        let ttl = if is_multicast {
            options.multicast_ttl?
        } else {
            options.ttl?
        };
        Some(Headers {
            source_mac: next_hop.source_mac,
            destination_mac: next_hop.mac,
            source: SocketAddrV4::new(source.unwrap_or(next_hop.source), bound.port()),
            destination,
            ttl,
            dscp: self.dscp,
        })
    }

    fn options(&mut self, now: Instant) -> Option<IpOptions> {
        if now >= self.options_expire_at {
            self.options = IpOptions::read(&self.socket).ok();
            self.options_expire_at = now + OPTIONS_LIFETIME;
        }
        self.options
    }

    fn count(&mut self, is_queued: bool, len: usize) {
        if !is_queued {
            self.counters.datagrams_dropped_send_buffer_full += 1;
            return;
        }
        self.counters.ring_transmitted_datagrams += 1;
        self.counters.transmitted_datagrams += 1;
        self.counters.transmitted_buffers += 1;
        self.counters.transmitted_bytes += len as u64;
    }
}

#[derive(Clone, Copy, Debug)]
struct IpOptions {
    /// `None` for a TTL of 0, which keeps datagrams on this host.
    ttl: Option<u8>,
    multicast_ttl: Option<u8>,
    multicast_loop: bool,
    multicast_source: Option<Ipv4Addr>,
}

impl IpOptions {
    fn read(socket: &UdpSocket) -> io::Result<Self> {
        let nonzero = |ttl: u32| u8::try_from(ttl).ok().filter(|ttl| *ttl > 0);
        Ok(Self {
            ttl: nonzero(socket.ttl()?),
            multicast_ttl: nonzero(socket.multicast_ttl_v4()?),
            multicast_loop: socket.multicast_loop_v4()?,
            multicast_source: specified(SockRef::from(socket).multicast_if_v4()?),
        })
    }
}

fn specified(ip: Ipv4Addr) -> Option<Ipv4Addr> {
    if ip.is_unspecified() { None } else { Some(ip) }
}

#[derive(Debug, Default)]
struct Flow {
    largest_len: usize,
    /// The current run's datagram size, or `None` once a smaller one has ended it.
    segment: Option<usize>,
    run_len: usize,
    longest_run: usize,
    path: Path,
}

impl Flow {
    /// Tracks runs by the kernel's GSO rule: equal sizes, except that the last may be smaller.
    fn add(&mut self, len: usize) {
        match self.segment {
            Some(segment) if (1..=segment).contains(&len) => {
                self.run_len += 1;
                if len < segment {
                    self.segment = None;
                }
            }
            _ => {
                self.run_len = 1;
                self.segment = Some(len);
            }
        }
        self.longest_run = self.longest_run.max(self.run_len);
        self.largest_len = self.largest_len.max(len);
    }
}

#[derive(Debug, Default)]
enum Path {
    #[default]
    Undecided,
    Ring(Headers),
    Socket,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_with_its_first_shorter_datagram() {
        let longest_run = |lengths: &[usize]| {
            let mut flow = Flow::default();
            for &len in lengths {
                flow.add(len);
            }
            flow.longest_run
        };
        assert_eq!(longest_run(&[1400, 1400, 200, 200]), 3);
        assert_eq!(longest_run(&[300, 200, 100]), 2);
        assert_eq!(longest_run(&[100, 200, 300]), 1);
        assert_eq!(longest_run(&[0, 0, 0]), 1);
    }
}
