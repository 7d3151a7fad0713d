//! The service for the [timelines](super::timelines) phase, and the audit of the replies that its
//! clients get. A timeline is the part of a log that one cluster has written; a restore or a
//! recovery begins a new one.
//!
//! A [`Ledger`] appends the number of each write to a list. The [`Audit`] compares the replies of
//! the clients with the lists of backups and replicas. It checks the promises of
//! docs/internals/protocol/clusters.md#timelines:
//!
//! - A restored timeline begins with the list of its backup. A recovered timeline begins with each
//!   acknowledged write that the surviving node had.
//! - After that, a timeline has exactly the writes that it has acknowledged. So no write of a
//!   replaced cluster takes effect in its successor.
//! - A replaced cluster acknowledges only writes that one of its own nodes has executed.
//! - A client learns that its session has ended, before another timeline answers it.
//! - All fencing tokens of a timeline are above those of earlier timelines.
//! - No seed repeats, in any timeline.
//! - A timeline lets no lease begin while a lease of the previous timeline may last.
//! - The agreed time of day keeps pace with log time, unless an operator sets it back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{BoxError, decode, encode};
use hovercraft_core::snapshot::CHUNK_LEN;
use hovercraft_core::{Class, Context, LogIndex, QueryContext, Reply, StateMachine};
use r2p2::Instant;
use r2p2::client::{Completion, Outcome};
use serde::{Deserialize, Serialize};

use simulator::streams::scramble;

/// Length of the leases that the service could grant. It is longer than the phase.
const LEASE: Duration = Duration::from_secs(60);
/// Delay of the timer that some writes set. It is often pending when a timeline ends.
const TIMER: Duration = Duration::from_millis(3);
/// Maximum time by which clock corrections may set back the time of day on which the replicas agree
/// (docs/internals/protocol/clusters.md#time-of-day, *Bound*).
const CORRECTION_MAX: Duration = Duration::from_millis(200);

/// The result of a check. The error describes a broken promise.
pub(super) type Checked = Result<(), String>;

/// A service that lists its writes. Each request is the number of a write.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    /// Each write, as (its number, its fencing token).
    lines: Vec<(u64, u64)>,
    hash: u64,
}

/// The reply to a write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Appended {
    write: u64,
    /// Position of the write in the ledger.
    position: usize,
    /// Index of the entry, which the client takes from its reply.
    #[serde(skip)]
    index: LogIndex,
    token: u64,
    seed: u64,
    /// The first fencing token of the timeline (the log of one cluster, up to a restore or
    /// recovery). It identifies the timeline.
    first_token: u64,
    /// Time until a lease of the length [`LEASE`] may begin.
    lease_wait: Duration,
    /// Difference between the agreed time of day and log time.
    offset: Duration,
}

impl Ledger {
    /// Returns the numbers of all writes, in their order.
    pub(super) fn writes(&self) -> Vec<u64> {
        self.lines.iter().map(|(write, _)| *write).collect()
    }
}

impl StateMachine for Ledger {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let Ok(write) = decode::<u64>(request) else {
            return;
        };
        let token = context.token();
        let timeline = context.timeline();
        reply.write(&encode(&Appended {
            write,
            position: self.lines.len(),
            index: 0,
            token,
            seed: context.seed(),
            first_token: timeline.first_token(),
            lease_wait: timeline.earlier_leases_end(LEASE).since(context.now()),
            offset: Duration::from_nanos(
                context
                    .wall_clock()
                    .as_nanos()
                    .saturating_sub(context.now().as_nanos()),
            ),
        }));
        self.lines.push((write, token));
        self.hash = scramble(self.hash ^ write) ^ token;
        if write.is_multiple_of(3) {
            _ = context.set_timer(0, context.now() + TIMER);
        }
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.hash = scramble(self.hash ^ context.token()) ^ context.seed();
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn state_hash(&self) -> Option<u64> {
        Some(self.hash)
    }

    fn snapshot(&self) -> Vec<u8> {
        // The zeros give a backup a second chunk.
        [&[0; CHUNK_LEN][..], &encode(self)[..]].concat()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        *self = decode(snapshot.get(CHUNK_LEN..).unwrap_or_default())?;
        Ok(())
    }
}

/// Records the replies that the clients have got, and checks them against backups and replicas. See
/// the [module](self).
#[derive(Debug)]
pub(super) struct Audit {
    /// All timelines so far; each restore or recovery begins a new timeline. The last is the
    /// current timeline.
    timelines: Vec<Timeline>,
    clients: Vec<Client>,
    /// The seeds of all acknowledged writes.
    seeds: BTreeSet<u64>,
    /// The last entry that a node of the previous timeline has executed.
    previous_end: LogIndex,
}

#[derive(Debug, Default)]
struct Timeline {
    /// The writes that this timeline has taken over from earlier timelines, with which its ledger
    /// begins.
    inherited: Vec<u64>,
    /// The acknowledged writes after `inherited` that a recovery must keep, by position in the
    /// ledger. The recovery may keep more. `None` if `inherited` has all writes from earlier
    /// timelines.
    recovered: Option<BTreeMap<usize, u64>>,
    /// Time at which the previous timeline has ended.
    follows_at: Instant,
    /// The replies for the writes that this timeline has acknowledged, by position in the ledger.
    replies: BTreeMap<usize, Appended>,
    /// The largest difference between the time of day and log time, since an operator last
    /// confirmed the clocks.
    offset: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Client {
    /// Number of the timeline that last answered this client; `None` before its first reply.
    timeline: Option<usize>,
    /// Whether the client has learned, since its last reply, that its session has ended.
    is_told: bool,
}

impl Audit {
    /// Creates an audit for `clients` clients, starting with the cluster's first timeline.
    pub(super) fn new(clients: usize) -> Self {
        Self {
            timelines: vec![Timeline::default()],
            clients: vec![Client::default(); clients],
            seeds: BTreeSet::new(),
            previous_end: 0,
        }
    }

    /// Returns the number of the current timeline, which is the number of restores and recoveries
    /// so far.
    pub(super) fn present(&self) -> usize {
        self.timelines.len() - 1
    }

    /// Returns whether the present timeline has answered a client.
    pub(super) fn has_answered(&self, client: usize) -> bool {
        self.clients[client].timeline == Some(self.present())
    }

    /// Returns the length of the ledger up to the last write that the current timeline has
    /// acknowledged.
    pub(super) fn acknowledged(&self) -> usize {
        self.timelines[self.present()]
            .replies
            .last_key_value()
            .map_or(0, |(position, _)| position + 1)
    }

    /// Ends the present timeline, and begins one from a backup of `writes`.
    pub(super) fn restore(&mut self, now: Instant, writes: Vec<u64>) {
        self.timelines.push(Timeline {
            inherited: writes,
            follows_at: now,
            ..Timeline::default()
        });
    }

    /// Ends the current timeline, and begins a new timeline from a surviving node that has the log
    /// entries up to index `kept`.
    pub(super) fn recover(&mut self, now: Instant, kept: LogIndex) {
        let Timeline {
            inherited, replies, ..
        } = &self.timelines[self.present()];
        let kept = replies.values().filter(|appended| appended.index <= kept);
        let recovered = kept
            .map(|appended| (appended.position, appended.write))
            .collect();
        self.restore(now, inherited.clone());
        self.present_mut().recovered = Some(recovered);
    }

    /// Records the last entry that a node of the previous timeline has executed. A node that was
    /// left behind may still learn from a late datagram that an entry is committed.
    pub(super) fn set_previous_end(&mut self, last: LogIndex) {
        self.previous_end = last;
    }

    /// Records that an operator has confirmed the clocks, so the time of day may have gone back.
    pub(super) fn accept_time(&mut self) {
        self.present_mut().offset = Duration::ZERO;
    }

    /// Records that a client has learnt of the end of its session.
    pub(super) fn session_ended(&mut self, client: usize) {
        self.clients[client].is_told = true;
    }

    /// Checks the completion of a write, which its client has got at the time `now`.
    pub(super) fn completed(
        &mut self,
        now: Instant,
        client: usize,
        write: u64,
        completion: &Completion,
    ) -> Checked {
        let appended = match &completion.outcome {
            Outcome::ClusterReplaced if self.present() > 0 && !self.has_answered(client) => {
                return Ok(());
            }
            Outcome::Ok(reply) => decode::<Appended>(reply)
                .ok()
                .filter(|appended| appended.write == write),
            _ => None,
        };
        let appended = appended
            .ok_or_else(|| format!("write {write} has ended as {:?}", completion.outcome))?;
        let appended = Appended {
            index: completion.entry_index.unwrap_or(LogIndex::MAX),
            ..appended
        };
        let is_its = |timeline: &Timeline| timeline.first_token() == Some(appended.first_token);
        let number = self
            .timelines
            .iter()
            .position(is_its)
            .unwrap_or(self.present());
        let before = std::mem::replace(
            &mut self.clients[client],
            Client {
                timeline: Some(number),
                is_told: false,
            },
        );
        if before
            .timeline
            .is_some_and(|timeline| timeline > number || timeline < number && !before.is_told)
        {
            return Err(format!(
                "timeline {number} answers client {client}, which takes it for {:?}",
                before.timeline
            ));
        }
        if number < self.present() && appended.index > self.previous_end {
            return Err(format!(
                "timeline {number} acknowledges entry {}, which it has not executed",
                appended.index
            ));
        }
        self.timelines[number]
            .add(now, appended)
            .map_err(|what| format!("timeline {number} {what}"))?;
        if !self.seeds.insert(appended.seed) {
            return Err(format!("write {write} has the seed of an earlier one"));
        }
        let tokens: Vec<_> = self.timelines.iter().filter_map(Timeline::tokens).collect();
        match tokens.windows(2).find(|two| two[1].0 <= two[0].1) {
            Some(two) => Err(format!(
                "a timeline has the token {}, but an earlier one had {}",
                two[1].0, two[0].1
            )),
            None => Ok(()),
        }
    }

    /// Checks the `writes` in a backup of the current timeline. The backup must contain the first
    /// `promised` writes, which were acknowledged when it began.
    pub(super) fn check_backup(&self, writes: &[u64], promised: usize) -> Checked {
        let timeline = &self.timelines[self.present()];
        let differs =
            |(position, appended): (&usize, &Appended)| writes[*position] != appended.write;
        if writes.len() < promised
            || !writes.starts_with(&timeline.inherited)
            || timeline.replies.range(..writes.len()).any(differs)
        {
            return Err(format!(
                "a backup has the writes {writes:?}, but must have the first {promised} \
                 acknowledged"
            ));
        }
        Ok(())
    }

    /// Checks the ledger of a replica that has caught up, while no write is in flight.
    pub(super) fn check_replica(&mut self, ledger: &Ledger) -> Checked {
        let writes = ledger.writes();
        let number = self.present();
        let timeline = self.present_mut();
        if let Some(kept) = timeline.recovered.take() {
            let first_token = timeline.first_token().unwrap_or(u64::MAX);
            let earlier = &writes[..ledger
                .lines
                .partition_point(|(_, token)| *token < first_token)];
            let is_lost = |(position, write): (&usize, &u64)| earlier.get(*position) != Some(write);
            if !earlier.starts_with(&timeline.inherited) || kept.iter().any(is_lost) {
                return Err(format!(
                    "timeline {number} begins with {earlier:?}, but its survivor had {kept:?}"
                ));
            }
            timeline.inherited = earlier.to_vec();
        }
        let own = timeline.replies.values().map(|appended| appended.write);
        let expected: Vec<u64> = timeline.inherited.iter().copied().chain(own).collect();
        if writes == expected {
            Ok(())
        } else {
            Err(format!(
                "timeline {number} has {writes:?} instead of {expected:?}"
            ))
        }
    }

    fn present_mut(&mut self) -> &mut Timeline {
        self.timelines
            .last_mut()
            .expect("there is a first timeline")
    }
}

impl Timeline {
    /// Returns the first fencing token of this timeline, or `None` if it has not answered any
    /// client yet.
    fn first_token(&self) -> Option<u64> {
        Some(self.replies.first_key_value()?.1.first_token)
    }

    /// Returns the lowest and the highest token that clients have got.
    fn tokens(&self) -> Option<(u64, u64)> {
        Some((
            self.replies.first_key_value()?.1.token,
            self.replies.last_key_value()?.1.token,
        ))
    }

    /// Checks and records a reply that has arrived at `now`. The error text lacks its subject,
    /// which is this timeline.
    fn add(&mut self, now: Instant, appended: Appended) -> Checked {
        let Appended {
            write,
            position,
            lease_wait,
            offset,
            ..
        } = appended;
        if now + lease_wait < self.follows_at + LEASE {
            return Err(format!(
                "would grant a lease of {LEASE:?} in {lease_wait:?}, while an earlier one may last"
            ));
        }
        let is_newest = self.replies.range(position..).next().is_none();
        if is_newest && offset + CORRECTION_MAX < self.offset {
            return Err(format!(
                "has a time of day that falls {:?} behind log time",
                self.offset - offset
            ));
        }
        self.offset = self.offset.max(offset);
        match self.replies.insert(position, appended) {
            Some(other) => Err(format!(
                "has the writes {} and {write} at position {position}",
                other.write
            )),
            None => Ok(()),
        }
    }
}
