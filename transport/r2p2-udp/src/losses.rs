//! Reports losses that persist. Otherwise only counters would show them.

use std::time::Duration;

use hovercraft_platform::network::BUFFER_LIMITS;
use r2p2::{Instant, Recurring};

use crate::SocketCounters;
use crate::socket::Socket;

/// Interval between two checks of the sockets' counters of dropped datagrams.
const INTERVAL: Duration = Duration::from_secs(1);

/// Watches the counters of dropped datagrams on all sockets of a datapath, and logs losses that
/// persist.
#[derive(Debug, Default)]
pub(super) struct Losses {
    next: Instant,
    sockets: Vec<OfSocket>,
}

#[derive(Clone, Copy, Debug, Default)]
struct OfSocket {
    unread: Recurring,
    unsent: Recurring,
    too_long: Recurring,
}

impl Losses {
    /// Logs each kind of loss that persists. Call it often; it looks at the counters once per
    /// [`INTERVAL`].
    pub(super) fn report<'a>(
        &mut self,
        now: Instant,
        sockets: impl ExactSizeIterator<Item = (&'a Socket, SocketCounters)>,
    ) {
        if now < self.next {
            return;
        }
        self.next = now + INTERVAL;
        self.sockets.resize(sockets.len(), OfSocket::default());
        for (losses, (socket, counters)) in self.sockets.iter_mut().zip(sockets) {
            let address = socket.local();
            if losses
                .unread
                .observe(now, counters.datagrams_dropped_kernel)
            {
                tracing::warn!(
                    %address,
                    dropped = counters.datagrams_dropped_kernel,
                    "the system drops datagrams for this address, because this process does not \
                     read them in time; it needs more processor time, less load, or a larger \
                     buffer (`limits.receive_buffer` and the sysctl {})",
                    BUFFER_LIMITS[0]
                );
            }
            if losses
                .unsent
                .observe(now, counters.datagrams_dropped_send_buffer_full)
            {
                tracing::warn!(
                    %address,
                    dropped = counters.datagrams_dropped_send_buffer_full,
                    "datagrams from this address are dropped, because the send buffer stays full; \
                     the network interface is overloaded, or the buffer is too small (the sysctl \
                     {})",
                    BUFFER_LIMITS[1]
                );
            }
            if losses
                .too_long
                .observe(now, counters.datagrams_dropped_too_long)
            {
                tracing::warn!(
                    %address,
                    dropped = counters.datagrams_dropped_too_long,
                    "datagrams of more than {} bytes arrive at this address and are ignored; all \
                     processes need the same `limits.packet_max`",
                    socket.datagram_max()
                );
            }
        }
    }
}
