//! The connections of a survey, which finds out whether all members of a memory-mode group have lost
//! their state ([`hovercraft_core::start`]).
//!
//! While a node without state waits to be added, it listens for TCP connections at its `peers`
//! address. To each connection it sends an [`Account`] and closes it. A running member sends its
//! own greeting at the same address (`process::watch`), so one connection tells the two apart.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::start::{Account, Answer};
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token, Waker};
use r2p2::Address;
use r2p2_seal::{Secret, WallTime, is_equal};
use r2p2_udp::wall_time;
use socket2::{Domain, Protocol, Socket, Type};

/// First bytes of an account. The last of them is the version of this format.
const MAGIC: [u8; 4] = *b"HCL\x01";
/// Maximum length of an account. A membership has few members, and one removed incarnation per
/// node.
const ACCOUNT_MAX: u64 = 1 << 16;
/// Time to establish a connection, and then time to read from it.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a signed account is valid, and so the largest tolerated difference between the
/// clocks of two machines. Accounts are compared twice, so a replayed old one alone has no effect.
const SIGNED_FOR: Duration = Duration::from_secs(60);

/// Encodes an account with the time and a tag, if there is a secret.
fn sign(account: &Account, secrets: &[Secret], now: WallTime) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &account.emit()].concat();
    if let Some(secret) = secrets.first() {
        let time = now.to_be_bytes();
        let tag = secret.tag(&[b"account ", &time, &bytes]);
        bytes.extend_from_slice(&time);
        bytes.extend_from_slice(&tag);
    }
    bytes
}

/// Checks and parses a signed account. `bytes` follow [`MAGIC`].
fn verify(bytes: &[u8], secrets: &[Secret], now: WallTime) -> Option<Account> {
    if secrets.is_empty() {
        return Account::parse(bytes);
    }
    let (rest, tag) = bytes.split_last_chunk::<{ Secret::LEN }>()?;
    let (account, time) = rest.split_last_chunk::<8>()?;
    let is_new = now.abs_diff(WallTime::from_be_bytes(*time)) <= SIGNED_FOR.as_micros() as u64;
    let expected = |secret: &Secret| secret.tag(&[b"account ", time, &MAGIC, account]);
    (is_new && secrets.iter().any(|secret| is_equal(&expected(secret), tag))).then(|| Account::parse(account))?
}

/// Thread that sends an account to every process that connects. Dropping this value ends it and
/// closes its port, because a running node must never answer that it waits.
pub(super) struct Answering {
    stop: Waker,
    thread: Option<JoinHandle<()>>,
}

impl Answering {
    pub(super) fn start(address: Address, account: &Account, secrets: &[Secret]) -> io::Result<Self> {
        const LISTENER: Token = Token(0);
        const STOP: Token = Token(1);
        let (mut listener, mut poll) = (TcpListener::bind(address.into())?, Poll::new()?);
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        let stop = Waker::new(poll.registry(), STOP)?;
        let (account, secrets) = (account.clone(), secrets.to_vec());
        let work = move || {
            let mut events = Events::with_capacity(2);
            let mut timeout = None;
            loop {
                let polled = poll.poll(&mut events, timeout);
                let has_failed = polled.is_err_and(|error| error.kind() != ErrorKind::Interrupted);
                if has_failed || events.iter().any(|event| event.token() == STOP) {
                    return;
                }
                // One event may stand for several connections.
                timeout = Some(Duration::ZERO);
                match listener.accept() {
                    // The send buffer of a new connection has room for an account.
                    Ok((mut stream, _)) => _ = stream.write_all(&sign(&account, &secrets, wall_time())),
                    Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) => {}
                    Err(_) => timeout = None,
                }
            }
        };
        let thread = thread::Builder::new().name("survey".to_owned()).spawn(work)?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        // It fails only if the thread has ended and has closed its poller.
        _ = self.stop.wake();
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

/// Connects to a member, and reads whether it runs or waits without state.
pub(super) fn ask(source: IpAddr, to: Address, secrets: &[Secret]) -> Answer {
    let Ok(mut stream) = connect(source, to) else { return Answer::None };
    let (mut magic, mut bytes) = ([0; MAGIC.len()], Vec::new());
    // A process that accepts connections and sends nothing may be a paused member.
    if stream.read_exact(&mut magic).is_err() || magic != MAGIC {
        return Answer::Running;
    }
    let read = stream.take(ACCOUNT_MAX).read_to_end(&mut bytes);
    let account = read.ok().and_then(|_| verify(&bytes, secrets, wall_time()));
    account.map_or(Answer::None, Answer::Waiting)
}

/// Opens a TCP connection from `source`. The source is explicit, because members accept only
/// connections from the address of a member.
fn connect(source: IpAddr, to: Address) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to.into()), Type::STREAM, Some(Protocol::TCP))?;
    // The system chooses if this node has no such address, as behind NAT or with the other family.
    _ = socket.bind(&SocketAddr::new(source, 0).into());
    socket.set_read_timeout(Some(TIMEOUT))?;
    // macOS reports an error if the member has already sent its account and closed its side.
    let connected = socket.connect_timeout(&SocketAddr::from(to).into(), TIMEOUT);
    connected.or_else(|error| socket.peer_addr().map(drop).map_err(|_| error))?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use hovercraft_core::id::{Incarnation, MemberId, NodeId};
    use hovercraft_core::membership::{Addresses, Membership};

    #[test]
    fn a_waiting_node_answers_until_it_stops() {
        let free = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        let at = Address::v4(Ipv4Addr::LOCALHOST, free);
        let addresses = Addresses { peers: at, requests: at, group_requests: None };
        let members = Membership::of_voters([(MemberId::new(NodeId(7), Incarnation(1)), addresses)]);
        let account = Account::parse(&[vec![1; 15], members.emit()].concat()).unwrap();
        let (own, other) = ([Secret::new([1; 32])], [Secret::new([2; 32])]);
        for secrets in [&[][..], &own] {
            let answering = Answering::start(at, &account, secrets).unwrap();
            assert!(matches!(ask(at.ip(), at, secrets), Answer::Waiting(answer) if answer == account));
            assert!(matches!(ask(at.ip(), at, &other), Answer::None), "without the key of the cluster");
            drop(answering);
            assert!(matches!(ask(at.ip(), at, secrets), Answer::None));
        }
    }
}
