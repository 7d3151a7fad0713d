//! The service for the [timelines](super::timelines) phase, and an audit of its replies.
//!
//! A [`Ledger`] appends each write's number to a list. The [`Audit`] compares the clients' replies
//! with the lists in backups and replicas, to check the guarantees in
//! docs/internals/protocol/clusters.md#timelines:
//!
//! - A restored timeline starts with its backup's list, and a recovered one with every acknowledged
//!   write that the surviving node had.
//! - After that, it contains exactly the writes that it acknowledged, so no write to a replaced
//!   cluster takes effect in its successor.
//! - A replaced cluster only acknowledges writes that one of its own nodes executed.
//! - A client learns that its session has ended before another timeline answers it.
//! - A timeline's fencing tokens are higher than those of all earlier timelines, including the
//!   tokens of its first callbacks. With clocks that are behind, they still exceed its backup's.
//! - No seed ever repeats.
//! - No lease starts while one from the previous timeline may still be held.
//! - The agreed time of day keeps pace with log time, unless an operator sets it back.
//! - A timeline's first entry advances log time to the present, and the gap isn't counted again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::table::Table;
use hovercraft_core::service::{BoxError, decode, encode};
use hovercraft_core::snapshot::CHUNK_LEN;
use hovercraft_core::{
    Class, ClientId, Context, LogIndex, QueryContext, Reply, SessionEnd, StateMachine, UnixTime,
};
use r2p2::Instant;
use r2p2::client::{Completion, Outcome};
use serde::{Deserialize, Serialize};

use simulator::streams::scramble;

/// Duration of a hypothetical lease. Longer than the phase.
const LEASE: Duration = Duration::from_secs(60);
/// Delay of the timer that some writes set, so that one is often pending when a timeline ends.
const TIMER: Duration = Duration::from_millis(3);
/// How far clock corrections may set back the agreed time of day. See
/// docs/internals/protocol/clusters.md#time-of-day.
const CORRECTION_MAX: Duration = Duration::from_millis(200);

/// The error describes the violated guarantee.
pub(super) type Checked = Result<(), String>;

/// A service that records its writes. A request is just the write's number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    /// The number and fencing token of each write.
    lines: Vec<(u64, u64)>,
    hash: u64,
    /// Each write's token once more, if the phase has tables.
    table: Option<Table<u64, u64>>,
    /// The agreed time of day in the timeline's first entry, which ends the old sessions.
    began_on: UnixTime,
    /// The agreed time of day in the last write.
    written_on: UnixTime,
    /// The token of the last call.
    token: u64,
    /// The last entry that ended sessions, and the token of its first callback.
    closing: (LogIndex, u64),
}

/// The reply to a write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Appended {
    write: u64,
    position: usize,
    /// Filled in from the client's completion.
    #[serde(skip)]
    index: LogIndex,
    token: u64,
    seed: u64,
    /// The timeline's first fencing token, which identifies it.
    first_token: u64,
    /// Time until a [`LEASE`] may start.
    lease_wait: Duration,
    /// Agreed time of day minus log time.
    offset: Duration,
}

impl Ledger {
    pub(super) fn new(has_table: bool) -> Self {
        Self {
            table: has_table.then(Table::default),
            ..Self::default()
        }
    }

    /// Returns the numbers of all writes, in order.
    pub(super) fn writes(&self) -> Vec<u64> {
        self.lines.iter().map(|(write, _)| *write).collect()
    }

    /// Checks the step in log time of a timeline that started between the true times `earliest` and
    /// `now`. No correction precedes its first entry, so only the step can have moved the clock.
    pub(super) fn check_step(&self, earliest: UnixTime, now: UnixTime) -> Checked {
        let Self {
            began_on,
            written_on,
            ..
        } = *self;
        if earliest.since(began_on) > CORRECTION_MAX || written_on.since(now) > CORRECTION_MAX {
            return Err(format!(
                "log time must advance to the present, but a timeline that ran from {earliest} to \
                 {now} saw the times {began_on} to {written_on}"
            ));
        }
        Ok(())
    }

    fn record_token(&mut self, token: u64) {
        assert!(
            token > self.token,
            "the token {token} follows {}",
            self.token
        );
        self.token = token;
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
        self.record_token(token);
        // Every timeline but the first begins by ending the sessions that it has inherited.
        assert!(
            self.closing.0 == 0 || self.closing.1 >= timeline.first_token(),
            "a session ended with a token of the previous timeline"
        );

        let offset = context
            .wall_clock()
            .as_nanos()
            .saturating_sub(context.now().as_nanos());
        reply.write(&encode(&Appended {
            write,
            position: self.lines.len(),
            index: 0,
            token,
            seed: context.seed(),
            first_token: timeline.first_token(),
            lease_wait: timeline.earlier_leases_end(LEASE).since(context.now()),
            offset: Duration::from_nanos(offset),
        }));

        self.lines.push((write, token));
        if let Some(table) = &mut self.table {
            table.put(&write, &token);
            let (earlier, token) = self.lines[scramble(write) as usize % self.lines.len()];
            assert_eq!(table.get(&earlier), Some(token), "the table has lost a row");
        }
        self.written_on = context.wall_clock();
        self.hash = scramble(self.hash ^ write) ^ token;
        if write.is_multiple_of(3) {
            _ = context.set_timer(0, context.now() + TIMER);
        }
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.record_token(context.token());
        self.hash = scramble(self.hash ^ context.token()) ^ context.seed();
    }

    fn session_closed(&mut self, _: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.record_token(context.token());
        if self.closing.0 != context.index() {
            self.closing = (context.index(), context.token());
        }
        // The step in log time expires the sessions of an old backup before they can be evicted.
        if matches!(reason, SessionEnd::Evicted | SessionEnd::Expired) {
            self.began_on = context.wall_clock();
        }
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn state_hash(&self) -> Option<u64> {
        Some(self.hash ^ self.table.as_ref().map_or(0, Table::state_hash))
    }

    fn snapshot(&self) -> Vec<u8> {
        // Pad the snapshot so that a backup spans two chunks.
        [&[0; CHUNK_LEN][..], &encode(self)[..]].concat()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        *self = decode(snapshot.get(CHUNK_LEN..).unwrap_or_default())?;
        Ok(())
    }
}

/// Checks the clients' replies against backups and replicas. See the [module](self) documentation.
#[derive(Debug)]
pub(super) struct Audit {
    /// Oldest first, ending with the current one.
    timelines: Vec<Timeline>,
    clients: Vec<Client>,
    /// The seeds of all acknowledged writes.
    seeds: BTreeSet<u64>,
    /// The last entry executed by any node of the previous timeline.
    previous_end: LogIndex,
}

#[derive(Debug, Default)]
struct Timeline {
    /// The writes taken over from earlier timelines.
    inherited: Vec<u64>,
    /// Acknowledged writes that a recovery must keep, by position; it may keep more. `None` once
    /// `inherited` is complete.
    recovered: Option<BTreeMap<usize, u64>>,
    /// When the previous timeline ended.
    follows_at: Instant,
    /// Acknowledged writes, by position.
    replies: BTreeMap<usize, Appended>,
    /// The largest [`Appended::offset`] since an operator last confirmed the clocks.
    offset: Duration,
    /// Whether the clocks were behind when it began, so that it may repeat the lost end's tokens.
    is_behind: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Client {
    /// The timeline that last answered this client.
    timeline: Option<usize>,
    /// Whether it has learned since then that its session ended.
    saw_session_end: bool,
}

impl Audit {
    pub(super) fn new(clients: usize) -> Self {
        Self {
            timelines: vec![Timeline::default()],
            clients: vec![Client::default(); clients],
            seeds: BTreeSet::new(),
            previous_end: 0,
        }
    }

    /// The current timeline's index, which is the number of restores and recoveries so far.
    pub(super) fn current(&self) -> usize {
        self.timelines.len() - 1
    }

    /// Whether the current timeline has answered `client`.
    pub(super) fn has_answered(&self, client: usize) -> bool {
        self.clients[client].timeline == Some(self.current())
    }

    /// Returns the ledger's length up to the current timeline's last acknowledged write.
    pub(super) fn acknowledged(&self) -> usize {
        self.timelines[self.current()]
            .replies
            .last_key_value()
            .map_or(0, |(position, _)| position + 1)
    }

    /// Starts a new timeline from a backup that contains `writes`.
    pub(super) fn restore(&mut self, now: Instant, writes: Vec<u64>) {
        self.timelines.push(Timeline {
            inherited: writes,
            follows_at: now,
            ..Timeline::default()
        });
    }

    /// Starts a new timeline from a surviving node whose log reaches index `kept`.
    pub(super) fn recover(&mut self, now: Instant, kept: LogIndex) {
        let Timeline {
            inherited, replies, ..
        } = &self.timelines[self.current()];
        let kept = replies.values().filter(|appended| appended.index <= kept);
        let recovered = kept
            .map(|appended| (appended.position, appended.write))
            .collect();
        self.restore(now, inherited.clone());
        self.current_mut().recovered = Some(recovered);
    }

    /// Can change after a recovery, because a delayed datagram may still tell an abandoned node
    /// that an entry is committed.
    pub(super) fn set_previous_end(&mut self, last: LogIndex) {
        self.previous_end = last;
    }

    /// Records that an operator confirmed the clocks, which may set the time of day back.
    pub(super) fn accept_time(&mut self) {
        self.current_mut().offset = Duration::ZERO;
    }

    /// Records that the current timeline begins with clocks that are behind.
    pub(super) fn set_behind(&mut self) {
        self.current_mut().is_behind = true;
    }

    /// Whether the current timeline began with clocks that are behind.
    pub(super) fn is_behind(&self) -> bool {
        self.timelines[self.current()].is_behind
    }

    /// Records that a client learned that its session ended.
    pub(super) fn session_ended(&mut self, client: usize) {
        self.clients[client].saw_session_end = true;
    }

    /// Checks a write's completion, which its client received at `now`.
    pub(super) fn completed(
        &mut self,
        now: Instant,
        client: usize,
        write: u64,
        completion: &Completion,
    ) -> Checked {
        let appended = match &completion.outcome {
            Outcome::ClusterReplaced if self.current() > 0 && !self.has_answered(client) => {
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

        let is_source = |timeline: &Timeline| timeline.first_token() == Some(appended.first_token);
        let number = self
            .timelines
            .iter()
            .position(is_source)
            .unwrap_or(self.current());
        self.check_client(client, number)?;
        if number < self.current() && appended.index > self.previous_end {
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
        self.check_tokens()
    }

    /// Checks that a client only moves on to a later timeline, and only after seeing its session
    /// end.
    fn check_client(&mut self, client: usize, number: usize) -> Checked {
        let current = Client {
            timeline: Some(number),
            saw_session_end: false,
        };
        let before = std::mem::replace(&mut self.clients[client], current);
        let Some(previous) = before.timeline else {
            return Ok(());
        };

        if previous > number || previous < number && !before.saw_session_end {
            return Err(format!(
                "timeline {number} answered client {client}, which expected timeline {previous}"
            ));
        }
        Ok(())
    }

    fn check_tokens(&self) -> Checked {
        let on_time = self.timelines.iter().filter(|timeline| !timeline.is_behind);
        let ranges: Vec<_> = on_time.filter_map(Timeline::tokens).collect();
        for pair in ranges.windows(2) {
            let earlier = pair[0].end();
            let later = pair[1].start();
            if later <= earlier {
                return Err(format!(
                    "a timeline has the token {later}, but an earlier one had {earlier}"
                ));
            }
        }
        Ok(())
    }

    /// Checks a backup of the current timeline, which must include the `promised` writes
    /// acknowledged before it started.
    pub(super) fn check_backup(&self, writes: &[u64], promised: usize) -> Checked {
        let timeline = &self.timelines[self.current()];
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

    /// Checks the ledger of an up-to-date replica, while no write is in flight.
    pub(super) fn check_replica(&mut self, ledger: &Ledger) -> Checked {
        let writes = ledger.writes();
        let number = self.current();
        let timeline = self.current_mut();
        if let Some(kept) = timeline.recovered.take() {
            let first_token = timeline.first_token().unwrap_or(u64::MAX);
            let earlier_len = ledger
                .lines
                .partition_point(|(_, token)| *token < first_token);
            let earlier = &writes[..earlier_len];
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
        if writes != expected {
            return Err(format!(
                "timeline {number} has {writes:?} instead of {expected:?}"
            ));
        }
        Ok(())
    }

    fn current_mut(&mut self) -> &mut Timeline {
        self.timelines
            .last_mut()
            .expect("there is a first timeline")
    }
}

impl Timeline {
    /// Unknown until the timeline has answered a client.
    fn first_token(&self) -> Option<u64> {
        Some(self.replies.first_key_value()?.1.first_token)
    }

    /// The range of tokens that clients have received.
    fn tokens(&self) -> Option<RangeInclusive<u64>> {
        let (_, first) = self.replies.first_key_value()?;
        let (_, last) = self.replies.last_key_value()?;
        Some(first.token..=last.token)
    }

    /// Checks and records a reply. The caller prefixes the error with the timeline's name.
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
