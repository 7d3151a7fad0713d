//! Mutants: injected bugs that prove that the simulator's checkers can fail.
//!
//! Each flips one condition through `mutated!(Name)`. They are thread-local so that simulations can
//! run in parallel. `cargo lab-mutations sim mutants` runs them.

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;

macro_rules! mutations {
    ($($(#[$doc:meta])* $variant:ident $name:literal $section:literal $description:literal;)*) => {
        /// A bug that a test can inject.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Mutation {
            $(#[doc = concat!($section, ": ", $description, ".")] $variant,)*
        }

        impl Mutation {
            /// All mutants.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name used on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            const fn variant(self) -> &'static str {
                match self { $(Self::$variant => stringify!($variant)),* }
            }

            /// The part of the protocol documentation that the mutant violates.
            pub const fn section(self) -> &'static str {
                match self { $(Self::$variant => $section),* }
            }

            /// A one-sentence description, without a full stop.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $description),* }
            }
        }
    };
}

mutations! {
    MajorityDropsCall "majority-drops-call" "docs/internals/protocol/panics.md#the-verdict"
        "The leader drops a call that has failed on a majority, without asking the other members";
    BuildsNotLogged "builds-not-logged" "docs/internals/protocol/panics.md#builds"
        "A member that restarts with a fixed build answers before it has the verdicts";
    FinishedCallDropped "finished-call-dropped" "docs/internals/protocol/panics.md#the-verdict"
        "The leader drops a call that a member had finished before it restarted";
    HangPresumed "hang-presumed" "docs/internals/protocol/panics.md#the-verdict"
        "The leader presumes that a call which has hung also hangs on a silent member";

    PreVoteIgnored "pre-vote-ignored" "docs/internals/protocol/elections.md#partition-pause-asymmetric-loss"
        "A node starts an election without a pre-vote";

    SentNotExecuted "sent-not-executed" "docs/internals/protocol/flow-control.md"
        "An operation that times out after being sent is reported as not executed";
    RepliesMixed "replies-mixed" "docs/internals/protocol/wire.md#multi-packet-messages"
        "Multi-packet replies have no digest, so packets from two replies can be combined";

    TwoChangesAtOnce "two-changes-at-once" "docs/internals/protocol/membership.md#membership"
        "The leader proposes a membership before the previous one is committed";
    ChangeBeforeOwnEntry "change-before-own-entry" "docs/internals/protocol/membership.md#membership"
        "The leader proposes a membership before committing an entry in its own term";
    EarlyCommitByLearner "early-commit-by-learner" "docs/internals/protocol/normal-case.md#commit"
        "A learner commits entries that only it and the leader hold";
    ReplacedNotAwaited "replaced-not-awaited" "docs/internals/protocol/membership.md#membership"
        "The membership does not record that a removed node is about to rejoin";
    WaitForgetsAwaited "wait-forgets-awaited" "docs/internals/protocol/membership.md#membership"
        "`cluster wait` returns between removing an old incarnation and adding the new one";
    StoppingNodeCounted "stopping-node-counted" "docs/internals/protocol/membership.md#membership"
        "`cluster can-stop` counts the vote of the node being stopped";
    PreconditionIgnored "precondition-ignored" "docs/internals/protocol/membership.md#clients-and-a-group-that-changes"
        "A node executes a delayed command even though the cluster has since changed";
    BackupOfAnySnapshot "backup-of-any-snapshot" "docs/internals/protocol/membership.md#clients-and-a-group-that-changes"
        "A backup copies the leader's latest snapshot, no matter how stale";
    ArchiveOfUnexecuted "archive-of-unexecuted" "docs/internals/protocol/archive.md#archive-and-replay"
        "A node serves an archiver unexecuted entries, which may yet be replaced or skipped";
    EarlierIncarnationAnswered "earlier-incarnation-answered" "docs/internals/protocol/restart.md"
        "A rejoined node answers requests assigned to its previous incarnation";
    StaleStoreAccepted "stale-store-accepted" "docs/internals/protocol/restart.md"
        "Members accept a process that restarted from a stale store";
    PowerLossIgnored "power-loss-ignored" "docs/internals/protocol/restart.md"
        "A node that has lost power with durability `os` votes as if its store were complete";
    PeerHelloAckBeforeDisk "peer-hello-ack-before-disk" "docs/internals/protocol/restart.md"
        "A node accepts a peer process before persisting that process's start";
    OtherClusterHeard "other-cluster-heard" "docs/internals/protocol/clusters.md#cluster-id"
        "A node accepts messages from another cluster";

    AnyIdentityTaken "any-identity-taken" "docs/internals/protocol/restart.md"
        "A node without data claims an identity reserved for another process";
    BackupsOrderedByIndex "backups-ordered-by-index" "docs/internals/protocol/clusters.md#timelines"
        "A restore picks the backup with the highest index, regardless of timeline";
    RecoveryKeepsCluster "recovery-keeps-cluster" "docs/internals/protocol/clusters.md#cluster-id"
        "A node recovered on its own keeps the old cluster id";
    SessionCarriedOver "session-carried-over" "docs/internals/protocol/clusters.md#cluster-id"
        "A client sends operations from its old session to a replacement cluster";
    RestoreOverwrites "restore-overwrites" "docs/internals/protocol/clusters.md#timelines"
        "A restore writes into a directory that already holds a node's data";

    VoteNotPersisted "vote-not-persisted" "docs/internals/protocol/invariants.md#rafts-guarantees"
        "A node forgets its vote when it restarts";
    PromiseBeforeDisk "promise-before-disk" "docs/internals/protocol/invariants.md#rafts-guarantees"
        "A node sends votes before its term and vote are synced";
    LeaderCountsBeforeDisk "leader-counts-before-disk" "docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body"
        "The leader counts its own copy of an entry before it is synced";

    SegmentNameUnsynced "segment-name-unsynced" "docs/internals/protocol/restart.md"
        "A node does not sync the directory after creating a segment";
    SegmentWithoutVote "segment-without-vote" "docs/internals/protocol/restart.md"
        "A new segment records the term, but not the vote";
    LostEntriesForgotten "lost-entries-forgotten" "docs/internals/protocol/restart.md"
        "Startup forgets the entries appended by a corrupt final batch";
    LostRevisionIgnored "lost-revision-ignored" "docs/internals/protocol/restart.md"
        "A node starts even though a corrupt batch may have changed its vote";
    RecordUnchecked "record-unchecked" "docs/internals/protocol/restart.md"
        "A node does not verify the checksums of WAL records";
    LoadedWalUnsynced "loaded-wal-unsynced" "docs/internals/protocol/restart.md"
        "Startup relies on batches that a killed process never synced";
    SnapshotRenamedUnsynced "snapshot-renamed-unsynced" "docs/internals/protocol/restart.md"
        "A snapshot file is renamed into place without being synced";
    ChunkUnchecked "chunk-unchecked" "docs/internals/protocol/restart.md"
        "A node does not verify the checksums of chunks in a snapshot file";

    TruncationSkipped "truncation-skipped" "docs/internals/protocol/invariants.md#rafts-guarantees"
        "A follower keeps entries that a new leader overwrites";
    EarlyCommitAnySize "early-commit-any-size" "docs/internals/protocol/normal-case.md#commit"
        "A follower commits entries that it and the leader hold, regardless of group size";

    ArmedDuringChange "armed-during-change" "docs/internals/protocol/invariants.md#the-aggregator-only-repeats"
        "The leader arms the aggregator during a membership change";

    GatewayForgetsAdmitted "gateway-forgets-admitted" "docs/internals/protocol/flow-control.md"
        "The gateway treats a retransmission of an admitted request as a new request";
    GatewayTearsMessages "gateway-tears-messages" "docs/internals/protocol/flow-control.md"
        "The gateway admits or rejects each packet of a message separately";

    RouterIgnoresBound "router-ignores-bound" "docs/internals/protocol/flow-control.md"
        "The router sends a worker more requests than its bound allows";
    RouterTearsRequests "router-tears-requests" "docs/internals/protocol/flow-control.md"
        "The router picks a worker for each packet of a request separately";

    AggregatorCountsNonMembers "aggregator-counts-non-members" "docs/internals/protocol/aggregator.md"
        "The aggregator accepts acknowledgements from any address";
    GatewayTrustsNonMembers "gateway-trusts-non-members" "docs/internals/protocol/flow-control.md"
        "The gateway accepts feedback from any address";

    SnapshotRemembersLater "snapshot-remembers-later" "docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins"
        "A snapshot includes sessionless writes from later entries";
    RestoredSettingsIgnored "restored-settings-ignored" "docs/internals/protocol/upgrades.md#settings"
        "A replica keeps using its old settings after restoring a snapshot";
    WalKeptInMemory "wal-kept-in-memory" "docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins"
        "A restarted node keeps its entire WAL in memory";
    TablesNameUnsynced "tables-name-unsynced" "docs/internals/protocol/snapshots.md#tables"
        "A node does not sync the directory entries of new tables and their label";
    LaterChangesDropped "later-changes-dropped" "docs/internals/protocol/snapshots.md#tables"
        "A checkpoint also discards changes made after it";
    RepairNotStored "repair-not-stored" "docs/internals/protocol/repair.md"
        "A node does not persist repaired entries";

    QueueUnbounded "queue-unbounded" "docs/internals/protocol/invariants.md#bounded-queues"
        "The leader assigns a replier more than B unanswered entries";
    WindowUnbounded "window-unbounded" "docs/internals/protocol/invariants.md#bounded-queues"
        "The leader has more than P ordered but unapplied entries";
    PlainCopyOrdered "plain-copy-ordered" "docs/internals/protocol/sessions.md"
        "The leader orders a duplicate of a sessionless request";
    ReplacedBodyLost "replaced-body-lost" "docs/internals/protocol/elections.md#leader-dies"
        "Bodies of truncated entries are dropped instead of returned to the unordered set";
    FetchedBodyUnchecked "fetched-body-unchecked" "docs/internals/protocol/loss.md#missing-body"
        "A node does not check a fetched body against the requested identity";

    CommitIndexAsReadIndex "commit-index-as-read-index" "docs/internals/protocol/normal-case.md#direct-reads"
        "The leader's commit index is used as the read index";
    RoundBeforeRead "round-before-read" "docs/internals/protocol/normal-case.md#direct-reads"
        "A read is confirmed by a round that started before it arrived";
    ReadIndexBeforeQuorum "read-index-before-quorum" "docs/internals/protocol/normal-case.md#direct-reads"
        "The leader releases a read index without a quorum";
    HalfOfJointConfirms "half-of-joint-confirms" "docs/internals/protocol/normal-case.md#direct-reads"
        "The new half of a joint membership is enough to confirm a read";
    ReadSeesStaleTime "read-sees-stale-time" "docs/internals/protocol/normal-case.md#direct-reads"
        "A direct read sees the time of an old entry";
    ReadOvertakesExpiry "read-overtakes-expiry" "docs/internals/protocol/normal-case.md#direct-reads"
        "A direct read overtakes a session expiry that is already due";

    LocalReadBeforePosition "local-read-before-position" "docs/internals/protocol/services.md#local-reads"
        "A local read runs before the replica has reached its position";
    ViewTakenLate "view-taken-late" "docs/internals/protocol/services.md#slow-reads"
        "A slow read runs on a view that is taken after later entries";
    WithdrawnReadExecuted "withdrawn-read-executed" "docs/internals/protocol/slow-reads.md#queued-reads"
        "A node executes a read that it has told the client to send elsewhere";
    CopiesBegun "copies-begun" "docs/internals/protocol/normal-case.md#apply-and-reply"
        "A service begins a request while an earlier copy is still in flight";
    CopiesOvertake "copies-overtake" "docs/internals/protocol/services.md#parallel-execution"
        "A request starts despite conflicting with an earlier entry in the window";
    TimersOvertaken "timers-overtaken" "docs/internals/protocol/services.md#parallel-execution"
        "Requests overtake a tick that fires timers";
    TimerSkipped "timer-skipped" "docs/internals/protocol/services.md#timers"
        "A tick that has reached its count drops the next due timer";
    ExpiryOvertaken "expiry-overtaken" "docs/internals/protocol/services.md#parallel-execution"
        "Requests overtake a session's expiry";
    OwnExpiryIgnored "own-expiry-ignored" "docs/internals/protocol/services.md#session-updates"
        "A session uses the cluster's expiry time instead of its client's";
    AnonymousSessionShown "anonymous-session-shown" "docs/internals/protocol/services.md#session-updates"
        "The service can see the client of an anonymous session";
    OrderIgnored "order-ignored" "docs/internals/protocol/order.md"
        "An ordered write is executed without waiting for its predecessor";
    KeepAliveIgnored "keep-alive-ignored" "docs/internals/protocol/services.md#session-updates"
        "A keep-alive does not extend its session";
    MessagesNotRetransmitted "messages-not-retransmitted" "docs/internals/protocol/services.md#events"
        "The leader does not retransmit events that a client is missing";
    TimeOfDayGoesBack "time-of-day-goes-back" "docs/internals/protocol/clusters.md#time-of-day"
        "The agreed time of day goes backwards when corrected";
    ClockCorrectedOnlyForRequests "clock-corrected-only-for-requests" "docs/internals/protocol/clusters.md#time-of-day"
        "The leader corrects the time of day before an ordered request, but not before a direct read";
    CallbacksBeforeCorrection "callbacks-before-correction" "docs/internals/protocol/clusters.md#time-of-day"
        "The timers of an entry that corrects the time of day see the uncorrected time";
    RecoveredTailAnswered "recovered-tail-answered" "docs/internals/protocol/clusters.md#timelines"
        "A node recovered on its own replies to uncommitted entries";
    EarlierLeasesForgotten "earlier-leases-forgotten" "docs/internals/protocol/clusters.md#timelines"
        "A new timeline tells services that no earlier lease can still be active";
    RestoreKeepsLogTime "restore-keeps-log-time" "docs/internals/protocol/clusters.md#timelines"
        "A new timeline continues from the log time of its backup";
    CallbacksShareToken "callbacks-share-token" "docs/internals/protocol/clusters.md#timelines"
        "Timers and session callbacks share the next write's token and seed";
    SeedWithoutCluster "seed-without-cluster" "docs/internals/protocol/clusters.md#timelines"
        "Seeds depend only on the index, so they repeat after a restore";
    SessionsOutliveTimeline "sessions-outlive-timeline" "docs/internals/protocol/clusters.md#timelines"
        "Sessions from an earlier timeline stay open";

    AnyGroupAccepted "any-group-accepted" "docs/internals/protocol/messages.md"
        "A node accepts messages from other groups";
    AnyAddressAccepted "any-address-accepted" "docs/internals/protocol/messages.md"
        "A node accepts one member's messages from another member's address";
    LaterEntriesAccepted "later-entries-accepted" "docs/internals/protocol/messages.md"
        "A follower accepts entries with a later term than their leader's";
    AnyRefusalObeyed "any-refusal-obeyed" "docs/internals/protocol/restart.md"
        "A node stops on a refusal meant for another process";
    AnyTimeoutNowObeyed "any-timeout-now-obeyed" "docs/internals/protocol/elections.md#leader-dies"
        "A node campaigns at the request of a leader from an earlier term";
    AnyArmedAccepted "any-armed-accepted" "docs/internals/protocol/aggregator.md"
        "A leader uses the arm id from a reply to an earlier request";
    AggregatorCountsAnyProcess "aggregator-counts-any-process" "docs/internals/protocol/aggregator.md"
        "The aggregator counts acknowledgements from a process unknown to the leader";

    PolicyBelieved "policy-believed" "docs/internals/protocol/invariants.md#the-service-classifies-requests"
        "A node executes a write as a direct read because the client claims it is a read";
    FeedbackForgotten "feedback-forgotten" "docs/internals/protocol/flow-control.md"
        "Nodes do not report answered requests to gateways";

    SilentReplierChosen "silent-replier-chosen" "docs/internals/protocol/normal-case.md#order-and-replier"
        "The leader chooses repliers that it has not heard from recently";
    VerifiedOutlivesTerm "verified-outlives-term" "docs/internals/protocol/invariants.md#notices-commit-only-verified-entries"
        "A follower commits entries that it verified against an earlier term's leader";
    InstalledBelieved "installed-believed" "docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins"
        "The leader counts an installed snapshot without checking its last entry";

    BundleSharesIndex "bundle-shares-index" "docs/internals/protocol/bundles.md"
        "All operations in a bundle share one index and token";
    BundledReadsWritten "bundled-reads-written" "docs/internals/protocol/bundles.md"
        "A read bundled with a write is executed as a write";

    ReadChangesState "read-changes-state" "docs/internals/protocol/sessions.md"
        "A read's replier caches the reply in its session table";
    ClientHelloIgnored "client-hello-ignored" "docs/internals/protocol/sessions.md"
        "A node executes requests from a client of a different service";

    NumbersBeforeProofAccepted "numbers-before-proof-accepted" "docs/internals/protocol/keys.md"
        "A packet protector accepts packets sealed before their sender's proof";
    ReceiverUnnamed "receiver-unnamed" "docs/internals/protocol/keys.md"
        "A unicast packet does not identify its receiver";
    AddressUnproved "address-unproved" "docs/internals/protocol/keys.md"
        "A node accepts requests without an address token";

    SessionOutlivesKey "session-outlives-key" "docs/internals/protocol/keys.md"
        "A client keeps using its old key's session with a new key";

    SessionsOfOthersUsed "sessions-of-others-used" "docs/internals/protocol/keys.md"
        "A client can use another client's session";
    ReadersWrite "readers-write" "docs/internals/protocol/keys.md"
        "A client with a read-only key can write";
    RevocationIgnored "revocation-ignored" "docs/internals/protocol/keys.md"
        "Nodes serve a client whose key is revoked";
    EpochsOfLeaderOnly "epochs-of-leader-only" "docs/internals/protocol/keys.md"
        "Revocations cover only the key epochs that the leader accepts";
    AnyClientOperates "any-client-operates" "docs/internals/protocol/keys.md"
        "Any client can send operator commands";

    HashesIgnored "hashes-ignored" "docs/internals/protocol/divergence.md#replicas-that-differ"
        "Replicas do not compare their hashes";
    MinorityConvicts "minority-convicts" "docs/internals/protocol/divergence.md#replicas-that-differ"
        "A single differing hash is enough to quarantine a replica";

    SettingsOfConfig "settings-of-config" "docs/internals/protocol/upgrades.md#settings"
        "A node executes entries with the session limits from its local configuration";
    NoSnapshotAtChange "no-snapshot-at-change" "docs/internals/protocol/upgrades.md#rolling-upgrade"
        "A durable node does not take a snapshot after a version change";
    KeyForgottenEarly "key-forgotten-early" "docs/internals/protocol/sessions.md#idempotency-keys"
        "A new idempotency key displaces others that are younger than the minimum";
    NewFieldsKept "new-fields-kept" "docs/internals/protocol/upgrades.md#rolling-upgrade"
        "New state fields keep their values when the version changes";
    UnknownRequestExecuted "unknown-request-executed" "docs/internals/protocol/upgrades.md#rolling-upgrade"
        "A new build executes a request that the active version does not support";
}

thread_local! {
    static ACTIVE: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Sets or clears this thread's mutant.
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
    r2p2::mutation::set(mutation.map(Mutation::variant));
}

/// Returns this thread's mutant.
pub fn active() -> Option<Mutation> {
    ACTIVE.get()
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Mutation {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        if let Some(mutation) = Self::ALL.iter().find(|mutation| mutation.name() == name) {
            return Ok(*mutation);
        }

        let names: Vec<&str> = Self::ALL.iter().map(|mutation| mutation.name()).collect();
        Err(format!(
            "unknown mutation `{name}`; choose one of {}",
            names.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_can_be_parsed() {
        for (at, mutation) in Mutation::ALL.iter().enumerate() {
            assert_eq!(mutation.name().parse(), Ok(*mutation));
            assert_eq!(
                Mutation::ALL
                    .iter()
                    .position(|other| other.name() == mutation.name()),
                Some(at)
            );
        }
        assert!("none".parse::<Mutation>().is_err());
    }

    /// Every mutant clutters the production code with a condition.
    #[test]
    fn there_are_at_most_120() {
        assert!(Mutation::ALL.len() <= 120);
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "another thread must have no mutation"
    )]
    fn a_mutation_is_active_in_one_thread_only() {
        set(Some(Mutation::QueueUnbounded));
        assert!(mutated!(QueueUnbounded) && !mutated!(WindowUnbounded));
        assert_eq!(std::thread::spawn(active).join().ok(), Some(None));
        set(None);
        assert!(!mutated!(QueueUnbounded));
    }
}
