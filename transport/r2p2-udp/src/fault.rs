//! Injects loss and duplication into any datapath, for tests and the demo.

use std::io;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::Queues;
use crate::datapath::{Outgoing, ReceiveBatch, SocketId, TransmitBatch};

/// Per-datagram fault probabilities for a socket, from 0 to 1.
///
/// Only datagrams that weren't lost are duplicated, and the copy directly follows the original.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Faults {
    /// Probability of dropping an incoming datagram.
    pub receive_loss: f64,
    /// Probability of delivering a datagram twice.
    pub receive_duplication: f64,
    /// Probability of dropping an outgoing datagram.
    pub transmit_loss: f64,
    /// Probability of sending a datagram twice.
    pub transmit_duplication: f64,
}

impl Faults {
    /// No faults.
    pub const NONE: Self = Self {
        receive_loss: 0.0,
        receive_duplication: 0.0,
        transmit_loss: 0.0,
        transmit_duplication: 0.0,
    };

    fn assert_valid(&self) {
        for (name, probability) in [
            ("receive_loss", self.receive_loss),
            ("receive_duplication", self.receive_duplication),
            ("transmit_loss", self.transmit_loss),
            ("transmit_duplication", self.transmit_duplication),
        ] {
            assert!(
                (0.0..=1.0).contains(&probability),
                "{name} must be a probability from 0 to 1, not {probability}"
            );
        }
    }
}

r2p2::counters! {
    /// Faults injected on one socket.
    pub struct FaultCounters;

    /// Incoming datagrams dropped by fault injection.
    received_datagrams_lost,
    /// Datagrams that were delivered twice.
    received_datagrams_duplicated,
    /// Outgoing datagrams dropped by fault injection.
    transmitted_datagrams_lost,
    /// Datagrams that were sent twice.
    transmitted_datagrams_duplicated,
}

/// Wraps a datapath to drop and duplicate datagrams, deterministically for a given seed.
///
/// Duplicates may exceed the budget of [`Queues::receive`]. Traffic through a [`crate::Sender`] is
/// unaffected.
#[derive(Debug)]
pub struct Faulty<D> {
    inner: D,
    rng: SmallRng,
    default_faults: Faults,
    sockets: Vec<PerSocket>,
    receive_scratch: ReceiveBatch,
    transmit_scratch: TransmitBatch,
}

#[derive(Clone, Debug)]
struct PerSocket {
    faults: Faults,
    counters: FaultCounters,
}

impl<D> Faulty<D> {
    /// Wraps `inner`, applying `faults` to every socket. Panics if a probability is out of range.
    pub fn new(inner: D, seed: u64, faults: Faults) -> Self {
        faults.assert_valid();
        Self {
            inner,
            rng: SmallRng::seed_from_u64(seed),
            default_faults: faults,
            sockets: Vec::new(),
            receive_scratch: ReceiveBatch::new(),
            transmit_scratch: TransmitBatch::new(),
        }
    }

    /// Overrides the faults for `socket`. Panics if a probability is out of range.
    pub fn set(&mut self, socket: SocketId, faults: Faults) {
        faults.assert_valid();
        self.socket_mut(socket).faults = faults;
    }

    /// Returns the faults injected on `socket` so far.
    pub fn fault_counters(&self, socket: SocketId) -> FaultCounters {
        self.sockets
            .get(socket.0)
            .map(|socket| socket.counters)
            .unwrap_or_default()
    }

    /// Returns the wrapped datapath.
    pub fn inner(&self) -> &D {
        &self.inner
    }

    /// Returns the wrapped datapath mutably.
    pub fn inner_mut(&mut self) -> &mut D {
        &mut self.inner
    }

    fn socket_mut(&mut self, socket: SocketId) -> &mut PerSocket {
        if self.sockets.len() <= socket.0 {
            self.sockets.resize(
                socket.0 + 1,
                PerSocket {
                    faults: self.default_faults,
                    counters: FaultCounters::default(),
                },
            );
        }
        &mut self.sockets[socket.0]
    }

    fn choose_copies(&mut self, loss: f64, duplication: f64) -> Copies {
        if chance(&mut self.rng, loss) {
            Copies::None
        } else if chance(&mut self.rng, duplication) {
            Copies::Two
        } else {
            Copies::One
        }
    }
}

impl<D: Queues> Queues for Faulty<D> {
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let Faults {
            receive_loss,
            receive_duplication,
            ..
        } = self.socket_mut(socket).faults;
        if receive_loss == 0.0 && receive_duplication == 0.0 {
            return self.inner.receive(socket, budget, batch);
        }

        let mut arrived = std::mem::take(&mut self.receive_scratch);
        let result = self.inner.receive(socket, budget, &mut arrived);
        for received in arrived.iter() {
            match self.choose_copies(receive_loss, receive_duplication) {
                Copies::None => self.socket_mut(socket).counters.received_datagrams_lost += 1,
                Copies::One => batch.push_received(received),
                Copies::Two => {
                    batch.push_received(received);
                    batch.push_received(received);
                    self.socket_mut(socket)
                        .counters
                        .received_datagrams_duplicated += 1;
                }
            }
        }

        arrived.clear();
        self.receive_scratch = arrived;
        result
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        let mut outgoing = std::mem::take(&mut self.transmit_scratch);
        for Outgoing { socket, to, packet } in batch.datagrams() {
            let Faults {
                transmit_loss,
                transmit_duplication,
                ..
            } = self.socket_mut(*socket).faults;
            match self.choose_copies(transmit_loss, transmit_duplication) {
                Copies::None => self.socket_mut(*socket).counters.transmitted_datagrams_lost += 1,
                Copies::One => outgoing.push(*socket, *to, packet.clone()),
                Copies::Two => {
                    outgoing.push_many(*socket, &[*to, *to], packet.clone());
                    self.socket_mut(*socket)
                        .counters
                        .transmitted_datagrams_duplicated += 1;
                }
            }
        }
        batch.clear();

        let result = self.inner.transmit(&mut outgoing);
        outgoing.clear();
        self.transmit_scratch = outgoing;
        result
    }
}

enum Copies {
    None,
    One,
    Two,
}

/// Doesn't advance `rng` if `probability` is 0.
fn chance(rng: &mut SmallRng, probability: f64) -> bool {
    probability > 0.0 && rng.random_bool(probability)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::net::Ipv4Addr;

    use bytes::Bytes;
    use r2p2::Address;

    use super::*;

    const A: SocketId = SocketId(0);
    const B: SocketId = SocketId(1);
    const PEER: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);
    const OTHER: Address = Address::v4(Ipv4Addr::LOCALHOST, 2);

    #[test]
    fn without_faults_nothing_changes() {
        let mut faulty = Faulty::new(Memory::with(&[(A, 10), (B, 10)]), 1, Faults::NONE);
        assert_eq!(receive_all(&mut faulty, A), (0..10).collect::<Vec<_>>());
        assert_eq!(receive_all(&mut faulty, B), (0..10).collect::<Vec<_>>());
        transmit(&mut faulty, A, 10);
        assert_eq!(faulty.inner().sent.len(), 20);
        assert_eq!(faulty.fault_counters(A), FaultCounters::default());
    }

    #[test]
    fn receive_faults_are_counted_and_keep_the_order() {
        let faults = Faults {
            receive_loss: 0.3,
            receive_duplication: 0.2,
            ..Faults::NONE
        };
        let mut faulty = Faulty::new(Memory::with(&[(A, 200)]), 7, faults);

        let got = receive_all(&mut faulty, A);
        let counters = faulty.fault_counters(A);
        assert!(counters.received_datagrams_lost > 0);
        assert!(counters.received_datagrams_duplicated > 0);
        assert_eq!(
            got.len() as u64,
            200 - counters.received_datagrams_lost + counters.received_datagrams_duplicated
        );
        assert!(got.is_sorted());
        assert_eq!(
            (
                counters.transmitted_datagrams_lost,
                counters.transmitted_datagrams_duplicated
            ),
            (0, 0)
        );
    }

    #[test]
    fn transmit_faults_are_counted_per_receiver() {
        let faults = Faults {
            transmit_loss: 0.3,
            transmit_duplication: 0.2,
            ..Faults::NONE
        };
        let mut faulty = Faulty::new(Memory::with(&[]), 7, faults);
        transmit(&mut faulty, A, 100);
        let counters = faulty.fault_counters(A);
        assert!(counters.transmitted_datagrams_lost > 0);
        assert!(counters.transmitted_datagrams_duplicated > 0);
        assert_eq!(
            faulty.inner().sent.len() as u64,
            200 - counters.transmitted_datagrams_lost + counters.transmitted_datagrams_duplicated
        );
        assert!(faulty.inner().sent.iter().map(|sent| sent.2).is_sorted());
    }

    #[test]
    fn each_socket_has_its_own_faults() {
        let mut faulty = Faulty::new(Memory::with(&[(A, 5), (B, 5)]), 3, Faults::NONE);
        faulty.set(
            A,
            Faults {
                receive_loss: 1.0,
                ..Faults::NONE
            },
        );
        faulty.set(
            B,
            Faults {
                receive_duplication: 1.0,
                transmit_loss: 1.0,
                ..Faults::NONE
            },
        );

        assert_eq!(receive_all(&mut faulty, A), Vec::<u8>::new());
        assert_eq!(receive_all(&mut faulty, B), [0, 0, 1, 1, 2, 2, 3, 3, 4, 4]);
        transmit(&mut faulty, A, 3);
        transmit(&mut faulty, B, 3);
        assert_eq!(faulty.inner().sent.len(), 6);
        assert_eq!(
            faulty.fault_counters(A),
            FaultCounters {
                received_datagrams_lost: 5,
                ..FaultCounters::default()
            }
        );
        let b = FaultCounters {
            received_datagrams_duplicated: 5,
            transmitted_datagrams_lost: 6,
            ..FaultCounters::default()
        };
        assert_eq!(faulty.fault_counters(B), b);

        faulty.set(B, Faults::NONE);
        transmit(&mut faulty, B, 1);
        assert_eq!(faulty.inner().sent.len(), 8);
    }

    #[test]
    fn the_same_seed_gives_the_same_faults() {
        let run = |seed| {
            let faults = Faults {
                receive_loss: 0.5,
                ..Faults::NONE
            };
            receive_all(&mut Faulty::new(Memory::with(&[(A, 100)]), seed, faults), A)
        };
        assert_eq!(run(1), run(1));
        assert_ne!(run(1), run(2));
    }

    #[test]
    #[should_panic(expected = "transmit_loss must be a probability from 0 to 1, not 5")]
    fn probabilities_above_one_are_refused() {
        let _ = Faulty::new(
            Memory::with(&[]),
            1,
            Faults {
                transmit_loss: 5.0,
                ..Faults::NONE
            },
        );
    }

    /// Uses a small budget, to exercise batch boundaries.
    fn receive_all(faulty: &mut Faulty<Memory>, socket: SocketId) -> Vec<u8> {
        let mut batch = ReceiveBatch::new();
        while faulty
            .receive(socket, 3, &mut batch)
            .expect("no I/O can fail")
            == 3
        {}
        batch.iter().map(|received| received.bytes[0]).collect()
    }

    /// Sends `count` packets to two receivers each.
    fn transmit(faulty: &mut Faulty<Memory>, socket: SocketId, count: u8) {
        let mut batch = TransmitBatch::new();
        for i in 0..count {
            batch.push_many(socket, &[PEER, OTHER], Bytes::copy_from_slice(&[i]));
        }
        faulty.transmit(&mut batch).expect("no I/O can fail");
        assert!(batch.is_empty());
    }

    /// An in-memory datapath.
    struct Memory {
        waiting: Vec<VecDeque<u8>>,
        sent: Vec<(SocketId, Address, u8)>,
    }

    impl Memory {
        fn with(waiting: &[(SocketId, u8)]) -> Self {
            Self {
                waiting: waiting
                    .iter()
                    .map(|&(_, count)| (0..count).collect())
                    .collect(),
                sent: Vec::new(),
            }
        }
    }

    impl Queues for Memory {
        fn receive(
            &mut self,
            socket: SocketId,
            budget: usize,
            batch: &mut ReceiveBatch,
        ) -> io::Result<usize> {
            let waiting = &mut self.waiting[socket.0];
            let count = budget.min(waiting.len());
            for byte in waiting.drain(..count) {
                batch.push(socket, PEER, &[byte]);
            }
            Ok(count)
        }

        fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
            self.sent.extend(
                batch
                    .datagrams()
                    .iter()
                    .map(|sent| (sent.socket, sent.to, sent.packet[0])),
            );
            batch.clear();
            Ok(())
        }
    }
}
