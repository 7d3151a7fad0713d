//! Queue of requests that wait for a worker.

use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::{Extensions, Header, Packet};

use crate::credit::{ExpiringMap, RpcId};

/// The requests that wait in the router for a free server, oldest first, each with the packets
/// received so far. Their number, total size and age are limited.
#[derive(Debug)]
pub(super) struct Waiting {
    requests: ExpiringMap<RpcId, Request>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Request {
    /// For each element of `packets`, that packet's position within the multi-packet request.
    orders: Vec<u16>,
    packets: Vec<Bytes>,
}

/// Reason why a packet was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Full {
    /// Too many requests are waiting.
    Requests,
    /// The router's queue of waiting requests has reached its limit in bytes.
    Bytes,
    /// The packet is in the queue already.
    Copy,
}

impl Waiting {
    pub(super) fn new(limit: usize, bytes_max: usize, age_max: Duration, seed: u64) -> Self {
        Self {
            requests: ExpiringMap::new(age_max, limit, seed),
            bytes: 0,
            bytes_max,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn contains(&self, rpc: &RpcId) -> bool {
        self.requests.get(rpc).is_some()
    }

    /// Queues a packet. `order` is its index in the request.
    ///
    /// A different packet with the same index belongs to a new request: the client has given up the
    /// waiting one and reused its id. It replaces only that packet, and the position in the queue
    /// stays the same.
    pub(super) fn push(
        &mut self,
        now: Instant,
        rpc: RpcId,
        order: u16,
        packet: Bytes,
    ) -> Result<(), Full> {
        let bytes = self.bytes + packet.len();
        let request = self.requests.get_mut(&rpc);
        let at = request
            .as_ref()
            .and_then(|request| request.orders.iter().position(|known| *known == order));
        let replaced = match (request, at) {
            // A duplicate needs no room, so it must not get its request refused in a full queue.
            (Some(request), Some(at)) if request.packets[at] == packet => return Err(Full::Copy),
            _ if bytes > self.bytes_max => return Err(Full::Bytes),
            (Some(request), Some(at)) => std::mem::replace(&mut request.packets[at], packet).len(),
            (Some(request), None) => {
                request.orders.push(order);
                request.packets.push(packet);
                0
            }
            (None, _) => {
                let request = Request {
                    orders: vec![order],
                    packets: vec![packet],
                };
                self.requests
                    .insert(now, rpc, request)
                    .map_err(|_| Full::Requests)?;
                0
            }
        };
        self.bytes = bytes - replaced;
        Ok(())
    }

    /// Returns the id and the packets of the request that has waited longest for a free backend
    /// server.
    pub(super) fn first(&self) -> Option<(RpcId, &[Bytes])> {
        self.requests
            .oldest()
            .map(|(rpc, request)| (rpc, &request.packets[..]))
    }

    pub(super) fn remove(&mut self, rpc: &RpcId) {
        if let Some(request) = self.requests.remove(rpc) {
            self.bytes -= request.packets.iter().map(Bytes::len).sum::<usize>();
        }
    }

    /// Removes the oldest request if it has waited too long for a free server, and returns its id
    /// and the extensions of its packet header.
    pub(super) fn pop_old(&mut self, now: Instant) -> Option<(RpcId, Extensions)> {
        let (rpc, request) = self
            .requests
            .oldest()
            .filter(|_| self.requests.next_end().is_some_and(|end| end <= now))?;
        let packet = request
            .packets
            .first()
            .and_then(|packet| Packet::new_checked(&packet[..]).ok());
        let extensions = packet
            .and_then(|packet| Header::parse(&packet).ok())
            .map(|header| header.extensions);
        self.remove(&rpc);
        Some((rpc, extensions.unwrap_or_default()))
    }

    /// Checks the queue's invariants: its byte count matches the queued packets, and no queued
    /// request expires before `timeout`, the router's next wake-up.
    pub(super) fn check(&self, timeout: Instant) -> Result<(), String> {
        let bytes: usize = self
            .requests
            .iter()
            .flat_map(|(_, request, _)| &request.packets)
            .map(Bytes::len)
            .sum();
        invariant!(
            bytes == self.bytes,
            "the queue counts {} of {bytes} bytes",
            self.bytes
        );
        invariant!(
            self.requests.iter().all(|(.., end)| timeout <= end),
            "a waiting request has no timer"
        );
        Ok(())
    }

    pub(super) fn next_old(&self) -> Option<Instant> {
        self.requests.next_end()
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Address;

    use super::*;

    #[test]
    fn a_full_queue_still_recognises_a_duplicate() {
        let mut waiting = Waiting::new(2, 4, Duration::from_secs(1), 0);
        let rpc = RpcId {
            client: Address::new([10, 0, 0, 1], 9),
            rid: 1,
        };
        let mut push =
            |order, packet| waiting.push(Instant::ZERO, rpc, order, Bytes::from_static(packet));
        assert_eq!(
            [push(0, b"full"), push(0, b"full"), push(1, b"x")],
            [Ok(()), Err(Full::Copy), Err(Full::Bytes)]
        );
    }
}
