//! Detects and repairs replicas whose state differs, for example because of a bug in the service.
//!
//! Replicas compare hashes of their state. The log determines when the state is hashed, so all
//! replicas hash it at the same indexes. Each node sends its latest hash to the others, and uses
//! theirs only to decide whether its own state is wrong.
//!
//! A node has *diverged* if a quorum agrees on a different hash. It still votes and acknowledges,
//! but sends no replies, events or snapshots until it has been repaired from a peer's snapshot. If
//! the quorum runs a different build, the diverged node may hold the last correct state. Its repair
//! is then *held* until an operator decides, or until a quorum runs the same build.
//!
//! If no hash has a quorum, the replicas are in a *dispute*, and only the leader answers. Once
//! every voter has reported, and all run the same build, the followers *adopt* the leader's state:
//! they count as diverged if their hash differs from its hash. In other cases, an operator can tell
//! them to *defer* to the leader, which has the same effect.
//!
//! The hashes of a service's plain fields are compared in the same way, but as a [`Series`] of
//! their own, because a large state has them at only a few indexes.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::field_schedule::FieldSchedule;
use crate::Format;
use crate::applier::Work;
use crate::applier::digests::{FieldDigest, StateDigest, StateDigests, Verdict};
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{FieldHash, Message, StateHash};
use crate::node::context::Context;
use crate::node::output::status::DivergenceReport;
use crate::node::output::{ChangedReplies, DisputeRole, Outbox, StopReason};
use crate::storage::hashes::Outcome;

/// Interval between state hashes, in log time. Not configurable, because all nodes must agree on
/// it.
const HASH_PERIOD: Duration = Duration::from_millis(250);

/// How long to wait for more hashes before reporting that no quorum agrees.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between repairs, so that a replica that keeps diverging doesn't keep the others
/// busy with snapshots.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Divergence {
    config: Arc<NodeConfig>,
    /// The hashes of the replies, and of the tables or the service's own.
    running: Series,
    /// The hashes of the plain fields, each in the place of a reply hash.
    fields: Series,
    field_status: FieldStatus,
    field_schedule: FieldSchedule,
    period_end: Instant,
    last_requested: LogIndex,
    next_send_at: Instant,
    dispatched_at_last_send: LogIndex,
    confirmed_hash: Option<StateHash>,
    has_unstored_hash: bool,
    diverged_at: Option<LogIndex>,
    is_repair_held: bool,
    is_silent: bool,
    is_deferring: bool,
    adoption: Adoption,
    has_state_to_set_aside: bool,
    settled_at: LogIndex,
    difference: Option<DivergenceReport>,
    installed_snapshot: LogIndex,
    replay_mismatch: Option<ReplayMismatch>,
    trusted_from: LogIndex,
    next_repair_at: Instant,
}

/// One kind of hash from all members, and how far they agree.
#[derive(Debug, Default)]
struct Series {
    digests: StateDigests,
    first_uncompared: LogIndex,
    confirmed: LogIndex,
    dispute: Option<Dispute>,
    /// Where the dispute began, once it has been reported.
    disputed_at: Option<LogIndex>,
}

impl Series {
    fn deadlock(&self, me: MemberId, raft: &Consensus) -> Option<LogIndex> {
        self.digests
            .deadlock(me, self.first_uncompared, raft.membership())
    }

    fn end_dispute(&mut self) {
        self.dispute = None;
        self.disputed_at = None;
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Running,
    Fields,
}

#[derive(Clone, Copy, Debug)]
struct Dispute {
    since: Instant,
    index: LogIndex,
}

#[derive(Debug, Default)]
struct FieldStatus {
    /// Whether this build may have fields to compare.
    is_supported: bool,
    /// Whether it had none when it last looked.
    is_absent: bool,
    /// Whether a quorum has confirmed the last hash that was judged.
    is_confirmed: bool,
    /// Whether the log is known to have left format 1.
    is_binding: bool,
    /// Our last hash in format 1. Differences up to here are only reported.
    last_advisory: LogIndex,
    differs_at: Option<LogIndex>,
    /// The newest hash that is fit to be stored, with its index.
    storable: Option<(LogIndex, u64)>,
    stored_at: LogIndex,
    at_stop: HashAtStop,
}

/// The progress of the last hash of the fields before a shutdown.
#[derive(Clone, Copy, Debug, Default)]
enum HashAtStop {
    #[default]
    NotRequested,
    Requested(LogIndex),
    Computed(StateHash),
    Done,
}

/// How far a follower has come in taking the leader's state without an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Adoption {
    None,
    Fetching,
    /// It has ended, but no quorum has agreed since.
    Unconfirmed,
}

#[derive(Clone, Copy, Debug)]
struct ReplayMismatch {
    changed: ChangedReplies,
    /// When to stop the node if no member can supply a state.
    deadline: Instant,
}

impl Divergence {
    pub(crate) fn diverged_at(&self) -> Option<LogIndex> {
        self.diverged_at
    }

    pub(crate) fn is_repair_held(&self) -> bool {
        self.is_repair_held
    }

    pub(crate) fn has_confirmed_hash(&self) -> bool {
        self.confirmed_hash.is_some()
    }

    pub(crate) fn confirmed_hash(&self) -> Option<StateHash> {
        self.confirmed_hash
    }

    pub(crate) fn disputed_at(&self) -> Option<LogIndex> {
        self.running.disputed_at.or(self.fields.disputed_at)
    }

    /// Whether we leave all replies to the leader, because of a dispute.
    #[inline]
    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent
    }

    /// Where our plain fields differ from another replica's, while that is only reported.
    pub(crate) fn fields_differ_at(&self) -> Option<LogIndex> {
        self.field_status.differs_at
    }

    /// Whether the cluster must stay in format 1, because no quorum is known to have our plain
    /// fields. In format 2, a difference would cost some replicas their state.
    pub(crate) fn delays_format_2(&self) -> bool {
        !self.field_status.is_binding && self.awaits_field_confirmation()
    }

    fn has_fields(&self) -> bool {
        self.field_status.is_supported && !self.field_status.is_absent
    }

    fn awaits_field_confirmation(&self) -> bool {
        self.has_fields() && !self.field_status.is_confirmed
    }

    pub(crate) fn is_hashing_for_stop(&self) -> bool {
        matches!(self.field_status.at_stop, HashAtStop::Requested(_))
    }

    pub(crate) fn confirmed(&self) -> LogIndex {
        self.running.confirmed
    }

    /// The last difference detected by this process, even if it was repaired.
    pub(crate) fn difference(&self) -> Option<&DivergenceReport> {
        self.difference.as_ref()
    }

    /// Whether only the leader's state may repair ours.
    pub(crate) fn is_deferring(&self) -> bool {
        self.is_deferring || self.adoption == Adoption::Fetching
    }

    /// The first confirmed index after the last dispute or accepted state, or 0. Replaying from an
    /// earlier state may not reproduce the chosen one.
    pub(crate) fn settled_at(&self) -> LogIndex {
        self.settled_at
    }

    /// Snapshots below this index may contain a diverged state.
    pub(crate) fn trusted_from(&self) -> LogIndex {
        self.trusted_from
    }

    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        let own = config.service.own();
        Self {
            config: Arc::clone(config),
            running: Series::default(),
            fields: Series::default(),
            field_status: FieldStatus {
                is_supported: own.is_typed() && own.format() > Format::FIRST,
                ..FieldStatus::default()
            },
            field_schedule: FieldSchedule::default(),
            period_end: Instant::ZERO,
            last_requested: 0,
            next_send_at: Instant::ZERO,
            dispatched_at_last_send: 0,
            confirmed_hash: None,
            has_unstored_hash: false,
            diverged_at: None,
            is_repair_held: false,
            is_silent: false,
            is_deferring: false,
            adoption: Adoption::None,
            has_state_to_set_aside: false,
            settled_at: 0,
            difference: None,
            installed_snapshot: 0,
            replay_mismatch: None,
            trusted_from: 0,
            next_repair_at: Instant::ZERO,
        }
    }

    pub(super) fn set_format(&mut self, active: Format) {
        self.field_status.is_binding = active > Format::FIRST;
    }

    /// Call this before dispatching, because our role may have changed.
    #[inline]
    pub(super) fn update_dispute_role(&mut self, raft: &Consensus, out: &mut Outbox) {
        let role = match self.disputed_at() {
            None => DisputeRole::None,
            Some(_) if raft.is_leader() => DisputeRole::Answering,
            Some(_) => DisputeRole::Silent,
        };
        self.is_silent = role == DisputeRole::Silent;
        out.set_dispute_role(role);
    }

    /// If `time` starts a new hashing period, returns the highest n for which the period's number
    /// has passed a multiple of 2^n.
    #[inline]
    pub(super) fn advance_period(&mut self, time: Instant) -> Option<u32> {
        if time < self.period_end {
            return None;
        }

        // Periods end at multiples of their length, so that all nodes agree on them.
        let period_nanos = HASH_PERIOD.as_nanos() as u64;
        let previous = (self.period_end.as_nanos() / period_nanos).saturating_sub(1);
        let current = time.as_nanos() / period_nanos;
        self.period_end = Instant::from_nanos((current + 1).saturating_mul(period_nanos));
        Some((previous ^ current).checked_ilog2().unwrap_or(0))
    }

    /// Requests the hashes that are due. `passed` comes from [`Self::advance_period`].
    pub(super) fn request_due(&mut self, dispatched: LogIndex, passed: u32, out: &mut Outbox) {
        let is_urgent = self.awaits_field_confirmation();
        let is_full =
            self.field_status.is_supported && self.field_schedule.is_due(passed, is_urgent);
        self.request(dispatched, is_full, out);
    }

    fn request_digest(&mut self, dispatched: LogIndex, out: &mut Outbox) {
        self.request_due(dispatched, 0, out);
    }

    /// `is_full` includes the plain fields.
    pub(super) fn request(&mut self, dispatched: LogIndex, is_full: bool, out: &mut Outbox) {
        self.last_requested = dispatched;
        if is_full {
            self.field_schedule.record_request(dispatched);
            out.apply(Work::FullDigest);
        } else {
            out.apply(Work::Digest);
        }
    }

    /// Hashes the plain fields before a shutdown. Returns `true` once the hash has been handed out
    /// to be stored, or if there is none.
    ///
    /// This hash needs no confirmation. The other members would have to hash the same entry, which
    /// a busy group has passed by then.
    pub(super) fn store_fields_for_stop(&mut self, dispatched: LogIndex, out: &mut Outbox) -> bool {
        if matches!(self.field_status.at_stop, HashAtStop::NotRequested) {
            let is_needed = self.has_fields()
                && self.field_status.is_binding
                && self.field_status.stored_at < dispatched
                && self.fields.dispute.is_none();
            if !is_needed {
                return true;
            }
            self.field_status.at_stop = HashAtStop::Requested(dispatched);
            self.request(dispatched, true, out);
        }
        matches!(self.field_status.at_stop, HashAtStop::Done)
    }

    /// Lets a stop go ahead without the hash of a state that is about to be replaced.
    pub(super) fn skip_fields_for_stop(&mut self, hashed: LogIndex) {
        if matches!(self.field_status.at_stop, HashAtStop::Requested(index) if index == hashed) {
            self.field_status.at_stop = HashAtStop::Done;
        }
    }

    pub(super) fn request_digest_from(
        &mut self,
        index: LogIndex,
        dispatched: LogIndex,
        out: &mut Outbox,
    ) {
        if self.last_requested < index && index <= dispatched {
            self.request_digest(dispatched, out);
        }
    }

    /// Records our own hash.
    ///
    /// Returns `false` if a snapshot has since replaced the hashed state.
    pub(super) fn record_own_hash(&mut self, hash: StateHash) -> bool {
        if guard!(
            "own-hash-outdated",
            hash.index < self.running.first_uncompared
        ) {
            return false;
        }
        let fields = None;
        self.running
            .digests
            .add(self.config.me, StateHash { fields, ..hash });
        true
    }

    /// Learns from any digest, even of an unverified state, how costly the fields are to hash.
    pub(super) fn measure_fields(&mut self, digest: &StateDigest) {
        self.field_schedule.record_len(match digest.fields {
            FieldDigest::Hashed { len, .. } => len,
            FieldDigest::Absent => 0,
            // Fields can't be hashed until a version is active, so try again soon.
            FieldDigest::Skipped if digest.version == 0 => 0,
            FieldDigest::Skipped => return,
        });
        self.field_status.is_absent = digest.fields == FieldDigest::Absent;
    }

    /// Records the part of our `own` hash that covers the fields, and returns whether there is
    /// anything new to judge.
    pub(super) fn record_own_fields(&mut self, own: StateHash, digest: FieldDigest) -> bool {
        let status = &mut self.field_status;
        let is_for_stop = matches!(status.at_stop, HashAtStop::Requested(index) if index == own.index)
            && digest != FieldDigest::Skipped;
        if is_for_stop {
            status.at_stop = HashAtStop::Done;
        }

        let FieldDigest::Hashed {
            hash, is_binding, ..
        } = digest
        else {
            return false;
        };
        if own.index < self.fields.first_uncompared {
            return false;
        }

        if !is_binding {
            status.last_advisory = own.index;
        } else if is_for_stop {
            status.storable = Some((own.index, hash));
            status.at_stop = HashAtStop::Computed(StateHash { state: None, ..own });
        }
        let (index, build_info) = (own.index, own.build_info);
        self.record_peer_fields(
            self.config.me,
            FieldHash {
                index,
                hash,
                build_info,
            },
        );
        true
    }

    pub(super) fn record_peer_fields(&mut self, from: MemberId, fields: FieldHash) {
        let hash = StateHash {
            index: fields.index,
            replies: fields.hash,
            build_info: fields.build_info,
            ..StateHash::default()
        };
        self.fields.digests.add(from, hash);
    }

    /// Records a peer's hash.
    ///
    /// Returns `false` for index 0, which means that the peer has no hash yet.
    pub(super) fn record_peer_hash(&mut self, from: MemberId, hash: StateHash) -> bool {
        if hash.index == 0 {
            return false;
        }
        self.running.digests.add(from, hash);
        true
    }

    /// Retransmits our latest hash when due, and requests a new one if the group is idle or a peer
    /// has hashed at `dispatched`.
    pub(super) fn retransmit_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        let is_period_over = now >= self.next_send_at;
        // An idle group has no entry to start the next period.
        let is_idle = is_period_over && self.dispatched_at_last_send == dispatched;
        // A member that is shutting down waits for us to confirm its last hash.
        let is_wanted = |series: &Series| {
            let mut newest = members.iter().filter_map(|it| series.digests.newest(*it));
            newest.any(|hash| hash.index == dispatched)
        };

        // A diverged applier gets no work, so it would never deliver the hash.
        if self.diverged_at.is_none() {
            // The switch to format 2 waits for the first hash, if only to learn that there is none.
            let is_first = self.field_schedule.last_requested() == 0 && self.delays_format_2();
            let needs_fields = self.has_fields()
                && dispatched > self.field_schedule.last_requested()
                && (is_first
                    || is_wanted(&self.fields)
                    || is_idle && self.field_schedule.pass_idle_period(dispatched));
            if needs_fields {
                self.request(dispatched, true, out);
            } else if dispatched > self.last_requested && (is_idle || is_wanted(&self.running)) {
                self.request_digest(dispatched, out);
            }
        }
        if !is_period_over {
            return;
        }

        self.send_hash(now, dispatched, members, term, out);
        for series in [&mut self.running, &mut self.fields] {
            series
                .digests
                .retain(|member| member == self.config.me || members.contains(&member));
        }
    }

    /// Uses unicast, so that this also works without multicast.
    pub(super) fn send_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        self.next_send_at = now + HASH_PERIOD;
        self.dispatched_at_last_send = dispatched;

        // The fields go first, so that they're confirmed by the time the other hashes are stored.
        let fields = self.fields.digests.newest(self.config.me).map(|own| {
            Message::FieldHash(FieldHash {
                index: own.index,
                hash: own.replies,
                build_info: own.build_info,
            })
        });
        let running = self.running.digests.newest(self.config.me);
        for message in fields.into_iter().chain(running.map(Message::StateHash)) {
            for peer in members {
                out.send(peer.node(), term, &message);
            }
        }
    }

    /// Quarantines our state if a quorum disagrees with it. Returns our hash and its outcome if
    /// they should be persisted, to check the next replay against.
    pub(super) fn compare_hashes(
        &mut self,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<(StateHash, Outcome)> {
        let me = self.config.me;
        let members = cx.raft.membership();
        // A held repair is released once the other members form a quorum with our build.
        if self.is_repair_held {
            let runs_our_build = |member| {
                self.running
                    .digests
                    .newest(member)
                    .is_some_and(|hash| hash.build_info == self.config.build_info())
            };
            self.is_repair_held =
                !members.is_quorum(|member| member != me && runs_our_build(member));
        }

        if self.diverged_at.is_some() || mutated!(HashesIgnored) {
            return None;
        }

        let held = [Kind::Fields, Kind::Running].map(|kind| self.judge(kind, repair_min, cx));
        self.update_dispute_role(cx.raft, cx.out);
        match held {
            [Some(hash), _] | [_, Some(hash)] => Some((hash, Outcome::Held)),
            [None, None] => Some((self.take_storable()?, Outcome::Confirmed)),
        }
    }

    fn series(&self, kind: Kind) -> &Series {
        match kind {
            Kind::Running => &self.running,
            Kind::Fields => &self.fields,
        }
    }

    fn series_mut(&mut self, kind: Kind) -> &mut Series {
        match kind {
            Kind::Running => &mut self.running,
            Kind::Fields => &mut self.fields,
        }
    }

    /// Returns our hash if it was outvoted, but we keep our state.
    fn judge(
        &mut self,
        kind: Kind,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<StateHash> {
        if self.diverged_at.is_some() {
            return None;
        }

        let me = self.config.me;
        let series = self.series(kind);
        let (index, verdict) =
            series
                .digests
                .verdict(me, series.first_uncompared, cx.raft.membership())?;
        let is_advisory = kind == Kind::Fields && index <= self.field_status.last_advisory;
        if kind == Kind::Fields {
            self.field_status.is_confirmed = matches!(verdict, Verdict::Confirmed(_));
        }

        match verdict {
            Verdict::Confirmed(hash) => self.handle_confirmed(kind, hash),
            Verdict::Disputed if self.awaits_hashes(kind, index, cx) => {}
            _ if is_advisory => self.report_fields(index, repair_min, cx),
            Verdict::Disputed => self.handle_disputed(kind, index, repair_min, cx),
            Verdict::Diverged => {
                self.handle_diverged(kind, index, repair_min, cx);
                // A state that is about to be replaced needs no record. One that we keep must be
                // recognized after a restart, or a snapshot could replace it then.
                if self.is_repair_held {
                    let fields = self.fields.digests.hash_at(me, index);
                    return Some(StateHash {
                        fields: fields.filter(|_| kind == Kind::Fields).map(|it| it.replies),
                        ..*self.running.digests.hash_at(me, index)?
                    });
                }
            }
        }
        None
    }

    /// Returns a hash that is newer or more complete than the last one returned.
    fn take_storable(&mut self) -> Option<StateHash> {
        let status = &mut self.field_status;
        let mut hash = self.confirmed_hash;
        let mut is_new = std::mem::take(&mut self.has_unstored_hash);
        if let HashAtStop::Computed(own) = status.at_stop {
            status.at_stop = HashAtStop::Done;
            hash = hash.filter(|it| it.index == own.index).or(Some(own));
        }

        let mut hash = hash?;
        if let Some((index, fields)) = status.storable
            && index == hash.index
        {
            hash.fields = Some(fields);
            is_new |= status.stored_at < index;
            status.stored_at = index;
        }
        // Storing a hash discards those after it.
        (is_new && hash.index >= status.stored_at).then_some(hash)
    }

    fn handle_confirmed(&mut self, kind: Kind, hash: StateHash) {
        let index = hash.index;
        let was_unsettled = self.series(kind).disputed_at.is_some()
            || self.is_deferring
            || self.adoption != Adoption::None;
        if was_unsettled {
            self.settled_at = self.settled_at.max(index);
        }

        let series = self.series_mut(kind);
        series.confirmed = index;
        series.first_uncompared = index + 1;
        series.end_dispute();

        let status = &mut self.field_status;
        match kind {
            Kind::Running => {
                self.confirmed_hash = Some(hash);
                self.has_unstored_hash = true;
            }
            Kind::Fields => {
                status.differs_at = None;
                if index > status.last_advisory {
                    status.storable = status.storable.max(Some((index, hash.replies)));
                }
            }
        }

        if self.running.dispute.is_none()
            && self.fields.dispute.is_none()
            && status.differs_at.is_none()
        {
            self.is_deferring = false;
            self.adoption = Adoption::None;
        }
    }

    fn handle_diverged(
        &mut self,
        kind: Kind,
        index: LogIndex,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) {
        guard!("state-differs-from-majority");
        let difference = self.describe_difference(kind, index, cx.raft);
        self.is_repair_held = difference.upgrade.is_some() && !self.is_deferring;

        let until = if self.is_repair_held {
            "and keeps its state, which may be the right one"
        } else {
            "until it has fetched a fresh state"
        };
        tracing::error!(
            node = %self.config.me.node(), index, equal_at = self.series(kind).confirmed,
            "the state of this replica differs from that of the majority; it stops serving clients \
             {until}. {difference}"
        );

        self.difference = Some(difference);
        self.quarantine(index, repair_min, cx.out);
    }

    /// Records that the hashes at `index` have no quorum, and returns whether one may soon form.
    fn awaits_hashes(&mut self, kind: Kind, index: LogIndex, cx: &Context<'_>) -> bool {
        let (me, since) = (self.config.me, cx.now);
        let series = self.series_mut(kind);
        let dispute = *series.dispute.get_or_insert(Dispute { since, index });
        cx.now.since(dispute.since) < DISPUTE_TIMEOUT && series.deadlock(me, cx.raft).is_none()
    }

    /// Handles hashes without a quorum.
    fn handle_disputed(
        &mut self,
        kind: Kind,
        newest: LogIndex,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) {
        let (me, members) = (self.config.me, cx.raft.membership());
        let series = self.series_mut(kind);
        let index = series.dispute.map_or(newest, |dispute| dispute.index);
        let deadlock = series.deadlock(me, cx.raft);
        let is_unreported = series.disputed_at.replace(index).is_none();
        // With different builds, only an operator can tell which one behaves as intended.
        let can_adopt = deadlock.is_some_and(|index| {
            let mut hashes = members
                .voters()
                .filter_map(|it| self.series(kind).digests.hash_at(it, index));
            hashes.all(|hash| hash.build_info == self.config.build_info())
        });

        if is_unreported {
            let difference = self.describe_difference(kind, newest, cx.raft);
            let outlook = if can_adopt {
                "the others continue from the leader's state"
            } else {
                "start missing nodes, or choose a state with `cluster accept-state NODE`"
            };
            tracing::error!(
                node = %me.node(), index, equal_at = self.series(kind).confirmed,
                "the states of the replicas differ, and no majority agrees, so only the leader \
                 answers; {outlook}. {difference}"
            );
            self.difference = Some(difference);
        }

        if (self.is_deferring || can_adopt) && self.yield_to_leader(kind, repair_min, cx) {
            // Later states only descend from the leader's, so the first is the one to keep.
            self.has_state_to_set_aside = self.adoption == Adoption::None;
            if !self.is_deferring {
                self.adoption = Adoption::Fetching;
            }
        }
    }

    /// Handles a difference between the plain fields in format 1. The replicas may have had it all
    /// along, so they keep serving.
    fn report_fields(&mut self, index: LogIndex, repair_min: LogIndex, cx: &mut Context<'_>) {
        if self.field_status.differs_at.is_none() {
            self.field_status.differs_at = Some(index);
            let difference = self.describe_difference(Kind::Fields, index, cx.raft);
            tracing::error!(
                node = %self.config.me.node(), index,
                "the service's fields differ between replicas, so clients may get contradictory \
                 answers, and the cluster stays in format 1. Fix the cause, and then choose a \
                 state with `cluster accept-state NODE`. {difference}"
            );
            self.difference = Some(difference);
        }

        if self.is_deferring && self.yield_to_leader(Kind::Fields, repair_min, cx) {
            self.has_state_to_set_aside = true;
        }
    }

    fn describe_difference(
        &self,
        kind: Kind,
        index: LogIndex,
        raft: &Consensus,
    ) -> DivergenceReport {
        let (me, series) = (self.config.me, self.series(kind));
        let Some((member, build)) = series
            .digests
            .find_other_build(me, index, raft.membership())
        else {
            return DivergenceReport::unexplained(series.confirmed + 1);
        };

        // Our build can't have caused a difference before the snapshot that it started from.
        let equal_at = series.confirmed.max(self.installed_snapshot);
        let ours = (me.node(), self.config.build_info());
        DivergenceReport::by_upgrade(equal_at + 1, ours, (member.node(), build))
    }

    pub(super) fn defer(&mut self) {
        self.is_deferring = true;
    }

    pub(super) fn release_repair(&mut self) {
        self.is_repair_held = false;
    }

    /// If the leader's hash differs from ours, abandons our state in order to fetch the leader's,
    /// and returns `true`.
    fn yield_to_leader(&mut self, kind: Kind, repair_min: LogIndex, cx: &mut Context<'_>) -> bool {
        let raft = cx.raft;
        let Some(leader) = raft.other_leader() else {
            return false;
        };

        let Some(index) = self
            .series(kind)
            .digests
            .newest_difference(self.config.me, leader)
        else {
            return false;
        };
        // Ignore hashes from earlier terms. The leader may have abandoned that state, and then two
        // replicas could wait for each other's.
        if guard!(
            "leader-hash-of-earlier-term",
            raft.log().term_at(index) != Some(raft.term())
        ) {
            return false;
        }

        tracing::warn!(
            node = %self.config.me.node(), leader = %leader.node(), index,
            "this replica gives up its state, and fetches the leader's"
        );
        // Only a hash at a new index ends the dispute, so require a snapshot past our last hash.
        self.quarantine(index, repair_min.max(self.last_requested + 1), cx.out);
        true
    }

    pub(super) fn take_state_to_set_aside(&mut self) -> bool {
        std::mem::take(&mut self.has_state_to_set_aside)
    }

    /// Returns to our own state if we were adopting the leader's. Call this if we lead now, and no
    /// follower executes the log.
    ///
    /// No quorum has rejected that state. The former leader may be gone, or outvoted by hashes that
    /// arrived late, and then no replica would have a state to offer.
    pub(super) fn cancel_adoption(&mut self, out: &mut Outbox) -> bool {
        if self.adoption != Adoption::Fetching {
            return false;
        }

        tracing::warn!(
            node = %self.config.me.node(),
            "this replica was elected before it had the former leader's state, and keeps its own"
        );
        self.adoption = Adoption::Unconfirmed;
        self.diverged_at = None;
        // Hashes from before the election could still outvote us.
        for series in [&mut self.running, &mut self.fields] {
            series.first_uncompared = self.last_requested + 1;
        }
        out.withhold_work(false);
        true
    }

    pub(super) fn handle_replay_match(&mut self, index: LogIndex) {
        self.running.confirmed = self.running.confirmed.max(index);
    }

    /// For a diverged state that the replay has reproduced after a restart.
    pub(super) fn resume_hold(&mut self, index: LogIndex, repair_min: LogIndex, out: &mut Outbox) {
        let difference =
            DivergenceReport::before_restart(self.confirmed().max(self.installed_snapshot) + 1);
        tracing::error!(
            node = %self.config.me.node(), index,
            "this replica is not serving clients, and keeps its state, which may be the right one. \
             {difference}"
        );

        self.difference = Some(difference);
        self.is_repair_held = true;
        self.quarantine(index, repair_min, out);
    }

    /// Quarantines a state whose replay produced different replies with the same build.
    pub(super) fn handle_replay_mismatch(
        &mut self,
        now: Instant,
        changed: ChangedReplies,
        repair_min: LogIndex,
        out: &mut Outbox,
    ) {
        tracing::error!(
            node = %self.config.me.node(),
            "this replica is trying to fetch a fresh state, because {changed}"
        );

        self.replay_mismatch = Some(ReplayMismatch {
            changed,
            deadline: now + DISPUTE_TIMEOUT,
        });
        self.difference = Some(DivergenceReport::unexplained(changed.equal_at() + 1));
        self.quarantine(changed.index(), repair_min, out);
    }

    /// Stops the node after a replay mismatch if no member can supply a state in time.
    ///
    /// After a replay mismatch, any member that has sent us a hash can supply a state, because
    /// members only share the hashes of verified states.
    pub(super) fn stop_if_unrepairable(
        &self,
        now: Instant,
        members: &[MemberId],
        out: &mut Outbox,
    ) {
        let Some(ReplayMismatch { changed, deadline }) = self.replay_mismatch else {
            return;
        };

        let is_overdue = now >= deadline || members.is_empty();
        let has_sent_hash = |member: &MemberId| self.running.digests.newest(*member).is_some();
        if is_overdue && !members.iter().any(has_sent_hash) {
            out.stop(StopReason::ChangedReplies(changed));
        }
    }

    /// Gives up a state that can't follow what the cluster has decided about the entry at `index`.
    pub(super) fn abandon_state(
        &mut self,
        index: LogIndex,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) {
        guard!("failure-not-shared");
        tracing::warn!(
            node = %self.config.me.node(), index,
            "a call of this entry has failed on some members but not on others, so this replica \
             stops serving clients until it has fetched the state of one that had the other outcome"
        );
        // The cause is known, and the caller may keep repeating it until a rollout has finished.
        self.next_repair_at = cx.now;
        cx.counters().states_abandoned += 1;
        self.distrust_state(index, repair_min, cx.out);
    }

    /// Like [`distrust_state`](Self::distrust_state), for a difference that an operator must
    /// explain.
    fn quarantine(&mut self, index: LogIndex, repair_min: LogIndex, out: &mut Outbox) {
        out.counters_mut().states_diverged += 1;
        self.distrust_state(index, repair_min, out);
    }

    /// Stops using a state that diverged at `index`. Only snapshots from `repair_min` on may
    /// replace it.
    fn distrust_state(&mut self, index: LogIndex, repair_min: LogIndex, out: &mut Outbox) {
        verify!(
            repair_min >= index,
            "a snapshot from before the difference repairs nothing"
        );

        self.diverged_at = Some(index);
        self.end_disputes();
        // With this further reason to distrust our state, we must not return to it.
        self.end_adoption();
        self.trusted_from = repair_min;
        out.withhold_work(true);
    }

    fn end_adoption(&mut self) {
        if self.adoption == Adoption::Fetching {
            self.adoption = Adoption::Unconfirmed;
        }
    }

    fn end_disputes(&mut self) {
        self.running.end_dispute();
        self.fields.end_dispute();
        self.field_status.differs_at = None;
    }

    pub(super) fn can_repair(&self, now: Instant) -> bool {
        now >= self.next_repair_at
    }

    pub(super) fn begin_repair(&mut self, now: Instant) {
        self.next_repair_at = now + REPAIR_INTERVAL_MIN;
    }

    /// Discards our hashes and ends any divergence, because the snapshot at `index` replaces our
    /// state.
    pub(super) fn handle_state_replaced(&mut self, index: LogIndex, out: &mut Outbox) {
        let me = self.config.me;
        for series in [&mut self.running, &mut self.fields] {
            series.digests.retain(|member| member != me);
            series.first_uncompared = series.first_uncompared.max(self.last_requested + 1);
        }
        self.end_disputes();
        self.field_status.is_confirmed = false;
        self.end_adoption();
        self.replay_mismatch = None;
        self.installed_snapshot = index;
        self.is_repair_held = false;

        if self.diverged_at.take().is_some() {
            tracing::warn!(
                node = %me.node(), index,
                "this replica is continuing from another member's state"
            );
            out.counters_mut().states_repaired += 1;
            out.withhold_work(false);
        }
    }

    /// Resumes using a diverged state, because an operator has made this node the only member.
    pub(super) fn accept(&mut self, out: &mut Outbox) {
        let fresh = Self::new(&self.config);
        if let Some(index) = std::mem::replace(self, fresh).diverged_at {
            tracing::warn!(
                node = %self.config.me.node(), index,
                "continuing from a state that differed from the majority's"
            );
            out.withhold_work(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BuildInfo;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// A hash of entry 5.
    fn hash((replies, state, build): (u64, Option<u64>, u64)) -> StateHash {
        StateHash {
            index: 5,
            replies,
            state,
            is_table_hash: false,
            fields: None,
            build_info: BuildInfo { version: 1, build },
        }
    }

    /// Judges a follower of member 2 on build 0, whose hashes at entry 5 are both 1, against
    /// `others` from members 2 and 3.
    fn judged(
        others: [(u64, Option<u64>, u64); 2],
    ) -> (Parts, Divergence, Option<(StateHash, Outcome)>) {
        let mut parts = Parts::following(|_| {});
        parts.extend(blanks(5));
        let mut divergence = Divergence::new(&parts.config);
        divergence.record_own_hash(hash((1, Some(1), 0)));
        for (from, other) in (2..).zip(others) {
            divergence.record_peer_hash(member(from), hash(other));
        }
        let confirmed = divergence.compare_hashes(6, context!(parts, START));
        (parts, divergence, confirmed)
    }

    #[test]
    fn a_quorum_confirms_or_convicts_by_replies_and_by_states_as_far_as_it_has_them() {
        for (others, confirmed, is_diverged) in [
            ([(1, Some(1), 0), (2, Some(2), 0)], Some(Some(1)), false),
            ([(1, None, 7), (1, None, 7)], Some(None), false),
            ([(1, Some(2), 0), (1, None, 7)], None, false),
            ([(1, Some(2), 0), (1, Some(2), 0)], None, true),
            ([(2, None, 7), (2, Some(1), 0)], None, true),
        ] {
            let (_, divergence, hash) = judged(others);
            assert_eq!(hash.map(|(hash, _)| hash.state), confirmed, "{others:?}");
            assert_eq!(
                divergence.diverged_at(),
                is_diverged.then_some(5),
                "{others:?}"
            );
        }
    }

    #[test]
    fn the_upgrade_is_blamed_only_if_all_replicas_that_differ_run_another_build() {
        for (builds, is_blamed) in [([0, 0], false), ([0, 7], false), ([7, 7], true)] {
            let (_, divergence, _) = judged(builds.map(|build| (2, None, build)));
            let text = divergence.difference().unwrap().to_string();
            assert_eq!(
                text.contains("n2 runs version 1 (build 0000000000000007)"),
                is_blamed,
                "{text}"
            );
            assert!(text.contains("from entry 1 on"), "{text}");
        }
    }

    #[test]
    fn a_repair_is_held_until_the_other_members_are_a_quorum_with_the_same_build() {
        let (mut parts, mut divergence, stored) = judged([(2, None, 7); 2]);
        assert_eq!(stored, Some((hash((1, Some(1), 0)), Outcome::Held)));
        for (from, is_held) in [(2, true), (3, false)] {
            divergence.record_peer_hash(member(from), hash((2, None, 0)));
            divergence.compare_hashes(6, context!(parts, START));
            assert_eq!(divergence.is_repair_held(), is_held);
        }
    }

    #[test]
    fn a_diverged_applier_gets_no_work_until_a_snapshot_replaces_its_state() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0); 2]);
        parts.out.apply(Work::RetransmitReply {
            request: request(1).0,
        });
        assert_eq!((parts.work().len(), divergence.trusted_from()), (0, 6));

        divergence.handle_state_replaced(6, &mut parts.out);
        parts.out.apply(Work::RetransmitReply {
            request: request(1).0,
        });
        assert_eq!((parts.work().len(), divergence.diverged_at()), (1, None));
    }

    #[test]
    fn a_late_hash_of_a_replaced_state_is_not_sent() {
        let mut parts = Parts::new(|_| {});
        let mut divergence = Divergence::new(&parts.config);
        divergence.request_digest(5, &mut parts.out);
        divergence.handle_state_replaced(6, &mut parts.out);

        assert!(!divergence.record_own_hash(hash((1, Some(1), 0))));
        divergence.send_hash(START, 6, &[member(2)], 1, &mut parts.out);
        assert!(parts.sent().is_empty());
    }

    #[test]
    fn a_replica_does_not_defer_to_a_hash_from_before_the_term_of_its_leader() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, 7)]);
        parts.step(|raft| raft.step_heartbeat(member(2), 2));

        divergence.defer();
        divergence.compare_hashes(6, context!(parts, START + DISPUTE_TIMEOUT));
        assert_eq!(
            (divergence.disputed_at(), divergence.diverged_at()),
            (Some(5), None)
        );
    }

    #[test]
    fn a_follower_adopts_the_state_of_the_leader_only_if_all_run_its_build() {
        for (build, adopts) in [(0, true), (7, false)] {
            let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, build)]);
            assert_eq!(divergence.diverged_at().is_some(), adopts);
            assert_eq!(divergence.is_silent(), !adopts);
            assert_eq!(divergence.take_state_to_set_aside(), adopts);

            assert_eq!(divergence.cancel_adoption(&mut parts.out), adopts);
            assert_eq!(divergence.diverged_at(), None);
        }
    }

    #[test]
    fn a_dispute_is_reported_after_a_while_and_convicts_only_a_replica_that_defers() {
        // The third voter has no comparable hash of its state.
        let (mut parts, mut divergence, _) = judged([(1, Some(2), 0), (1, None, 0)]);
        for (millis, disputed_at) in [(1999, None), (2000, Some(5))] {
            divergence.compare_hashes(6, context!(parts, at(millis)));
            assert_eq!(
                (divergence.disputed_at(), divergence.diverged_at()),
                (disputed_at, None)
            );
        }

        divergence.defer();
        divergence.compare_hashes(6, context!(parts, at(2001)));
        assert_eq!(
            (divergence.disputed_at(), divergence.diverged_at()),
            (None, Some(5))
        );
    }
}
