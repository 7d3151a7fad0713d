//! Compares the per-datagram cost of `xdp` and `linux`. Needs root.
//!
//! ```sh
//! cargo bench -p r2p2-xdp
//! ```
//!
//! Each datapath gets four hosts on its own bridge. Apart from the round trip, one thread sends,
//! switches and receives, so samples are CPU time. The datapaths alternate, and the median discards
//! preempted samples.

#[cfg(target_os = "linux")]
#[path = "../src/tests/testbed.rs"]
mod testbed;

#[cfg(not(target_os = "linux"))]
fn main() {}

#[cfg(target_os = "linux")]
fn main() {
    linux::main();
}

#[cfg(target_os = "linux")]
mod linux {
    use std::net::{Ipv4Addr, UdpSocket};
    use std::time::Duration;

    use bytes::Bytes;
    use r2p2::{Address, Instant};
    use r2p2_udp::{
        Clock, Datapath, Provider, ReceiveBatch, Setup, SocketId, SocketOptions, TransmitBatch,
        Wake,
    };

    use crate::testbed::{Host, Switch, address};

    const SOCKET: SocketId = SocketId(0);
    const GROUP: Ipv4Addr = Ipv4Addr::new(239, 9, 9, 9);
    const PAYLOAD: Bytes = Bytes::from_static(&[7; 150]);
    const TURNS: usize = 40;
    const TURN: Duration = Duration::from_millis(10);

    /// Runs one turn and returns its samples.
    type Workload = Box<dyn FnMut() -> Vec<Duration>>;

    pub(super) fn main() {
        let clock = Clock::new();
        let networks = [Provider::default(), r2p2_xdp::provider()]
            .map(|provider| Network::new(provider, clock));

        println!("Median time in µs, with {} bytes of payload", PAYLOAD.len());
        println!("{:32}{:>8}{:>8}{:>8}", "", "linux", "xdp", "ratio");
        compare(
            "send and receive",
            networks.each_ref().map(|network| network.unicast(9000, 1)),
        );
        compare(
            "multicast to three hosts",
            networks.each_ref().map(Network::multicast),
        );
        compare(
            "32 to one receiver (GSO)",
            networks.each_ref().map(|network| network.unicast(9001, 32)),
        );
        compare(
            "round trip, both sides polling",
            networks.each_ref().map(Network::round_trip),
        );
    }

    fn compare(title: &str, mut workloads: [Workload; 2]) {
        let mut samples = [Vec::new(), Vec::new()];
        for _ in 0..TURNS {
            for (workload, samples) in workloads.iter_mut().zip(&mut samples) {
                samples.extend(workload());
            }
        }

        let [linux, xdp] = samples.map(|mut samples| {
            samples.sort_unstable();
            samples
                .get(samples.len() / 2)
                .map_or(f64::NAN, |median| median.as_secs_f64() * 1e6)
        });
        println!("{title:32}{linux:8.2}{xdp:8.2}{:8.2}", xdp / linux);
    }

    struct Network {
        _switch: Switch,
        hosts: [Host; 4],
        provider: Provider,
        clock: Clock,
    }

    impl Network {
        fn new(provider: Provider, clock: Clock) -> Self {
            let switch = Switch::new(1).expect("this benchmark needs root and the `ip` command");
            let hosts = [1, 2, 3, 4].map(|number| switch.add_host(number));
            Self {
                _switch: switch,
                hosts,
                provider,
                clock,
            }
        }

        fn open(&self, host: u8, ip: Ipv4Addr, port: u16, spin: Duration) -> Endpoint {
            let datapath = self.hosts[usize::from(host) - 1].run(|| {
                let socket = UdpSocket::bind((ip, port)).unwrap();
                socket.set_multicast_loop_v4(false).unwrap();
                if ip.is_multicast() {
                    socket.join_multicast_v4(&ip, &address(host)).unwrap();
                }

                let mut setup = Setup::new(self.clock);
                setup.set_spin(spin);
                setup.add_socket(socket, SocketOptions::default());
                self.provider
                    .attach("eth0")
                    .and_then(|provider| provider.open(setup))
                    .unwrap()
            });
            Endpoint {
                datapath,
                outgoing: TransmitBatch::new(),
                received: ReceiveBatch::new(),
            }
        }

        fn unicast(&self, port: u16, count: usize) -> Workload {
            let receiver = self.open(2, address(2), port, Duration::ZERO);
            self.one_way(Address::v4(address(2), port), count, vec![receiver])
        }

        fn multicast(&self) -> Workload {
            let receivers = [2, 3, 4].map(|host| self.open(host, GROUP, 9002, Duration::ZERO));
            self.one_way(Address::v4(GROUP, 9002), 1, receivers.into())
        }

        fn one_way(&self, to: Address, count: usize, mut receivers: Vec<Endpoint>) -> Workload {
            let clock = self.clock;
            let mut sender = self.open(1, address(1), to.port(), Duration::ZERO);
            Box::new(move || {
                sample(clock, clock.now() + TURN, |timeout| {
                    sender.send(to, count);
                    receivers
                        .iter_mut()
                        .all(|receiver| receiver.receive(count, timeout))
                })
            })
        }

        fn round_trip(&self) -> Workload {
            let clock = self.clock;
            let [mut client, mut server] =
                [1, 2].map(|host| self.open(host, address(host), 9003, Duration::MAX));
            Box::new(move || {
                let end = clock.now() + TURN;
                std::thread::scope(|scope| {
                    scope.spawn(|| {
                        while server.receive(1, end + TURN) {
                            server.send(Address::v4(address(1), 9003), 1);
                        }
                    });
                    // A late reply from the last turn would make all round trips seem shorter.
                    while client.receive(1, clock.now() + TURN / 10) {}
                    sample(clock, end, |timeout| {
                        client.send(Address::v4(address(2), 9003), 1);
                        client.receive(1, timeout)
                    })
                })
            })
        }
    }

    /// Times `operation`, which is passed a deadline, until `end` or the first loss.
    fn sample(
        clock: Clock,
        end: Instant,
        mut operation: impl FnMut(Instant) -> bool,
    ) -> Vec<Duration> {
        let mut samples = Vec::new();
        loop {
            let start = clock.now();
            if start >= end || !operation(end + TURN) {
                return samples;
            }
            samples.push(clock.now().since(start));
        }
    }

    struct Endpoint {
        datapath: Box<dyn Datapath>,
        outgoing: TransmitBatch,
        received: ReceiveBatch,
    }

    impl Endpoint {
        fn send(&mut self, to: Address, count: usize) {
            for _ in 0..count {
                self.outgoing.push(SOCKET, to, PAYLOAD);
            }
            self.datapath.transmit(&mut self.outgoing).unwrap();
        }

        /// Returns whether `count` datagrams arrived by `deadline`.
        fn receive(&mut self, count: usize, deadline: Instant) -> bool {
            self.received.clear();
            while self.received.len() < count {
                if self.datapath.wait(Some(deadline)).unwrap() == Wake::Deadline {
                    return false;
                }
                self.datapath
                    .receive(SOCKET, 256, &mut self.received)
                    .unwrap();
            }
            true
        }
    }
}
