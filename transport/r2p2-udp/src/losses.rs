use std::time::Duration;

use hovercraft_platform::network::BUFFER_LIMITS;
use r2p2::{Instant, Recurring};

use crate::SocketCounters;
use crate::socket::Socket;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Losses {
    next_check_at: Instant,
    sockets: Vec<SocketLosses>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SocketLosses {
    unread: Recurring,
    unsent: Recurring,
    too_long: Recurring,
}

impl Losses {
    /// Warns about recurring losses.
    ///
    /// This is cheap, because it only checks the counters once per [`CHECK_INTERVAL`].
    pub(super) fn report<'a>(
        &mut self,
        now: Instant,
        sockets: impl ExactSizeIterator<Item = (&'a Socket, SocketCounters)>,
    ) {
        if now < self.next_check_at {
            return;
        }
        self.next_check_at = now + CHECK_INTERVAL;
        self.sockets.resize(sockets.len(), SocketLosses::default());

        for (losses, (socket, counters)) in self.sockets.iter_mut().zip(sockets) {
            let address = socket.local();
            if losses
                .unread
                .observe(now, counters.datagrams_dropped_kernel)
            {
                tracing::warn!(
                    %address,
                    dropped = counters.datagrams_dropped_kernel,
                    "the kernel is dropping datagrams because this process does not read them in \
                     time; it needs more CPU time, less load, or a larger buffer \
                     (`limits.receive_buffer` and the sysctl {})",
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
                    "dropping outgoing datagrams because the send buffer stays full; the network \
                     interface is overloaded, or the buffer is too small (the sysctl {})",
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
                    "ignoring datagrams of more than {} bytes; all processes need the same \
                     `limits.packet_max`",
                    socket.datagram_max()
                );
            }
        }
    }
}
