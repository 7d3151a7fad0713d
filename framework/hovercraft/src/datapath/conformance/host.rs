//! The hosts that the checks run on.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::{fmt, panic, thread};

use r2p2_udp::{Datapath, Provider, Setup};
use socket2::{Domain, SockRef, Socket, Type};

pub(super) type Enter = Arc<dyn Fn() + Send + Sync>;

#[derive(Clone)]
pub(super) struct Host {
    provider: Provider,
    ip: Ipv4Addr,
    enter: Option<Enter>,
}

impl Host {
    pub(super) fn new(provider: Provider, ip: Ipv4Addr, enter: Option<Enter>) -> Self {
        Self {
            provider,
            ip,
            enter,
        }
    }

    pub(super) fn bind(&self) -> UdpSocket {
        let socket = self
            .run(|| UdpSocket::bind((self.ip, 0)))
            .expect("the address belongs to its host");
        SockRef::from(&socket)
            .set_multicast_if_v4(&self.ip)
            .expect("the address has an interface");
        socket
    }

    /// Opens a socket that has joined `group`. Port 0 picks a free port.
    pub(super) fn join(&self, group: Ipv4Addr, port: u16) -> UdpSocket {
        let join = || {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            socket.set_reuse_address(true)?;
            socket.bind(&SocketAddr::from((group, port)).into())?;
            socket.join_multicast_v4(&group, &self.ip)?;
            Ok::<_, std::io::Error>(socket)
        };
        self.run(join)
            .expect("the host can join a multicast group")
            .into()
    }

    pub(super) fn open(&self, setup: Setup) -> Box<dyn Datapath> {
        self.run(|| self.provider.open(setup))
            .expect("the datapath opens")
    }

    /// Runs `work` on this host, using a new thread because `enter` can't be undone.
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let Some(enter) = &self.enter else {
            return work();
        };
        let enter_and_work = || {
            enter();
            work()
        };
        thread::scope(|scope| scope.spawn(enter_and_work).join())
            .unwrap_or_else(|panic| panic::resume_unwind(panic))
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("provider", &self.provider)
            .field("ip", &self.ip)
            .finish_non_exhaustive()
    }
}
