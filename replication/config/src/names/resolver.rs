//! DNS lookups with a time limit.
//!
//! The libc resolver can't be interrupted, and blocks for 10 s or more per name if no server
//! answers. Each lookup therefore runs on its own thread, which is abandoned on timeout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use r2p2::Instant;
use r2p2_udp::Clock;

use super::{local, srv};

/// IP addresses, or SRV targets.
type Answer = Result<Vec<String>, ResolveError>;

/// Why a DNS query has no answer.
///
/// Cached answers are cloned, so I/O errors are stored as text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ResolveError {
    /// The libc resolver reported an error.
    #[error("{0}")]
    System(String),
    /// The response to an SRV query is missing, empty or malformed.
    #[error("no records found")]
    NoRecords,
    /// The thread for the query couldn't be started.
    #[error("cannot start a thread: {0}")]
    Thread(String),
    /// The time limit passed.
    #[error("no name server answered within {0:.1?}")]
    TimedOut(Duration),
}

thread_local! {
    /// The lookups of the enclosing [`within`] call. Thread-local because serde can't pass context
    /// to the deserializers that resolve names.
    static ACTIVE_LOOK_UPS: RefCell<Option<LookUps>> = const { RefCell::new(None) };
}

/// Runs `work`, limiting its DNS lookups to `timeout` in total, or half that once any host has
/// resolved. Each name is looked up once. In nested calls, the outer limit applies.
pub fn within<T>(timeout: Duration, work: impl FnOnce() -> T) -> T {
    if ACTIVE_LOOK_UPS.with_borrow(Option::is_some) {
        return work();
    }

    ACTIVE_LOOK_UPS.set(Some(LookUps::new(timeout, query)));
    let result = work();
    ACTIVE_LOOK_UPS.set(None);
    result
}

pub(super) fn look_up_ips(host: &str) -> Result<Vec<IpAddr>, ResolveError> {
    Ok(look_up(host)?
        .iter()
        .filter_map(|ip| ip.parse().ok())
        .collect())
}

/// Starts resolving `hosts` concurrently. A no-op outside [`within`].
pub(super) fn start_look_ups<'a>(hosts: impl Iterator<Item = &'a str>) {
    ACTIVE_LOOK_UPS.with_borrow_mut(|limited| {
        if let Some(look_ups) = limited {
            for host in hosts {
                look_ups.start(host);
            }
        }
    });
}

pub(super) fn look_up(name: &str) -> Answer {
    ACTIVE_LOOK_UPS.with_borrow_mut(|limited| match limited {
        Some(look_ups) => look_ups.wait_for_answer(name),
        None => query(name),
    })
}

fn query(name: &str) -> Answer {
    if srv::is_srv_name(name) {
        return srv::query(name).ok_or(ResolveError::NoRecords);
    }
    let own = local::addresses_under_full_name(name);
    if !own.is_empty() {
        return Ok(own.iter().map(IpAddr::to_string).collect());
    }
    let addresses = (name, 0)
        .to_socket_addrs()
        .map_err(|error| ResolveError::System(error.to_string()))?;
    Ok(addresses.map(|address| address.ip().to_string()).collect())
}

struct LookUps {
    clock: Clock,
    timeout: Duration,
    query: fn(&str) -> Answer,
    /// `None` while the lookup is in flight.
    answers: BTreeMap<String, Option<Answer>>,
    sender: Sender<(String, Answer)>,
    receiver: Receiver<(String, Answer)>,
}

impl LookUps {
    fn new(timeout: Duration, query: fn(&str) -> Answer) -> Self {
        let (sender, receiver) = mpsc::channel();
        Self {
            clock: Clock::new(),
            timeout,
            query,
            answers: BTreeMap::new(),
            sender,
            receiver,
        }
    }

    fn start(&mut self, name: &str) {
        if self.answers.contains_key(name) {
            return;
        }

        let owned_name = name.to_owned();
        let query = self.query;
        let sender = self.sender.clone();
        let spawned = thread::Builder::new()
            .name("names".to_owned())
            .spawn(move || {
                hovercraft_platform::capabilities::drop_in_helper_thread();
                let answer = query(&owned_name);
                _ = sender.send((owned_name, answer));
            });

        let answer = match spawned {
            Ok(_) => None,
            Err(error) => Some(Err(ResolveError::Thread(error.to_string()))),
        };
        self.answers.insert(name.to_owned(), answer);
    }

    /// Waits for the answer for `name` until the shared time limit, caching other answers that
    /// arrive meanwhile.
    fn wait_for_answer(&mut self, name: &str) -> Answer {
        self.start(name);
        loop {
            if let Some(Some(reply)) = self.answers.get(name) {
                return reply.clone();
            }

            // Once a host has resolved, stop early. A client only needs one node, and can use the
            // remaining time for its request.
            let has_resolved_host = self
                .answers
                .iter()
                .any(|(name, reply)| !srv::is_srv_name(name) && matches!(reply, Some(Ok(_))));
            let timeout = if has_resolved_host {
                self.timeout / 2
            } else {
                self.timeout
            };

            let remaining = (Instant::ZERO + timeout).since(self.clock.now());
            let Ok((name, reply)) = self.receiver.recv_timeout(remaining) else {
                return Err(ResolveError::TimedOut(timeout));
            };
            self.answers.insert(name, Some(reply));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_name_server_delays_no_other_name_and_ends_at_the_limit() {
        let query = |name: &str| {
            if name == "known" {
                return Ok(vec!["127.0.0.1".to_owned()]);
            }
            loop {
                thread::park();
            }
        };
        let mut look_ups = LookUps::new(Duration::from_secs(60), query);
        look_ups.start("silent");
        assert_eq!(look_ups.wait_for_answer("known").unwrap(), ["127.0.0.1"]);
        look_ups.timeout = Duration::from_millis(2);
        assert_eq!(
            look_ups.wait_for_answer("silent").unwrap_err().to_string(),
            "no name server answered within 1.0ms"
        );
    }
}
