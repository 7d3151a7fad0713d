//! Deliberate mistakes, with which tests check that the simulator finds such mistakes.
//!
//! They exist only with the cargo feature `mutations`, which no build enables by itself. Without it
//! nothing of this module is compiled.
//!
//! A mutation switches one condition of the real code, where `mutated!(Name)` asks whether it is
//! active. It proves that one checker can fail. Each thread has its own active mutation, so
//! simulations in several threads do not affect each other. `cargo lab-mutations sim mutants` runs
//! the swarm with each.

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;

macro_rules! mutations {
    ($($(#[$doc:meta])* $variant:ident $name:literal $section:literal $description:literal;)*) => {
        /// A deliberate bug that a test can switch on, to check that the simulator detects it.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Mutation {
            $(#[doc = concat!($section, ": ", $description, ".")] $variant,)*
        }

        impl Mutation {
            /// All mutations: deliberate bugs with which tests check that the simulator detects
            /// such bugs.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The mutation's name on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// The name of the enum variant, by which lower-level crates such as `r2p2` identify
            /// the mutation.
            const fn variant(self) -> &'static str {
                match self { $(Self::$variant => stringify!($variant)),* }
            }

            /// The section of protocol.md that the mutation violates.
            pub const fn section(self) -> &'static str {
                match self { $(Self::$variant => $section),* }
            }

            /// The mistake in one sentence, without the full stop.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $description),* }
            }
        }
    };
}

mutations! {
    // Elections.
    PreVoteIgnored "pre-vote-ignored" "docs/internals/protocol/elections.md#partition-pause-asymmetric-loss"
        "A node starts an election without asking for pre-votes";
    // Congestion control.
    SentNotExecuted "sent-not-executed" "docs/internals/protocol/flow-control.md"
        "An operation that was sent and given up ends as not executed";
    RepliesMixed "replies-mixed" "docs/internals/protocol/wire.md#multi-packet-messages"
        "A long reply has no digest, so the packets of two replies are joined";
    // Membership.
    TwoChangesAtOnce "two-changes-at-once" "docs/internals/protocol/membership.md#membership"
        "The leader proposes a membership before the previous one is committed";
    ChangeBeforeOwnEntry "change-before-own-entry" "docs/internals/protocol/membership.md#membership"
        "The leader proposes a membership before it has committed an entry of its own term";
    EarlyCommitByLearner "early-commit-by-learner" "docs/internals/protocol/normal-case.md#commit"
        "A learner commits the entries that it and the leader hold";
    ReplacedNotAwaited "replaced-not-awaited" "docs/internals/protocol/membership.md#membership"
        "The membership does not say that a removed node is about to join again";
    WaitForgetsAwaited "wait-forgets-awaited" "docs/internals/protocol/membership.md#membership"
        "`cluster wait` returns between the removal of an old incarnation and the addition of the \
         new one";
    StoppingNodeCounted "stopping-node-counted" "docs/internals/protocol/membership.md#membership"
        "`cluster can-stop` counts the vote of the node that is to stop";
    PreconditionIgnored "precondition-ignored" "docs/internals/protocol/membership.md#clients-and-a-group-that-changes"
        "A node obeys a late command, although its cluster has changed since the command was sent";
    BackupOfAnySnapshot "backup-of-any-snapshot" "docs/internals/protocol/membership.md#clients-and-a-group-that-changes"
        "A backup copies the newest snapshot of the leader, however old it is";
    ArchiveOfUnexecuted "archive-of-unexecuted" "docs/internals/protocol/archive.md#archive-and-replay"
        "A node gives an archiver entries that it has not executed, and that may be replaced or \
         skipped";
    EarlierIncarnationAnswered "earlier-incarnation-answered" "docs/internals/protocol/restart.md"
        "A node that has rejoined answers the requests that were assigned to its earlier \
         incarnation";
    StaleStoreAccepted "stale-store-accepted" "docs/internals/protocol/restart.md"
        "The members accept a process that continues from a stale store";
    PeerHelloAckBeforeDisk "peer-hello-ack-before-disk" "docs/internals/protocol/restart.md"
        "A node accepts a process before it has stored the start of that process";
    OtherClusterHeard "other-cluster-heard" "docs/internals/protocol/clusters.md#cluster-id" "A node accepts messages of another cluster";
    // The start of a node.
    AnyIdentityTaken "any-identity-taken" "docs/internals/protocol/restart.md"
        "A node without data takes an identity that the membership reserves for another process";
    BackupsOrderedByIndex "backups-ordered-by-index" "docs/internals/protocol/clusters.md#timelines"
        "A restore takes the backup with the highest index, whichever timeline it belongs to";
    RecoveryKeepsCluster "recovery-keeps-cluster" "docs/internals/protocol/clusters.md#cluster-id" "A node that continues alone keeps the id of its cluster";
    SessionCarriedOver "session-carried-over" "docs/internals/protocol/clusters.md#cluster-id"
        "A client sends the operations of its old session to the cluster that has replaced its own";
    RestoreOverwrites "restore-overwrites" "docs/internals/protocol/clusters.md#timelines" "A restore writes into a directory that has the data of a node";
    // Durability.
    VoteNotPersisted "vote-not-persisted" "docs/internals/protocol/invariants.md#rafts-guarantees" "A restarted node has forgotten its vote";
    PromiseBeforeDisk "promise-before-disk" "docs/internals/protocol/invariants.md#rafts-guarantees"
        "A node sends votes before its disk has synced the term and the vote";
    LeaderCountsBeforeDisk "leader-counts-before-disk" "docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body"
        "The leader counts its own copy of an entry before its disk has synced it";
    // The files of a durable node, in the crate `hovercraft-storage`.
    SegmentNameUnsynced "segment-name-unsynced" "docs/internals/protocol/restart.md"
        "A node does not sync the directory after it has created a segment";
    SegmentWithoutVote "segment-without-vote" "docs/internals/protocol/restart.md"
        "A new segment repeats the term, but not the vote";
    LostEntriesForgotten "lost-entries-forgotten" "docs/internals/protocol/restart.md" "A start forgets the entries that a damaged last batch has appended";
    LostRevisionIgnored "lost-revision-ignored" "docs/internals/protocol/restart.md" "A node starts although a damaged batch may have changed its vote";
    RecordUnchecked "record-unchecked" "docs/internals/protocol/restart.md"
        "A node does not compare a record of its journal with its checksum";
    LoadedJournalUnsynced "loaded-journal-unsynced" "docs/internals/protocol/restart.md"
        "A start relies on batches that a killed process has not synced";
    SnapshotRenamedUnsynced "snapshot-renamed-unsynced" "docs/internals/protocol/restart.md"
        "A snapshot gets its final name without a sync of its file";
    ChunkUnchecked "chunk-unchecked" "docs/internals/protocol/restart.md"
        "A node does not compare a chunk of a snapshot file with its checksum";
    // Replication.
    TruncationSkipped "truncation-skipped" "docs/internals/protocol/invariants.md#rafts-guarantees"
        "A follower keeps entries that another leader replaces";
    EarlyCommitAnySize "early-commit-any-size" "docs/internals/protocol/normal-case.md#commit"
        "A follower commits the entries that it and the leader hold, in groups of any size";
    // The aggregator.
    ArmedDuringChange "armed-during-change" "docs/internals/protocol/invariants.md#the-aggregator-only-repeats"
        "The leader arms the aggregator during a membership change";
    // The gateway.
    GatewayForgetsAdmitted "gateway-forgets-admitted" "docs/internals/protocol/flow-control.md"
        "The gateway treats a retransmission of an admitted request as a new request";
    GatewayTearsMessages "gateway-tears-messages" "docs/internals/protocol/flow-control.md"
        "The gateway admits or refuses each packet of a message separately";
    // The router.
    RouterIgnoresBound "router-ignores-bound" "docs/internals/protocol/flow-control.md"
        "The router sends a worker more requests than the bound allows";
    RouterTearsRequests "router-tears-requests" "docs/internals/protocol/flow-control.md"
        "The router chooses a worker for each packet of a request separately";
    // Messages from unknown addresses.
    AggregatorCountsStrangers "aggregator-counts-strangers" "docs/internals/protocol/aggregator.md"
        "The aggregator accepts acknowledgements from any address";
    GatewayBelievesStrangers "gateway-believes-strangers" "docs/internals/protocol/flow-control.md"
        "The gateway accepts feedback from any address";
    // Snapshots.
    SnapshotRemembersLater "snapshot-remembers-later" "docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins"
        "A snapshot remembers sessionless writes whose entries come behind it";
    RestoredSettingsIgnored "restored-settings-ignored" "docs/internals/protocol/upgrades.md#settings" "A replica answers by its earlier settings after it has restored a snapshot";
    JournalKeptInMemory "journal-kept-in-memory" "docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins" "A restarted node keeps its whole journal in memory";
    TablesNameUnsynced "tables-name-unsynced" "docs/internals/protocol/snapshots.md#tables" "A node does not sync the names of new tables and of their label";
    LaterChangesDropped "later-changes-dropped" "docs/internals/protocol/snapshots.md#tables" "A checkpoint also drops the changes that came after it";
    RepairNotStored "repair-not-stored" "docs/internals/protocol/restart.md" "A node does not store the entries that replace damaged ones";
    // Ordering and repliers.
    QueueUnbounded "queue-unbounded" "docs/internals/protocol/invariants.md#bounded-queues"
        "The leader assigns a replier more than B unanswered entries";
    WindowUnbounded "window-unbounded" "docs/internals/protocol/invariants.md#bounded-queues"
        "The leader orders more than P entries that are not yet applied";
    PlainCopyOrdered "plain-copy-ordered" "docs/internals/protocol/sessions.md"
        "The leader orders a second copy of a sessionless request";
    ReplacedBodyLost "replaced-body-lost" "docs/internals/protocol/elections.md#leader-dies"
        "A node drops the bodies of replaced entries instead of returning them to the unordered \
         set";
    FetchedBodyUnchecked "fetched-body-unchecked" "docs/internals/protocol/loss.md#missing-body"
        "A node does not check that a fetched body matches the requested identity";
    // Direct reads.
    CommitIndexAsReadIndex "commit-index-as-read-index" "docs/internals/protocol/normal-case.md#direct-reads" "The read index is the leader's commit index";
    RoundBeforeRead "round-before-read" "docs/internals/protocol/normal-case.md#direct-reads" "A round that started before a read confirms it";
    ReadIndexBeforeQuorum "read-index-before-quorum" "docs/internals/protocol/normal-case.md#direct-reads" "The leader releases a read index without a quorum";
    HalfOfJointConfirms "half-of-joint-confirms" "docs/internals/protocol/normal-case.md#direct-reads" "The new half of a joint membership confirms a read";
    ReadSeesStaleTime "read-sees-stale-time" "docs/internals/protocol/normal-case.md#direct-reads" "A direct read is answered with the time of an old entry";
    ReadOvertakesTimer "read-overtakes-timer" "docs/internals/protocol/normal-case.md#direct-reads" "A direct read is answered before a timer that was due";
    // Timers, the time of day, and messages to clients.
    LocalReadBeforePosition "local-read-before-position" "docs/internals/protocol/services.md#local-reads"
        "A local read is executed although the replica has not reached its position";
    CopiesBegun "copies-begun" "docs/internals/protocol/normal-case.md#apply-and-reply" "A service begins a request although an earlier copy is in flight";
    CopiesOvertake "copies-overtake" "docs/internals/protocol/services.md#parallel-execution" "A request starts although an earlier entry in the window excludes it";
    TimersOvertaken "timers-overtaken" "docs/internals/protocol/services.md#parallel-execution" "A request starts although a timer of its partition is due";
    ExpiryOvertaken "expiry-overtaken" "docs/internals/protocol/services.md#parallel-execution" "Requests overtake the expiry of a session";
    OwnExpiryIgnored "own-expiry-ignored" "docs/internals/protocol/services.md#session-updates"
        "A session expires by the expiry time of the cluster, not by that of its client";
    AnonymousSessionShown "anonymous-session-shown" "docs/internals/protocol/services.md#session-updates" "The service sees the client of an anonymous session";
    KeepAliveIgnored "keep-alive-ignored" "docs/internals/protocol/services.md#session-updates" "A keep-alive does not extend the life of its session";
    MessagesNotRetransmitted "messages-not-retransmitted" "docs/internals/protocol/services.md#events"
        "The leader does not retransmit the messages that a client lacks";
    TimeOfDayGoesBack "time-of-day-goes-back" "docs/internals/protocol/clusters.md#time-of-day"
        "The agreed time of day goes back when it is corrected";
    RecoveredTailAnswered "recovered-tail-answered" "docs/internals/protocol/clusters.md#timelines" "A node that continues alone answers uncommitted entries";
    EarlierLeasesForgotten "earlier-leases-forgotten" "docs/internals/protocol/clusters.md#timelines"
        "A new timeline tells services that no earlier lease can be running";
    CallbacksShareToken "callbacks-share-token" "docs/internals/protocol/clusters.md#timelines"
        "Timers and session callbacks get the token and the seed of the next write";
    SeedWithoutCluster "seed-without-cluster" "docs/internals/protocol/clusters.md#timelines" "Seeds depend only on the index, so they repeat after a restore";
    SessionsOutliveTimeline "sessions-outlive-timeline" "docs/internals/protocol/clusters.md#timelines" "The sessions of an earlier timeline stay open";
    // Internal messages that must be refused.
    AnyGroupAccepted "any-group-accepted" "docs/internals/protocol/messages.md" "A node accepts messages of other groups";
    AnyAddressAccepted "any-address-accepted" "docs/internals/protocol/messages.md"
        "A node accepts a member's messages from the address of another member";
    LaterEntriesAccepted "later-entries-accepted" "docs/internals/protocol/messages.md"
        "A follower accepts entries of a later term than that of their leader";
    AnyRefusalObeyed "any-refusal-obeyed" "docs/internals/protocol/restart.md" "A node stops when another process is refused";
    AnyTimeoutNowObeyed "any-timeout-now-obeyed" "docs/internals/protocol/elections.md#leader-dies"
        "A node campaigns although a leader of an earlier term asks for it";
    AnyArmedAccepted "any-armed-accepted" "docs/internals/protocol/aggregator.md"
        "A leader uses the arm id in the reply to an earlier request";
    AggregatorCountsAnyProcess "aggregator-counts-any-process" "docs/internals/protocol/aggregator.md"
        "The aggregator counts acknowledgements of a process that the leader does not know";
    // Requests and sessions.
    PolicyBelieved "policy-believed" "docs/internals/protocol/invariants.md#the-service-classifies-requests"
        "A node executes a write as a direct read because its client calls it a read";
    FeedbackForgotten "feedback-forgotten" "docs/internals/protocol/flow-control.md" "Nodes do not tell gateways which requests were answered";
    // Terms, leaders and repliers.
    SilentReplierChosen "silent-replier-chosen" "docs/internals/protocol/normal-case.md#order-and-replier"
        "The leader chooses repliers that it has not heard for long";
    VerifiedOutlivesTerm "verified-outlives-term" "docs/internals/protocol/invariants.md#notices-commit-only-verified-entries"
        "A follower commits what it has verified against the leader of an earlier term";
    InstalledBelieved "installed-believed" "docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins"
        "The leader counts an installed snapshot without comparing its last entry";
    // Bundles.
    BundleSharesIndex "bundle-shares-index" "docs/internals/protocol/bundles.md" "All operations of a bundle have the same index and token";
    BundledReadsWritten "bundled-reads-written" "docs/internals/protocol/bundles.md" "A read in a bundle with a write is executed as a write";

    // Execution.
    ReadChangesState "read-changes-state" "docs/internals/protocol/sessions.md"
        "The replier of a read stores the reply in its session table";
    ClientHelloIgnored "client-hello-ignored" "docs/internals/protocol/sessions.md" "A node executes the requests of a client of another service";
    // Seals.
    NumbersBeforeProofAccepted "numbers-before-proof-accepted" "docs/internals/protocol/keys.md"
        "A packet protector accepts packets that their sender has sealed before its proof";
    ReceiverUnnamed "receiver-unnamed" "docs/internals/protocol/keys.md" "A packet for one node does not name that node";
    AddressUnproved "address-unproved" "docs/internals/protocol/keys.md" "A node accepts requests without the token of their address";
    // The replacement of keys.
    SessionOutlivesKey "session-outlives-key" "docs/internals/protocol/keys.md" "A client uses the session of its old key with the new one";
    // Keys of clients.
    SessionsOfOthersUsed "sessions-of-others-used" "docs/internals/protocol/keys.md" "A client can use the session of another client";
    ReadersWrite "readers-write" "docs/internals/protocol/keys.md" "A client whose key permits only reads can write";
    RevocationIgnored "revocation-ignored" "docs/internals/protocol/keys.md" "Nodes serve a client whose key is revoked";
    AnyClientOperates "any-client-operates" "docs/internals/protocol/keys.md" "Every client can send commands of an operator";
    // Replicas that check each other.
    HashesIgnored "hashes-ignored" "docs/internals/protocol/divergence.md#replicas-that-differ"
        "Replicas do not compare their hashes";
    MinorityConvicts "minority-convicts" "docs/internals/protocol/divergence.md#replicas-that-differ"
        "One other hash suffices to quarantine a replica";
    // Settings and service versions.
    SettingsOfConfig "settings-of-config" "docs/internals/protocol/upgrades.md#settings"
        "A node executes entries with the session limits of its own configuration";
    NoSnapshotAtChange "no-snapshot-at-change" "docs/internals/protocol/upgrades.md#rolling-upgrade"
        "A durable node takes no snapshot when the version has changed";
    NewFieldsKept "new-fields-kept" "docs/internals/protocol/upgrades.md#rolling-upgrade"
        "The new fields of the state keep their values when the version changes";
    UnknownRequestExecuted "unknown-request-executed" "docs/internals/protocol/upgrades.md#rolling-upgrade"
        "A new program executes a request that the version in force does not know";
}

thread_local! {
    static ACTIVE: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Activates a mutation (a deliberate bug) in this thread; `None` deactivates it.
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
    r2p2::mutation::set(mutation.map(Mutation::variant));
}

/// Returns the mutation (a deliberate protocol bug that the simulator should find) that is active
/// in this thread, if any.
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
        Self::ALL
            .iter()
            .copied()
            .find(|mutation| mutation.name() == name)
            .ok_or_else(|| {
                let names: Vec<&str> = Self::ALL.iter().map(|mutation| mutation.name()).collect();
                format!(
                    "unknown mutation `{name}`; choose one of {}",
                    names.join(", ")
                )
            })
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

    /// Each one is a condition that every reader of the product has to skip.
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
