use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::{Extensions, Header, Packet};

use crate::credit::{ExpiringMap, RpcId};

/// A FIFO of requests waiting for a worker, bounded by count, size and age.
#[derive(Debug)]
pub(super) struct WaitQueue {
    requests: ExpiringMap<RpcId, Request>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Request {
    positions: Vec<u16>,
    packets: Vec<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PushError {
    TooManyRequests,
    TooManyBytes,
    Duplicate,
}

impl WaitQueue {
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

    /// Queues the packet at position `order` in its request.
    ///
    /// If a different packet is already there, the client has abandoned the request and reused its
    /// id. Only that packet is replaced, and the request keeps its place in the queue.
    pub(super) fn push(
        &mut self,
        now: Instant,
        rpc: RpcId,
        order: u16,
        packet: Bytes,
    ) -> Result<(), PushError> {
        let new_total = self.bytes + packet.len();
        let request = self.requests.get_mut(&rpc);
        let slot = request
            .as_ref()
            .and_then(|request| request.positions.iter().position(|queued| *queued == order));

        let replaced_len = match (request, slot) {
            // Checked first, so that a duplicate can't get its request refused when the queue is
            // full.
            (Some(request), Some(slot)) if request.packets[slot] == packet => {
                return Err(PushError::Duplicate);
            }
            _ if new_total > self.bytes_max => return Err(PushError::TooManyBytes),
            (Some(request), Some(slot)) => {
                std::mem::replace(&mut request.packets[slot], packet).len()
            }
            (Some(request), None) => {
                request.positions.push(order);
                request.packets.push(packet);
                0
            }
            (None, _) => {
                let request = Request {
                    positions: vec![order],
                    packets: vec![packet],
                };
                self.requests
                    .insert(now, rpc, request)
                    .map_err(|_| PushError::TooManyRequests)?;
                0
            }
        };

        self.bytes = new_total - replaced_len;
        Ok(())
    }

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

    /// Removes the oldest request if it has expired, and returns what's needed to refuse it.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<(RpcId, Extensions)> {
        if self.requests.next_expiry()? > now {
            return None;
        }

        let (rpc, request) = self.requests.oldest()?;
        let extensions = request
            .packets
            .first()
            .and_then(|packet| Packet::new_checked(&packet[..]).ok())
            .and_then(|packet| Header::parse(&packet).ok())
            .map(|header| header.extensions)
            .unwrap_or_default();

        self.remove(&rpc);
        Some((rpc, extensions))
    }

    /// Checks the byte count, and that nothing expires before the router's next `timeout`.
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
            self.requests
                .iter()
                .all(|(.., expires_at)| timeout <= expires_at),
            "a waiting request has no timer"
        );
        Ok(())
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.requests.next_expiry()
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Address;

    use super::*;

    #[test]
    fn a_full_queue_still_recognises_a_duplicate() {
        let mut waiting = WaitQueue::new(2, 4, Duration::from_secs(1), 0);
        let rpc = RpcId {
            client: Address::new([10, 0, 0, 1], 9),
            rid: 1,
        };
        let mut push =
            |order, packet| waiting.push(Instant::ZERO, rpc, order, Bytes::from_static(packet));
        assert_eq!(
            [push(0, b"full"), push(0, b"full"), push(1, b"x")],
            [
                Ok(()),
                Err(PushError::Duplicate),
                Err(PushError::TooManyBytes)
            ]
        );
    }
}
