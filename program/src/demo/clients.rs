//! The demo's clients: each keeps several operations in flight on one socket, retries across the
//! failover, and records what it observes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_runtime::client::{ClientOptions, Kind, Outcome, PipelinedClient};
use r2p2::client::Ticket;
use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use crate::checked::{CheckedClient, ClientHistory};
use crate::output::Failure;

/// Maximum number of operations of the whole run, which bounds the memory of the history. Clients
/// slow down to stay below it.
const OPERATIONS_MAX: u64 = 1_000_000;
/// Longest wait for completions before a client checks the time.
const PACE: Duration = Duration::from_millis(2);

/// State that all clients share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) clock: Clock,
    pub(crate) start: Instant,
    /// Planned end of the load. The load lasts longer if the kills and recoveries take longer.
    pub(crate) planned_end: Instant,
    /// Actual end of the load in nanoseconds; `u64::MAX` before it.
    end: AtomicU64,
    /// Whether clients had to slow down because of [`OPERATIONS_MAX`].
    pub(crate) limited_by_clients: AtomicBool,
    /// Whether the run was aborted.
    given_up: AtomicBool,
    /// Number of operations submitted so far.
    pub(crate) submitted: AtomicU64,
    /// Number of operations answered so far.
    pub(crate) answered: AtomicU64,
    /// Time at which the leader was dead, in nanoseconds; `u64::MAX` before it.
    dead: AtomicU64,
    /// First completion of an operation submitted after that, in nanoseconds; `u64::MAX` before it.
    back: AtomicU64,
}

impl Shared {
    pub(crate) fn new(clock: Clock, start: Instant, planned_end: Instant) -> Self {
        Self {
            clock,
            start,
            planned_end,
            end: AtomicU64::new(u64::MAX),
            limited_by_clients: AtomicBool::new(false),
            given_up: AtomicBool::new(false),
            submitted: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            dead: AtomicU64::new(u64::MAX),
            back: AtomicU64::new(u64::MAX),
        }
    }

    /// Ends the load. Operations in flight still count.
    pub(crate) fn end_load(&self) {
        self.end.store(self.clock.now().as_nanos(), Ordering::Relaxed);
    }

    /// End of the load; far in the future before it.
    pub(crate) fn end(&self) -> Instant {
        Instant::from_nanos(self.end.load(Ordering::Relaxed))
    }

    /// Aborts the load, with operations in flight.
    pub(crate) fn give_up(&self) {
        self.given_up.store(true, Ordering::Relaxed);
    }

    /// Records that the leader is dead.
    pub(crate) fn leader_is_dead(&self, now: Instant) {
        self.dead.store(now.as_nanos(), Ordering::SeqCst);
    }

    /// Time of the first reply to an operation submitted after the leader's death.
    pub(crate) fn back(&self) -> Option<Instant> {
        let back = self.back.load(Ordering::SeqCst);
        (back != u64::MAX).then(|| Instant::from_nanos(back))
    }

    fn answered(&self, call: Instant, now: Instant) {
        self.answered.fetch_add(1, Ordering::Relaxed);
        if call.as_nanos() >= self.dead.load(Ordering::SeqCst) {
            self.back.fetch_min(now.as_nanos(), Ordering::SeqCst);
        }
    }

    /// Whether more operations were submitted than the history may hold at this time.
    fn ahead(&self, now: Instant) -> bool {
        let length = self.planned_end.since(self.start).as_secs_f64().max(1e-9);
        let share = (now.since(self.start).as_secs_f64() / length).clamp(0.05, 1.0);
        let ahead = self.submitted.load(Ordering::Relaxed) as f64 > OPERATIONS_MAX as f64 * share;
        if ahead {
            self.limited_by_clients.store(true, Ordering::Relaxed);
        }
        ahead
    }
}

/// Result of one client.
#[derive(Debug, Default)]
pub(crate) struct Recording {
    pub(crate) history: ClientHistory,
    pub(crate) replies: BTreeMap<Address, u64>,
    /// Number of retransmissions.
    pub(crate) retransmitted: u64,
    /// The first reply that cannot be right.
    pub(crate) wrong: Option<String>,
}

/// A client and its operations in flight.
pub(crate) struct LoadClient<'a> {
    shared: &'a Shared,
    id: u64,
    client: PipelinedClient,
    waiting: BTreeMap<Ticket, Waiting>,
    recording: Recording,
}

struct Waiting {
    recorded: history::Ticket,
    request: Bytes,
    call: Instant,
}

/// Runs client `id` until the load is over and no operation is in flight.
pub(crate) fn run(
    shared: &Shared,
    id: u64,
    options: &ClientOptions,
    in_flight: usize,
    mut load: Box<dyn CheckedClient + '_>,
) -> Result<Recording, Failure> {
    let mut client = LoadClient::connect(shared, id, options)?;
    loop {
        let now = shared.clock.now();
        let over = now >= shared.end();
        if over && client.waiting.is_empty() || shared.given_up.load(Ordering::Relaxed) {
            return Ok(client.recording);
        }
        while !over && client.waiting.len() < in_flight && !shared.ahead(now) {
            let (kind, request) = load.draw();
            shared.submitted.fetch_add(1, Ordering::Relaxed);
            client.submit(kind, request)?;
        }
        client.collect(&mut *load)?;
    }
}

/// Sends reads, and returns their replies as a history.
pub(crate) fn read_all(client: &mut LoadClient<'_>, requests: Vec<Bytes>) -> Result<ClientHistory, Failure> {
    /// Ignores the replies.
    struct Reader;
    impl CheckedClient for Reader {
        fn draw(&mut self) -> (Kind, Bytes) {
            unreachable!("the requests are given")
        }
    }
    for request in requests {
        while client.waiting.len() >= 64 {
            client.collect(&mut Reader)?;
        }
        client.submit(Kind::Read, request)?;
    }
    while !client.waiting.is_empty() {
        client.collect(&mut Reader)?;
    }
    let Recording { history, wrong, .. } = std::mem::take(&mut client.recording);
    wrong.map_or(Ok(history), |wrong| Err(Failure::new(wrong)))
}

impl<'a> LoadClient<'a> {
    pub(crate) fn connect(shared: &'a Shared, id: u64, options: &ClientOptions) -> Result<Self, Failure> {
        let client = PipelinedClient::connect(options)
            .map_err(|error| Failure::new(format!("cannot create a client: {error}")))?;
        let (waiting, recording) = Default::default();
        Ok(Self { shared, id, client, waiting, recording })
    }

    fn submit(&mut self, kind: Kind, request: Bytes) -> Result<(), Failure> {
        let call = self.shared.clock.now();
        let recorded = self.recording.history.call(self.id, call, (kind, request.clone()));
        let ticket = self
            .client
            .submit(kind, &request)
            .map_err(|error| Failure::new(format!("cannot submit an operation: {error}")))?;
        self.waiting.insert(ticket, Waiting { recorded, request, call });
        Ok(())
    }

    /// Waits for completions, and records them.
    fn collect(&mut self, load: &mut dyn CheckedClient) -> Result<(), Failure> {
        let completions =
            self.client.wait(PACE).map_err(|error| Failure::new(format!("the socket of a client failed: {error}")))?;
        let now = self.shared.clock.now();
        for completion in completions {
            let Some(Waiting { recorded, request, call }) = self.waiting.remove(&completion.ticket) else { continue };
            self.recording.retransmitted += u64::from(completion.attempts.saturating_sub(1));
            if let Some(from) = completion.from {
                *self.recording.replies.entry(from).or_default() += 1;
            }
            let history = &mut self.recording.history;
            match completion.outcome {
                Outcome::Ok(reply) => {
                    self.shared.answered(call, now);
                    load.answered(&request, &reply);
                    history.ret(recorded, now, reply);
                }
                Outcome::ReplyGone => history.executed(recorded, now),
                Outcome::NotExecuted(_) | Outcome::TooLarge { .. } => history.not_executed(recorded),
                Outcome::Unknown | Outcome::Expired | Outcome::ClusterReplaced => {}
                Outcome::ServiceError(why) => {
                    let (request, why) = (request.escape_ascii(), String::from_utf8_lossy(&why));
                    let wrong = format!("the service reported an error for the request {request}: {why}");
                    self.recording.wrong.get_or_insert(wrong);
                }
            }
        }
        Ok(())
    }
}
