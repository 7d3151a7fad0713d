//! A time limit for the look-ups of names.
//!
//! The resolver of the C library cannot be interrupted, and waits for 10 s or more for each name if
//! no name server answers. So each look-up gets a thread, which is left behind when the time is
//! over.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use r2p2::Instant;
use r2p2_udp::Clock;

use super::srv;

/// The addresses of a host, or the targets of SRV records, or the reason why there are none.
type Answer = Result<Vec<String>, String>;

thread_local! {
    /// The name look-ups of the call of [`within`] that is running on this thread. They are
    /// thread-local because the parser of the configuration looks names up, and serde passes no
    /// arguments to it.
    static LIMITED: RefCell<Option<LookUps>> = const { RefCell::new(None) };
}

/// Runs `work` with a total time limit of `timeout` for its name look-ups, or half of it once any
/// host has resolved. Each name is looked up once. If calls are nested, the limit of the outer call
/// applies.
pub fn within<T>(timeout: Duration, work: impl FnOnce() -> T) -> T {
    if LIMITED.with_borrow(Option::is_some) {
        return work();
    }
    LIMITED.set(Some(LookUps::new(timeout, ask)));
    let result = work();
    LIMITED.set(None);
    result
}

/// Returns the IP addresses of a host.
pub(super) fn addresses(host: &str) -> Result<Vec<IpAddr>, String> {
    Ok(look_up(host)?
        .iter()
        .filter_map(|ip| ip.parse().ok())
        .collect())
}

/// Starts concurrent DNS look-ups for `hosts`. Does nothing unless this thread's look-ups run under
/// a time limit.
pub(super) fn prepare<'a>(hosts: impl Iterator<Item = &'a str>) {
    LIMITED.with_borrow_mut(|limited| {
        if let Some(look_ups) = limited {
            hosts.for_each(|host| look_ups.begin(host));
        }
    });
}

/// Returns the addresses of a host, or the targets of SRV records.
pub(super) fn look_up(name: &str) -> Answer {
    LIMITED.with_borrow_mut(|limited| {
        limited
            .as_mut()
            .map_or_else(|| ask(name), |look_ups| look_ups.finish(name))
    })
}

/// Resolves a host name or SRV name with the system's resolver, without a time limit.
fn ask(name: &str) -> Answer {
    if srv::is_service(name) {
        return srv::ask(name);
    }
    Ok((name, 0)
        .to_socket_addrs()
        .map_err(|error| error.to_string())?
        .map(|at| at.ip().to_string())
        .collect())
}

/// Look-ups that share a time limit.
struct LookUps {
    clock: Clock,
    timeout: Duration,
    ask: fn(&str) -> Answer,
    /// The reply for each name; `None` while its thread is still looking it up.
    answers: BTreeMap<String, Option<Answer>>,
    sender: Sender<(String, Answer)>,
    receiver: Receiver<(String, Answer)>,
}

impl LookUps {
    fn new(timeout: Duration, ask: fn(&str) -> Answer) -> Self {
        let (sender, receiver) = mpsc::channel();
        Self {
            clock: Clock::new(),
            timeout,
            ask,
            answers: BTreeMap::new(),
            sender,
            receiver,
        }
    }

    fn begin(&mut self, name: &str) {
        if !self.answers.contains_key(name) {
            let owned = name.to_owned();
            let ask = self.ask;
            let sender = self.sender.clone();
            let work = move || {
                hovercraft_platform::capabilities::drop_in_helper_thread();
                _ = sender.send((owned.clone(), ask(&owned)));
            };
            let failure = thread::Builder::new()
                .name("names".to_owned())
                .spawn(work)
                .err();
            self.answers.insert(
                name.to_owned(),
                failure.map(|error| Err(format!("cannot start a thread: {error}"))),
            );
        }
    }

    fn finish(&mut self, name: &str) -> Answer {
        self.begin(name);
        loop {
            if let Some(Some(reply)) = self.answers.get(name) {
                return reply.clone();
            }
            // One node is enough for a client, which then needs the rest of the time for its
            // request.
            let has_host = self
                .answers
                .iter()
                .any(|(name, reply)| !srv::is_service(name) && matches!(reply, Some(Ok(_))));
            let timeout = if has_host {
                self.timeout / 2
            } else {
                self.timeout
            };
            let Ok((name, reply)) = self
                .receiver
                .recv_timeout((Instant::ZERO + timeout).since(self.clock.now()))
            else {
                return Err(format!("no name server has answered within {timeout:.1?}"));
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
        let ask = |name: &str| {
            if name == "known" {
                return Ok(vec!["127.0.0.1".to_owned()]);
            }
            loop {
                thread::park();
            }
        };
        let mut look_ups = LookUps::new(Duration::from_secs(60), ask);
        look_ups.begin("silent");
        assert_eq!(look_ups.finish("known").unwrap(), ["127.0.0.1"]);
        look_ups.timeout = Duration::from_millis(2);
        assert_eq!(
            look_ups.finish("silent").unwrap_err(),
            "no name server has answered within 1.0ms"
        );
    }
}
