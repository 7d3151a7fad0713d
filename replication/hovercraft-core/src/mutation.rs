//! Deliberate mistakes, with which tests check that the simulator finds such mistakes.
//!
//! They exist only with the cargo feature `mutations`, which no build enables by itself. Without it
//! nothing of this module is compiled.
//!
//! A mutation is one small mistake at one place of the real code, where `mutated!(Name)` asks
//! whether it is active. Each thread has its own active mutation, so simulations in several threads
//! do not affect each other. `hovercraft sim mutants` runs the swarm with each of them.

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;

macro_rules! mutations {
    ($($(#[$doc:meta])* $variant:ident $name:literal $section:literal $description:literal;)*) => {
        /// A deliberate mistake.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Mutation {
            $(#[doc = concat!($section, ": ", $description, ".")] $variant,)*
        }

        impl Mutation {
            /// All mutations.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The mutation's name on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// The name by which the crates below this one know the mutation.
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
    ElectionOneVoteShort "election-one-vote-short" "§6.1"
        "A candidate becomes leader with one vote fewer than a majority";
    VoteForgotten "vote-forgotten" "§6.1" "A node votes a second time in the same term";
    VoteForShorterLog "vote-for-shorter-log" "§6.1"
        "A node votes for candidates whose log is behind its own";
    PreVoteIgnored "pre-vote-ignored" "§7.7"
        "A node starts an election without asking for pre-votes";
    TurnsIgnored "turns-ignored" "§7.3"
        "Two nodes that ask each other for pre-votes both stand for election";
    OldProcessAccused "old-process-accused" "§7.3"
        "A node suspects a restarted member because its previous process has ended";
    FollowersNotExcused "followers-not-excused" "§7.7"
        "A leader resigns although its followers are silent no longer than they would tolerate from it";
    NobodyInherits "nobody-inherits" "§7.3"
        "The leader does not answer the requests whose replier has failed";
    MulticastTrusted "multicast-trusted" "§7.15"
        "A leader sends no copies of its heartbeats to followers that multicast does not reach";
    AggregatorNeedsMulticast "aggregator-needs-multicast" "§7.15"
        "A leader never asks an aggregator that multicast does not reach for copies";
    AnswerAtLoggedAddress "answer-at-logged-address" "§7.16"
        "A replier answers at the address that the leader has seen, although it has seen another one";
    ProbesIgnored "probes-ignored" "§7.17"
        "A node keeps the length of its datagrams, whichever probes are answered";
    // Congestion control.
    MarksIgnored "marks-ignored" "§9"
        "A client does not slow down for marked answers";
    NetworkDelayIgnored "network-delay-ignored" "§9"
        "A client does not slow down for a queue in the network";
    SocketTimeIgnored "socket-time-ignored" "§9"
        "A node does not count the time that a request has waited in its socket";
    CommittedQueueIgnored "committed-queue-ignored" "§9"
        "A node does not count the time that committed requests wait for the service";
    WindowNeverPauses "window-never-pauses" "§9"
        "A window never falls below one message";
    OldOperationsSent "old-operations-sent" "§9"
        "A client sends operations that it has held until just before their deadline";
    TimeoutsPause "timeouts-pause" "§9"
        "Each timeout halves a window, also below one message";
    UnusedWindowGrows "unused-window-grows" "§9"
        "A window grows although its sender does not fill it";
    UpdatesWait "updates-wait" "§9"
        "A keep-alive waits for the pause of its client";
    SilentSessionDropped "silent-session-dropped" "§9"
        "A client replaces its session when its keep-alives have had no answer for the expiry time";
    SentNotExecuted "sent-not-executed" "§9"
        "An operation that was sent and given up ends as not executed";
    MarkHashed "mark-hashed" "§9"
        "A replier records the mark of a request as a part of its reply";
    ShortAlwaysFirst "short-always-first" "§9"
        "Short requests pass a long one without limit";
    AnswersMixed "answers-mixed" "§3.2"
        "A long answer has no digest, so the packets of two answers are joined";
    RepliesUnpaced "replies-unpaced" "§3.2"
        "A node sends all packets of a long reply at once";
    LongRequestsRepeated "long-requests-repeated" "§3.2"
        "A client repeats all packets of a long request after each timeout";
    LackingPeerAsked "lacking-peer-asked" "§7.1" "A node keeps asking peers first that have just lacked a body";
    AbsentBodyAwaited "absent-body-awaited" "§7.1"
        "A node waits for a long answer from a peer that has said that it lacks the body";
    LongBodiesPushed "long-bodies-pushed" "§7.2" "The leader repeats a long body as one burst of packets";
    GivenUpOrdered "given-up-ordered" "§9"
        "The leader orders requests whose client has given up";
    GivenUpHinted "given-up-hinted" "§9"
        "A follower sends hints about requests whose client has given up";
    // Membership.
    MoveUnproved "move-unproved" "§7.14"
        "A member counts as moved as soon as a datagram of it comes from another address";
    MovesNotRecorded "moves-not-recorded" "§7.14"
        "The leader does not write the new addresses of a member into the log";
    TwoChangesAtOnce "two-changes-at-once" "§7.6"
        "The leader proposes a membership before the previous one is committed";
    ChangeBeforeOwnEntry "change-before-own-entry" "§7.6"
        "The leader proposes a membership before it has committed an entry of its own term";
    LearnerCounted "learner-counted" "§7.6" "Learners count towards the quorum";
    JointHalfIgnored "joint-half-ignored" "§7.6"
        "During a membership change only a majority of the new voters is needed";
    MembershipWhenCommitted "membership-when-committed" "§7.6"
        "A node uses a new membership only when its entry is committed";
    ReplacedMembershipStays "replaced-membership-stays" "§7.6"
        "A node keeps using a membership whose entry was replaced";
    EarlyCommitByLearner "early-commit-by-learner" "§5.6"
        "A learner commits the entries that it and the leader hold";
    LeaderRemovesItself "leader-removes-itself" "§7.6"
        "A leader that leaves the group completes the membership change itself";
    ToldBeforeCommitted "told-before-committed" "§7.6"
        "A node reports a membership that is not committed";
    OwnRemovalTaken "own-removal-taken" "§7.6"
        "A removed voter stores the entry that removes it, and then refuses to vote for nodes that lack this entry";
    ReadyWithoutVote "ready-without-vote" "§7.6" "A new member counts as ready before it has its vote";
    ReplacedNotAwaited "replaced-not-awaited" "§7.6"
        "The membership does not say that a removed node is about to join again";
    WaitForgetsAwaited "wait-forgets-awaited" "§7.6"
        "`cluster wait` returns between the removal of an old incarnation and the addition of the new one";
    WaitForVotersOnly "wait-for-voters-only" "§7.6" "`cluster wait` does not wait for learners";
    SilenceTakenForReady "silence-taken-for-ready" "§7.6" "An operator takes a member that does not answer for ready";
    AnswerTakenForReady "answer-taken-for-ready" "§7.6" "An operator takes every member that answers for ready";
    StoppingNodeCounted "stopping-node-counted" "§7.6"
        "`cluster can-stop` counts the vote of the node that is to stop";
    AcceptedTakenForDone "accepted-taken-for-done" "§7.10"
        "An operator reports a change as complete when the leader has accepted it";
    AcceptedCommandNotRepeated "accepted-command-not-repeated" "§7.10"
        "An operator does not repeat a command that a former leader has accepted";
    BusyLeaderEndsCommand "busy-leader-ends-command" "§7.10"
        "An operator gives up when a node refuses a command only for the moment";
    BackupOfAnySnapshot "backup-of-any-snapshot" "§7.10"
        "A backup copies the newest snapshot of the leader, however old it is";
    BackupOfAppliedOnly "backup-of-applied-only" "§7.10"
        "A backup has only the entries that the leader has executed";
    BackupOfDeposedLeader "backup-of-deposed-leader" "§7.10"
        "A backup believes a leader that no majority confirms";
    RemovedNotTold "removed-not-told" "§7.6" "The members do not answer a node that was removed";
    StrangersNotAsked "strangers-not-asked" "§7.6"
        "A node does not ask unknown senders for the current membership";
    ForgetfulListened "forgetful-listened" "§7.5"
        "The members accept messages of a process that has lost its state but kept its identity";
    FollowersUnheard "followers-unheard" "§7.5" "Followers do not learn each other's boot id";
    OldCopyAccepted "old-copy-accepted" "§7.5"
        "The members accept a process that continues from an old copy of its data";
    StartUncounted "start-uncounted" "§7.5"
        "The members accept an old copy that lacks only the batch of a start";
    WritersNotCompared "writers-not-compared" "§7.5"
        "The members accept an old copy that has as many batches as they know, although other processes wrote them";
    UnintroducedHeard "unintroduced-heard" "§7.5"
        "The members accept a restarted process without its introduction, if it has stored enough batches by then";
    WelcomeBeforeDisk "welcome-before-disk" "§7.5"
        "A node welcomes a process before it has stored the start of that process";
    IntroducedOnce "introduced-once" "§7.5" "A restarted node repeats its introduction only when it begins to vote";
    ToldMembersUnasked "told-members-unasked" "§7.5" "A process introduces itself only to the members in its log";
    WelcomeInherited "welcome-inherited" "§7.5" "A process accepts the Welcome for an earlier one";
    EarlyCommitUnwelcome "early-commit-unwelcome" "§5.6"
        "A follower commits early although its leader has not welcomed its process";
    AggregatedUnwelcome "aggregated-unwelcome" "§8"
        "A follower acknowledges to the aggregator although its leader has not welcomed its process";
    RefusedCannotRefuse "refused-cannot-refuse" "§7.5"
        "A node does not introduce itself again to a process that it refuses";
    RefusedLeftLost "refused-left-lost" "§7.5"
        "A node tells a refused process neither the members nor its own new address";
    RefusalAnswered "refusal-answered" "§4" "A node answers the refusal of a stranger at once, with a question";
    LocateEndless "locate-endless" "§7.14" "A node answers every Located with a wrong number by another Locate";
    OtherClusterHeard "other-cluster-heard" "§3.4" "A node accepts messages of another cluster";
    NamelessStrangerBelieved "nameless-stranger-believed" "§3.4"
        "A node believes the membership of a stranger that names no cluster";
    IncarnationReused "incarnation-reused" "§7.5"
        "A node that has lost its state joins under its previous incarnation";
    // The start of a node.
    SilenceBeginsCluster "silence-begins-cluster" "§7.5"
        "A node without data starts as a first member if no node with data answers";
    AnyIdentityTaken "any-identity-taken" "§7.5"
        "A node without data takes an identity that the membership reserves for another process";
    InitForAnyProcess "init-for-any-process" "§7.5" "A process obeys a `cluster init` that names an earlier one";
    InitWithSilentNode "init-with-silent-node" "§7.5" "`cluster init` gives up the nodes that do not answer";
    MarkRemovedFirst "mark-removed-first" "§7.5" "A node removes the mark of an old copy before it replaces the copy";
    DamageUnmarked "damage-unmarked" "§7.5" "A node sets its damaged data aside without a mark";
    EmptiedStoreTakenForNew "emptied-store-taken-for-new" "§7.5"
        "A node takes a store that has lost its registers and its journal for an unfinished one";
    WaitingCopyVotes "waiting-copy-votes" "§7.5"
        "A node that finds no leader forgets that its data is marked as an old copy";
    BackupsOrderedByIndex "backups-ordered-by-index" "§3.7"
        "A restore takes the backup with the highest index, whichever history it belongs to";
    FirstHistoryRestored "first-history-restored" "§3.7"
        "`cluster restore --latest` takes the backup of the history that was backed up first";
    RestoreKeepsCluster "restore-keeps-cluster" "§3.4" "A restored cluster has the id of the old one";
    RecoveryKeepsCluster "recovery-keeps-cluster" "§3.4" "A node that continues alone keeps the id of its cluster";
    SessionCarriedOver "session-carried-over" "§3.4"
        "A client sends the operations of its old session to the cluster that has replaced its own";
    RestoreOverwrites "restore-overwrites" "§3.7" "A restore writes into a directory that has the data of a node";
    JournalRestoredFirst "journal-restored-first" "§3.7" "A restore creates the journal before the snapshot";
    // Durability.
    VoteNotPersisted "vote-not-persisted" "§6.1" "A restarted node has forgotten its vote";
    PromiseBeforeDisk "promise-before-disk" "§6.1"
        "A node sends votes before its disk has synced the term and the vote";
    AcknowledgeBeforeDisk "acknowledge-before-disk" "§6.2"
        "A follower acknowledges entries before its disk has synced them";
    LeaderCountsBeforeDisk "leader-counts-before-disk" "§6.2"
        "The leader counts its own copy of an entry before its disk has synced it";
    // The files of a durable node, in the crate `hovercraft-storage`.
    JournalUnsynced "journal-unsynced" "§7.5"
        "A node reports a group of batches as safe without a sync";
    SealedSegmentUnsynced "sealed-segment-unsynced" "§7.5"
        "A node begins the next segment without syncing the last one";
    SegmentNameUnsynced "segment-name-unsynced" "§7.5"
        "A node does not sync the directory after it has created a segment";
    RegistersUnsynced "registers-unsynced" "§7.5"
        "A node does not sync the registers after it has changed one";
    SegmentRegisteredEarly "segment-registered-early" "§7.5"
        "The registers include a segment before it is safe";
    LiveSegmentDeleted "live-segment-deleted" "§7.5"
        "A node deletes a segment that has the first entry behind its snapshot";
    SegmentWithoutVote "segment-without-vote" "§7.5"
        "A new segment repeats the term, but not the vote";
    SegmentWithoutStarts "segment-without-starts" "§7.5"
        "A new segment does not repeat the node's starts";
    GroupStatedSafe "group-stated-safe" "§7.5"
        "A record states that the earlier records of its own group are safe";
    LastGroupUnmarked "last-group-unmarked" "§7.5"
        "A node does not mark its last group of batches as safe";
    DamageTakenForTear "damage-taken-for-tear" "§7.5"
        "A start drops a damaged batch although a later record states that it was safe";
    LostEntriesForgotten "lost-entries-forgotten" "§7.5" "A start forgets the entries that a damaged last batch has appended";
    LostRevisionIgnored "lost-revision-ignored" "§7.5" "A node starts although a damaged batch may have changed its vote";
    RecordUnchecked "record-unchecked" "§7.5"
        "A node does not compare a record of its journal with its checksum";
    FailedSyncRetried "failed-sync-retried" "§7.5"
        "A node repeats a failed sync, and believes the second result";
    FailedSyncLoaded "failed-sync-loaded" "§7.5"
        "A start reads the journal from the system's cache, which may show the batches of a failed sync";
    LoadedJournalUnsynced "loaded-journal-unsynced" "§7.5"
        "A start relies on batches that a killed process has not synced";
    SnapshotRenamedUnsynced "snapshot-renamed-unsynced" "§7.5"
        "A snapshot gets its final name without a sync of its file";
    SnapshotNameUnsynced "snapshot-name-unsynced" "§7.5"
        "A node does not sync the directory after it has renamed a snapshot";
    LoadedSnapshotUnsynced "loaded-snapshot-unsynced" "§7.5"
        "A start relies on a snapshot whose name a killed process has not synced";
    ChunkUnchecked "chunk-unchecked" "§7.5"
        "A node does not compare a chunk of a snapshot file with its checksum";
    // Replication.
    QuorumOffByOne "quorum-off-by-one" "§5.6"
        "The leader commits an entry that one node fewer than a majority holds";
    AcknowledgeWithoutBody "acknowledge-without-body" "§6.2"
        "A follower acknowledges entries whose bodies it does not have";
    AcknowledgeHeld "acknowledge-held" "§6.2"
        "A follower acknowledges entries that wait in its reorder buffer";
    TruncationSkipped "truncation-skipped" "§6.1"
        "A follower keeps entries that another leader replaces";
    HeldOutliveTerm "held-outlive-term" "§7.2"
        "A follower stores Appends that have waited in its reorder buffer since an earlier term";
    NoticeBeyondVerified "notice-beyond-verified" "§6.6"
        "A commit notice commits entries that were not verified against the leader's log";
    HeartbeatCommitUnclamped "heartbeat-commit-unclamped" "§6.6"
        "A follower passes the commit index of a heartbeat to Raft without limiting it";
    EarlyCommitAnySize "early-commit-any-size" "§5.6"
        "A follower commits the entries that it and the leader hold, in groups of any size";
    HintsOfOld "hints-of-old" "§7.1"
        "A follower that is behind sends hints for requests that were ordered long ago";
    HintsBehindLog "hints-behind-log" "§7.1"
        "A follower that needs a snapshot sends hints for requests that have left the leader's log";
    OverloadHinted "overload-hinted" "§7.1"
        "A follower sends hints for requests that an overloaded leader has queued or dropped";
    HintsNeverEnd "hints-never-end" "§7.1" "A follower keeps sending hints for a request that the leader has fetched";
    AppendNotRepeated "append-not-repeated" "§5.4"
        "The leader does not retransmit entries that are not acknowledged";
    FlowWindowFixed "flow-window-fixed" "§7.2" "The windows of catching up, fetching and snapshots never grow";
    FlowIgnoresQueue "flow-ignores-queue" "§7.2" "The windows of catching up, fetching and snapshots ignore queues";
    TimeoutsIgnoreDistance "timeouts-ignore-distance" "§5.4"
        "The leader repeats an Append after 50 ms at the latest, however long the round trip is";
    BodiesStayBehind "bodies-stay-behind" "§7.2" "A follower that was away must fetch the bodies that it has missed";
    GapRepeatsAll "gap-repeats-all" "§7.2" "The leader repeats all entries behind a gap";
    BodiesSearchedOnce "bodies-searched-once" "§7.1"
        "A follower does not look ahead again for missing bodies after it has given some up";
    FetchesOneAppend "fetches-one-append" "§7.1" "A follower fetches only the bodies of its first pending Append";
    // The aggregator.
    AggregatorCountsAnyArm "aggregator-counts-any-arm" "§6.7"
        "The aggregator counts acknowledgements with any arm id, term and epoch";
    AggregatorCountsLeaderUnsynced "aggregator-counts-leader-unsynced" "§6.7"
        "The aggregator counts the leader before its disk has synced";
    AggregatorCountsLearners "aggregator-counts-learners" "§6.7"
        "The aggregator counts learners towards the quorum";
    AggregatorBelowFirst "aggregator-below-first" "§6.7"
        "The aggregator announces indices of earlier terms as committed";
    AggregatorKeepsCounts "aggregator-keeps-counts" "§6.7"
        "The aggregator keeps acknowledgements that it received under an earlier arm id";
    ArmedDuringChange "armed-during-change" "§6.7"
        "The leader arms the aggregator during a membership change";
    AggCommitUnverified "agg-commit-unverified" "§6.6"
        "A follower commits what the aggregator announces without comparing its log with the leader's";
    AggCommitOfAnyTerm "agg-commit-of-any-term" "§6.6"
        "A follower accepts an AggCommit of another term or epoch";
    AggCommitUnchecked "agg-commit-unchecked" "§8"
        "The leader accepts any AggCommit, whatever its arm id, term and indices";
    AggregatorWaitedFor "aggregator-waited-for" "§8"
        "The leader waits for the aggregator without a deadline";
    // The gateway.
    GatewayMintsCredit "gateway-mints-credit" "§9"
        "The gateway returns a credit for feedback about a request that holds none";
    GatewayKeepsCredit "gateway-keeps-credit" "§9"
        "The gateway does not return credits after their deadline";
    GatewayForgetsAdmitted "gateway-forgets-admitted" "§9"
        "The gateway treats a retransmission of an admitted request as a new request";
    GatewayTearsMessages "gateway-tears-messages" "§9"
        "The gateway admits or refuses each packet of a message separately";
    GatewayRefusesUpdates "gateway-refuses-updates" "§9" "A gateway without credits refuses keep-alives";
    GatewayKeepsNodes "gateway-keeps-nodes" "§9" "The gateway does not follow membership changes";
    // The router.
    RouterIgnoresBound "router-ignores-bound" "§9"
        "The router sends a worker more requests than the bound allows";
    RouterTearsRequests "router-tears-requests" "§9"
        "The router chooses a worker for each packet of a request separately";
    RouterKeepsSilent "router-keeps-silent" "§9"
        "The router keeps sending requests to a worker that has become silent";
    RouterBelievesAnybody "router-believes-anybody" "§9"
        "The router returns credits on feedback from any address";
    RouterBelievesOldProcess "router-believes-old-process" "§9"
        "The router removes a worker when an earlier process at its address leaves";
    GatewayKeepsRefusedIds "gateway-keeps-refused-ids" "§9"
        "The gateway ignores a new request that has the id of a refused one";
    RouterKeepsReplacedRequests "router-keeps-replaced-requests" "§9"
        "The router takes a new request with the id of a waiting one for a copy";
    RouterIdles "router-idles" "§9" "The router keeps requests waiting although a worker is free";
    // Messages from unknown addresses.
    AggregatorCountsStrangers "aggregator-counts-strangers" "§8"
        "The aggregator accepts acknowledgements from any address";
    GatewayBelievesStrangers "gateway-believes-strangers" "§9"
        "The gateway accepts feedback from any address";
    // Snapshots.
    SnapshotWithoutSessions "snapshot-without-sessions" "§6.8"
        "A snapshot contains the service's state but no sessions";
    SnapshotOfLatestMembership "snapshot-of-latest-membership" "§7.4"
        "A snapshot has the latest membership of the log, not that of its index";
    SnapshotOfLatestSettings "snapshot-of-latest-settings" "§7.4"
        "A snapshot has the latest settings of the log, not those of its index";
    SnapshotOfLatestTime "snapshot-of-latest-time" "§7.4"
        "A snapshot has the log time of the last entry, not that of its index";
    SnapshotRemembersLater "snapshot-remembers-later" "§7.4"
        "A snapshot remembers sessionless writes whose entries come behind it";
    SnapshotForgetsSessionless "snapshot-forgets-sessionless" "§7.4" "A snapshot remembers no sessionless write";
    SnapshotWithoutMessages "snapshot-without-messages" "§5.10" "A snapshot lacks the unacknowledged messages";
    SnapshotWithoutKeys "snapshot-without-keys" "§3.3" "A service does not restore its idempotency keys";
    RestoredSettingsIgnored "restored-settings-ignored" "§7.12" "A replica answers by its earlier settings after it has restored a snapshot";
    CompactedBeforeSafe "compacted-before-safe" "§7.4"
        "A node compacts its journal before the snapshot is synced";
    JournalKeptInMemory "journal-kept-in-memory" "§7.4" "A restarted node keeps its whole journal in memory";
    TablesCommittedApart "tables-committed-apart" "§7.18" "A checkpoint commits the tables before the sessions and timers";
    TablesNameUnsynced "tables-name-unsynced" "§7.18" "A node does not sync the name of a new file of tables";
    CheckpointUnsynced "checkpoint-unsynced" "§7.18" "A node compacts its journal before the checkpoint is safe";
    CheckpointOvertaken "checkpoint-overtaken" "§7.18" "A halted node restores its state while a checkpoint is written";
    DeletedKeyInRange "deleted-key-in-range" "§7.18" "A range finds a key in the file that is deleted in memory";
    FrozenChangesSkipped "frozen-changes-skipped" "§7.18" "A read skips the changes that a checkpoint is writing";
    LaterChangesDropped "later-changes-dropped" "§7.18" "A checkpoint also drops the changes that came after it";
    CopyReadsLaterTables "copy-reads-later-tables" "§7.18" "The copy of a table sees later checkpoints";
    FailedReadIsMissing "failed-read-is-missing" "§7.18" "A failed read of a table looks like a missing key";
    NeverScrubbed "never-scrubbed" "§7.5" "A node does not search its disk for damage";
    DamagedSnapshotStays "damaged-snapshot-stays" "§7.5" "A node takes no snapshot in place of a damaged one";
    DamagedJournalStays "damaged-journal-stays" "§7.5" "A node takes no snapshot in place of a damaged journal";
    AbsentEntryDropped "absent-entry-dropped" "§7.5" "A node drops a damaged entry as soon as one member lacks it";
    DamagedEntryDenied "damaged-entry-denied" "§7.5" "A node that repairs its log says that it lacks the entries in it";
    DamageTruncates "damage-truncates" "§7.5" "A node starts with the entries before a damaged one";
    RepairNotStored "repair-not-stored" "§7.5" "A node does not store the entries that replace damaged ones";
    ReplacedRecordRestored "replaced-record-restored" "§7.5"
        "A node restores a replaced entry if the one that has replaced it is damaged";
    DamagedJournalOffered "damaged-journal-offered" "§7.5"
        "A leader lets a follower wait for entries that it cannot read from its journal";
    SnapshotWithoutVersion "snapshot-without-version" "§7.11"
        "A snapshot does not contain the service version that is in force";
    BehindIgnored "behind-ignored" "§7.4" "A follower that needs a snapshot does not fetch one";
    // Ordering and repliers.
    ReplierRechosen "replier-rechosen" "§6.4"
        "The leader answers a request itself when its replier has not acknowledged the entry yet";
    QueueUnbounded "queue-unbounded" "§6.5"
        "The leader assigns a replier more than B unanswered entries";
    QueueNeverGrows "queue-never-grows" "§5.3" "A replier's queue holds 32 entries, however long a commit takes";
    QueueGrowsWhenSlow "queue-grows-when-slow" "§5.3" "The queue of a replier grows although its entries wait";
    WindowUnbounded "window-unbounded" "§6.5"
        "The leader orders more than P entries that are not yet applied";
    OrderedStaysUnordered "ordered-stays-unordered" "§7.3"
        "A node keeps bodies in the unordered set after their entries are in the log";
    PlainCopyOrdered "plain-copy-ordered" "§3.3"
        "The leader orders a second copy of a sessionless request";
    WaitingForgotten "waiting-forgotten" "§7.3"
        "A new leader does not order the requests in its unordered set";
    ReplacedBodyLost "replaced-body-lost" "§7.3"
        "A node drops the bodies of replaced entries instead of returning them to the unordered set";
    FetchedBodyUnchecked "fetched-body-unchecked" "§7.1"
        "A node does not check that a fetched body matches the requested identity";
    LogTimeRestarts "log-time-restarts" "§3.3" "Log time restarts from zero with each leader";
    // Timers, the time of day, and messages to clients.
    LogTimeStops "log-time-stops" "§3.3"
        "A new leader continues log time from the last entry, not from the last heartbeat";
    CopiesBegun "copies-begun" "§5.7" "A service begins a request although an earlier copy is in flight";
    CopiesOvertake "copies-overtake" "§5.12" "A request starts although an earlier entry in the window excludes it";
    WaitingWritesOvertaken "waiting-writes-overtaken" "§5.12" "Requests overtake a waiting write to their partition";
    WaitingReadsOvertaken "waiting-reads-overtaken" "§5.12" "Writes overtake a waiting read of their partition";
    TimersOvertaken "timers-overtaken" "§5.12" "A request starts although a timer of its partition is due";
    TimersOfJobsLost "timers-of-jobs-lost" "§5.12" "The applier ignores the timers that a job has set";
    TimersAcrossOvertaken "timers-across-overtaken" "§5.12" "A request starts although a timer of several partitions is due";
    TimersAcrossOfJobsLost "timers-across-of-jobs-lost" "§5.12" "The scheduler ignores a job's timers of several partitions";
    CallbacksOvertaken "callbacks-overtaken" "§5.12" "Requests overtake the callback of a session";
    ExpiryOvertaken "expiry-overtaken" "§5.12" "Requests overtake the expiry of a session";
    EvictionOvertaken "eviction-overtaken" "§5.12" "Requests overtake a new session that evicts another one";
    SessionEndOvertaken "session-end-overtaken" "§5.12" "A request overtakes the entry that ends its session";
    CorrectionOvertaken "correction-overtaken" "§5.12" "Requests overtake a correction of the time of day";
    SettingsOvertaken "settings-overtaken" "§5.12" "Requests overtake a change of the settings";
    HashOvertaken "hash-overtaken" "§5.12" "Writes overtake the computation of a state hash";
    PanicFreesPartitions "panic-frees-partitions" "§5.12" "Requests use the partitions of a write that has panicked";
    PanicCancelsTimers "panic-cancels-timers" "§5.12" "Requests overtake the timers of a write that has panicked";
    UndeclaredPartitionsGiven "undeclared-partitions-given" "§5.12" "A write on the main thread receives all partitions";
    AnsweredWriteSkipped "answered-write-skipped" "§5.12" "A write is skipped together with a timer that has panicked";
    TimerTooEarly "timer-too-early" "§5.9" "Timers fire up to 5 ms before their time";
    TimersWaitForRequests "timers-wait-for-requests" "§5.9"
        "The leader orders no entry when a timer is due";
    SnapshotWithoutTimers "snapshot-without-timers" "§5.9"
        "A snapshot contains neither timers nor messages to clients";
    OwnExpiryIgnored "own-expiry-ignored" "§5.11"
        "A session expires by the expiry time of the cluster, not by that of its client";
    EvictionUntold "eviction-untold" "§5.11" "The service does not learn of sessions that were evicted";
    AnonymousSessionShown "anonymous-session-shown" "§5.11" "The service sees the client of an anonymous session";
    AbandonedClosed "abandoned-closed" "§5.11" "The service learns that an abandoned session was closed";
    IdempotencyKeysShared "idempotency-keys-shared" "§3.3" "All client keys share their idempotency keys";
    KeepAliveIgnored "keep-alive-ignored" "§5.11" "A keep-alive does not extend the life of its session";
    KeepAliveBacksOff "keep-alive-backs-off" "§5.11"
        "A client waits longer than its session lasts before it repeats a keep-alive";
    NoncesIgnored "nonces-ignored" "§3.5"
        "A client without a session takes any packet with the rid of its request for the answer";
    LostContactUntold "lost-contact-untold" "§5.11" "A client does not report that the nodes are silent";
    UpdateNumbersIgnored "update-numbers-ignored" "§3.5"
        "A client takes the answer to an earlier keep-alive for that to the present one";
    UpdatesNotPassed "updates-not-passed" "§5.11" "A follower does not pass session updates to a deaf leader";
    RepeatedUpdatesNotPassed "repeated-updates-not-passed" "§5.11"
        "A follower passes on only those session updates that were sent to it alone";
    UpdatesWaitForReplier "updates-wait-for-replier" "§5.11"
        "Keep-alives get no entry while the queues of all repliers are full";
    MessagesNotRepeated "messages-not-repeated" "§5.10"
        "The leader does not repeat the messages that a client lacks";
    GapsUntold "gaps-untold" "§5.10" "A client names a gap in its messages only when the leader probes it";
    RepairUnlimited "repair-unlimited" "§5.10" "The leader repeats all missing messages at once, without a window";
    RoomIgnored "room-ignored" "§5.10" "The leader repeats messages for which the client has no room";
    BacklogRepeated "backlog-repeated" "§5.10" "A silent client gets its oldest messages with each probe";
    SilentClientsFlooded "silent-clients-flooded" "§5.10"
        "Repliers send new messages to a client that has not acknowledged a full inbox";
    MessagesCounted "messages-counted" "§5.10" "Nodes keep 1024 unacknowledged messages, however short they are";
    TimeOfLeader "time-of-leader" "§3.6"
        "The leader sets its own time of day, not the median of the members' clocks";
    TimeOfDayGoesBack "time-of-day-goes-back" "§3.6"
        "The agreed time of day goes back when it is corrected";
    IdleTimeForgotten "idle-time-forgotten" "§3.3"
        "An idle durable cluster does not record log time, and loses it in a restart";
    ClockJumpsFollowed "clock-jumps-followed" "§3.6" "A node follows every jump of its clock";
    RepairedClockRefused "repaired-clock-refused" "§3.6"
        "A node refuses a jump of its clock although it ends at the agreed time";
    WitnessOfJumpIgnored "witness-of-jump-ignored" "§3.6"
        "The leader follows the clocks of restarted nodes although a member has seen them jump";
    StaleTimeCorrected "stale-time-corrected" "§3.6" "A leader corrects an agreed time that it has not executed yet";
    RecoveredTailAnswered "recovered-tail-answered" "§3.7" "A node that continues alone answers uncommitted entries";
    TimeOfDayFreezes "time-of-day-freezes" "§3.6"
        "The agreed time of day stands still for clocks that are far behind it";
    TokensIgnoreClock "tokens-ignore-clock" "§3.7" "A new history continues with the tokens of its state";
    TokensFollowClockBack "tokens-follow-clock-back" "§3.7"
        "The settings do not record that tokens are ahead of the corrected time of day";
    EarlierLeasesForgotten "earlier-leases-forgotten" "§3.7"
        "A new history tells services that no earlier lease can be running";
    SessionsOutliveHistory "sessions-outlive-history" "§3.7" "The sessions of an earlier history stay open";
    // Internal messages that must be refused.
    AnyGroupAccepted "any-group-accepted" "§4" "A node accepts messages of other groups";
    AnyAddressAccepted "any-address-accepted" "§4"
        "A node accepts a member's messages from the address of another member";
    LaterEntriesAccepted "later-entries-accepted" "§4"
        "A follower accepts entries of a later term than that of their leader";
    AnyRefusalObeyed "any-refusal-obeyed" "§7.5" "A node stops when another process is refused";
    KnownMembersBelieved "known-members-believed" "§7.6"
        "A node believes that it was removed by a membership that it knows already";
    AnyTimeoutNowObeyed "any-timeout-now-obeyed" "§7.3"
        "A node stands for election although a leader of an earlier term asks for it";
    AnyArmedAccepted "any-armed-accepted" "§8"
        "A leader uses the arm id in the answer to an earlier request";
    AggregatorCountsAnyProcess "aggregator-counts-any-process" "§8"
        "The aggregator counts acknowledgements of a process that the leader does not know";
    AggregatorRepeatsIds "aggregator-repeats-ids" "§8"
        "A restarted aggregator uses the arm ids of its last process again";
    // Requests and sessions.
    EveryNodeAcknowledges "every-node-acknowledges" "§3.2"
        "Every node acknowledges the first packet of a sessionless request";
    PolicyBelieved "policy-believed" "§6.3"
        "A node executes a write as a direct read because its client calls it a read";
    FetchedFenceLost "fetched-fence-lost" "§3.3"
        "A fetched request does not say which operations its client has given up";
    FetchedHeadUnchecked "fetched-head-unchecked" "§7.1"
        "A node does not check the head of a fetched request";
    CopyIgnored "copy-ignored" "§3.3"
        "A copy of a waiting request does not tell that its client has given up other operations";
    WindowOneShort "window-one-short" "§3.3" "A session refuses the last seq of its window";
    SessionsNeverExpire "sessions-never-expire" "§3.3" "Unused sessions do not expire";
    NewestSessionEvicted "newest-session-evicted" "§3.3"
        "If there are too many sessions, the most recently used one ends";
    PlainRefused "plain-refused" "§3.3"
        "The leader sends a DROP to a sessionless client although another node may order its request";
    RetransmissionsIgnored "retransmissions-ignored" "§7.8"
        "The leader does not react to the retransmission of an executed request";
    ReplaysAnswered "replays-answered" "§7.5"
        "A restarted node answers the requests from before its restart again";
    LogNotSearched "log-not-searched" "§7.1" "A node gives other nodes no bodies from its log";
    PlainReadsRemembered "plain-reads-remembered" "§3.3"
        "A sessionless read with the id of an earlier one is taken for a copy";
    OvertakenReadHinted "overtaken-read-hinted" "§3.3"
        "A follower takes the late copy of an ordered sessionless read for a new request";
    PlainCountedByPort "plain-counted-by-port" "§3.3"
        "Only newer requests from the same port make a node forget a sessionless write";
    PlainReadsUncounted "plain-reads-uncounted" "§3.3"
        "Newer reads do not make a node forget a sessionless write";
    AcknowledgedIdsKept "acknowledged-ids-kept" "§3.2"
        "A new request with the id of a complete one gets no ACK";
    PlainHintIgnored "plain-hint-ignored" "§3.3"
        "The leader ignores a repeated sessionless request that only a follower has received";
    HintsNotSent "hints-not-sent" "§7.1"
        "Followers do not tell the leader about requests that it has not received";
    FeedbackForgotten "feedback-forgotten" "§9" "Nodes do not tell gateways which requests were answered";
    GatewayRefusesEarly "gateway-refuses-early" "§9"
        "The gateway refuses requests although one credit is left";
    // Terms, leaders and repliers.
    SilentReplierChosen "silent-replier-chosen" "§5.3"
        "The leader chooses repliers that it has not heard for long";
    VotesInherited "votes-inherited" "§7.5" "A node counts votes for an earlier process that had its identity";
    NoticesOmitted "notices-omitted" "§5.6" "The leader sends no commit notices";
    SilenceTolerated "silence-tolerated" "§7.3" "A follower does not suspect a silent leader";
    WaitingRequestsIgnored "waiting-requests-ignored" "§7.3"
        "Under load a follower waits as long for a silent leader as without load";
    StallsForgotten "stalls-forgotten" "§7.3"
        "Under load a follower gives a leader that has stalled before no more time";
    OwnStallsIgnored "own-stalls-ignored" "§7.3"
        "A follower shortens its wait although its own machine stalls";
    OnlyHeartbeatsHeard "only-heartbeats-heard" "§7.3"
        "A follower suspects a leader of which other packets than heartbeats and Appends arrive";
    AnyPacketLeads "any-packet-leads" "§7.3"
        "Other packets keep a leader in office for ever, although it sends no heartbeats";
    HeartbeatsQueued "heartbeats-queued" "§7.3"
        "Heartbeats and votes leave behind the other datagrams of their batch";
    OnlyAcknowledgementsHeard "only-acknowledgements-heard" "§7.7"
        "A leader stops its heartbeats although other packets of its followers arrive";
    BacklogUnlimited "backlog-unlimited" "§9"
        "A slow service gets as many requests in advance as a fast one";
    LateRequestsExecuted "late-requests-executed" "§9"
        "A node takes requests whose clients give up before the service reaches them";
    WaitingReadRepeated "waiting-read-repeated" "§7.8"
        "An unreplicated node executes each copy of a read that waits";
    HelpNeverWidens "help-never-widens" "§7.2"
        "Clients that were nearly idle when a follower needed help must stay so";
    LaggingFollowerIgnored "lagging-follower-ignored" "§7.2"
        "Clients leave no room for a follower that falls further behind";
    StallsRoundedUp "stalls-rounded-up" "§7.3"
        "A stall counts with all ticks that it contains, however short it was";
    DeposedLeaderForgets "deposed-leader-forgets" "§7.3"
        "A leader that was replaced during a stall is as impatient as before";
    OldBodiesFetched "old-bodies-fetched" "§7.2"
        "A follower that catches up fetches the bodies that the leader sends anyway";
    BusyTakenForStuck "busy-taken-for-stuck" "§7.7"
        "A leader hands over because an entry takes long on every node";
    OverloadTakenForDeafness "overload-taken-for-deafness" "§7.1"
        "A leader hands over because its full link or socket drops requests";
    HeartbeatCopiesLate "heartbeat-copies-late" "§7.15"
        "Copies of heartbeats begin only after followers under load have suspected the leader";
    DropsTakenForLostMulticast "drops-taken-for-lost-multicast" "§7.15"
        "A leader sends copies of its Appends because a full link drops heartbeats";
    DeadLeaderBelieved "dead-leader-believed" "§7.3"
        "A late message makes a node believe that a dead leader lives";
    DeafLeaderStays "deaf-leader-stays" "§7.1" "A leader that does not hear clients goes on leading";
    DeafTransfersNeverPause "deaf-transfers-never-pause" "§7.1"
        "Each leader that seems deaf hands over at once";
    DeafTransfersUntold "deaf-transfers-untold" "§7.1"
        "Each node counts only its own transfers for deafness";
    DeafLeaderAnswersAlone "deaf-leader-answers-alone" "§7.8"
        "Followers never answer retransmissions, although the leader may not hear the clients";
    StuckLeaderStays "stuck-leader-stays" "§7.7" "A leader whose disk hangs goes on leading";
    SlowLeaderStays "slow-leader-stays" "§7.7" "A leader whose disk is always late goes on leading";
    SlowDisksTakenForHang "slow-disks-taken-for-hang" "§7.7"
        "A leader hands over because its disk stalls as long as those of its followers";
    FollowersWaitsIgnored "followers-waits-ignored" "§9"
        "The leader blames the link for acknowledgements that have waited for a disk";
    VerifiedOutlivesTerm "verified-outlives-term" "§6.6"
        "A follower commits what it has verified against the leader of an earlier term";
    InstalledBelieved "installed-believed" "§7.4"
        "The leader counts an installed snapshot without comparing its last entry";
    ChangeWithoutQuorum "change-without-quorum" "§7.6"
        "The leader proposes a membership whose majority it does not hear";
    ChangeNotCompleted "change-not-completed" "§7.6"
        "The leader does not propose the second half of a membership change";
    // Bundles.
    ReadsTravelWithWrites "reads-travel-with-writes" "§3.8" "A client puts reads and writes into one bundle";
    RidersOutliveDeadline "riders-outlive-deadline" "§3.8"
        "An operation in a bundle ends at the deadline of the first one, although its own is earlier";
    BundlesNeverDissolve "bundles-never-dissolve" "§3.8"
        "A client repeats a bundle as a whole until it gives up";
    GivenUpRides "given-up-rides" "§3.8" "A client repeats a bundle with an operation that it has given up";
    BundleTooLarge "bundle-too-large" "§3.8"
        "A node refuses the first operation of a bundle, because all of them together are too long";
    BundleSharesSeq "bundle-shares-seq" "§3.8" "All operations of a bundle have the seq of the first one";
    BundleSharesIndex "bundle-shares-index" "§3.8" "All operations of a bundle have the same index and token";
    BundleSharesSeed "bundle-shares-seed" "§3.8" "All operations of a bundle have the same seed";
    BundleClassedByFirst "bundle-classed-by-first" "§3.8"
        "A node takes a bundle for reads if its first operation is one";
    BundledReadsWritten "bundled-reads-written" "§3.8" "A read in a bundle with a write is executed as a write";
    BundleOwedOnce "bundle-owed-once" "§3.8" "A bundle takes one place in the queue of its replier";
    BundleSkippedWhole "bundle-skipped-whole" "§3.8"
        "A decision to skip an operation also skips the earlier ones of its bundle";
    SnapshotWithoutNumbers "snapshot-without-numbers" "§3.8"
        "A snapshot lacks the number of the last operation";
    TokensForgetBundles "tokens-forget-bundles" "§3.8"
        "The first token of a history follows from the indices of entries, and not from their operations";

    // Execution.
    AppliedBeforeCommit "applied-before-commit" "§5.7"
        "A node executes and answers entries before they are committed";
    ReadBeforeItsPlace "read-before-its-place" "§5.7"
        "A node executes a read before the write that precedes it in the log";
    LeaderReadsLocally "leader-reads-locally" "§5.8"
        "The leader answers reads from its own state without consulting the other nodes";
    ReadPlaceOfThePast "read-place-of-the-past" "§5.8"
        "The leader places a direct read behind the last committed entry instead of a new one";
    ReadPlaceOfAnyTerm "read-place-of-any-term" "§5.8"
        "A node answers a direct read at its index even if another leader's entry is there";
    ReadPlaceOfAnyProcess "read-place-of-any-process" "§5.8"
        "A restarted node accepts the read index that its predecessor process asked for";
    ReadsNotKept "reads-not-kept" "§3.3" "Only the replier of a read updates the session table";
    ReadChangesState "read-changes-state" "§3.3"
        "The replier of a read stores the reply in its session table";
    DuplicatesExecuted "duplicates-executed" "§6.8"
        "A node executes a write that it has already executed";
    ReplyOfAnotherSeq "reply-of-another-seq" "§6.9"
        "A retransmission gets the reply to another request of its session";
    FenceIgnored "fence-ignored" "§3.3"
        "A node executes late copies of requests below first-unacknowledged";
    ExpiredExecuted "expired-executed" "§3.3" "A node executes a request of an expired session";
    IntroductionIgnored "introduction-ignored" "§3.3" "A node executes the requests of a client of another service";
    RefusedReadForgotten "refused-read-forgotten" "§3.3" "A session does not keep the refusal of what looks like a read";
    SessionsNotJudgedAgain "sessions-not-judged-again" "§3.3" "A session keeps its verdict when the version changes";
    DirectReadTrusted "direct-read-trusted" "§3.3" "A node executes a direct read of a client of another service";
    RefusedReadRepeated "refused-read-repeated" "§3.3"
        "A follower executes a retransmitted read, although the session keeps its refusal";
    DirectReadRefused "direct-read-refused" "§3.3" "A node refuses a direct read, although no session keeps that";
    ExpiryByLocalClock "expiry-by-local-clock" "§6.8" "Each node expires sessions by its own clock";
    // Seals.
    EarlierSaltsFresh "earlier-salts-fresh" "§3.5" "A guard accepts salts from before its start without a proof";
    ForgottenSaltsFresh "forgotten-salts-fresh" "§3.5"
        "A guard takes a salt that it has forgotten for a new one after its clock was set back";
    NumbersBeforeProofAccepted "numbers-before-proof-accepted" "§3.5"
        "A guard accepts packets that their sender has sealed before its proof";
    ClockAheadTrusted "clock-ahead-trusted" "§3.5" "A sender whose clock is ahead keeps drawing salts from the future";
    ChallengesUncounted "challenges-uncounted" "§3.5" "The packet after a challenge repeats the number of the challenge";
    ExtensionsUnprotected "extensions-unprotected" "§3.5" "The tag of a packet does not cover its extensions";
    ReceiverUnnamed "receiver-unnamed" "§3.5" "A packet for one node does not name that node";
    AddressUnproved "address-unproved" "§3.5" "A node accepts requests without the token of their address";
    // The replacement of keys.
    AddedSecretUsed "added-secret-used" "§3.5" "A node seals with a new secret before all others accept it";
    OldClientsLockedOut "old-clients-locked-out" "§3.5" "A node accepts requests only under the secret that it uses";
    GatewayKnowsOneSecret "gateway-knows-one-secret" "§3.5" "A gateway passes on requests only under the secret in use";
    OldMemberSecretKept "old-member-secret-kept" "§3.5" "`key replace drop` keeps the old secret of the members";
    OldClientSecretKept "old-client-secret-kept" "§3.5" "`key replace drop` keeps the old secret of the clients";
    KeyChangedInFlight "key-changed-in-flight" "§3.5" "A client changes its key while operations are in flight";
    SessionOutlivesKey "session-outlives-key" "§3.5" "A client uses the session of its old key with the new one";
    // Keys of clients.
    SessionsOfOthersUsed "sessions-of-others-used" "§3.5" "A client can use the session of another client";
    ReadersWrite "readers-write" "§3.5" "A client whose key permits only reads can write";
    RevocationIgnored "revocation-ignored" "§3.5" "Nodes serve a client whose key is revoked";
    FirstComeFirstServed "first-come-first-served" "§3.5" "All clients wait behind the requests of a greedy one";
    OneClientBelieved "one-client-believed" "§3.5" "A client that sends only to followers changes the leader";
    AggregatorTrusted "aggregator-trusted" "§8" "Nodes count acknowledgements that the aggregator has invented";
    AnyClientOperates "any-client-operates" "§3.5" "Every client can send commands of an operator";
    // Replicas that check each other.
    HashesIgnored "hashes-ignored" "§7.13"
        "Replicas do not compare their hashes";
    RepliesNotCompared "replies-not-compared" "§7.13"
        "The hash does not cover replies that have left the cache";
    HashesOfAnyVersion "hashes-of-any-version" "§7.13"
        "Replicas compare the state hashes of different versions of the service";
    OtherVersionsIgnored "other-versions-ignored" "§7.13"
        "Programs of different versions do not compare their replies";
    MinorityConvicts "minority-convicts" "§7.13"
        "One other hash suffices to quarantine a replica";
    DivergedAnswers "diverged-answers" "§7.13"
        "A diverged replica answers clients";
    DivergedLeads "diverged-leads" "§7.13"
        "A diverged leader stays in office";
    DivergedServes "diverged-serves" "§7.13"
        "A diverged replica gives its snapshots to others";
    DivergedStays "diverged-stays" "§7.13"
        "A diverged replica fetches no fresh state";
    RepairedFromOwnState "repaired-from-own-state" "§7.13" "A diverged replica continues from a snapshot of its own";
    OtherProgramOverwrites "other-program-overwrites" "§7.13"
        "A replica that differs from a majority with another program fetches the state of that majority";
    CatchUpEndsHold "catch-up-ends-hold" "§7.13"
        "A replica whose repair is held fetches a snapshot when it has fallen behind";
    RestartEndsHold "restart-ends-hold" "§7.13"
        "A replica whose repair is held forgets that when it restarts";
    StopIgnoresAlarms "stop-ignores-alarms" "§7.13"
        "A node may stop although another one may have the last right state";
    ReplayUnchecked "replay-unchecked" "§7.13"
        "A restarted node does not compare its replay with the stored hashes";
    UnverifiedAnswers "unverified-answers" "§7.13"
        "A node answers from its cache before its replay has passed the stored hashes";
    UnverifiedSnapshot "unverified-snapshot" "§7.13"
        "A node takes a snapshot before its replay has passed the stored hashes";
    UnverifiedUpgrades "unverified-upgrades" "§7.13"
        "A node agrees to a new version before its replay has passed the stored hashes";
    AnyChangeAccepted "any-change-accepted" "§7.13"
        "The acceptance of one difference also hides later ones";
    AcceptanceForgotten "acceptance-forgotten" "§7.13"
        "A node takes no snapshot after an operator has accepted a difference";
    DisputeEndless "dispute-endless" "§7.13"
        "Replicas keep their own states although an operator has decided for that of the leader";
    // Settings and service versions.
    ExecutedSkipped "executed-skipped" "§7.9" "The leader skips entries that nodes have executed";
    MarkedExecuted "marked-executed" "§7.9" "Replicas execute an operation on which the leader's `classify` has panicked";
    SkippedTimersStay "skipped-timers-stay" "§5.12" "A partition keeps the timers that were due with a skipped entry";
    SettingsOfConfig "settings-of-config" "§7.12"
        "A node executes entries with the session limits of its own configuration";
    VersionBeforeAllCan "version-before-all-can" "§7.11"
        "The leader activates its service version while some members run an older program";
    SilentProgramBelieved "silent-program-believed" "§7.11"
        "The leader counts the program that a member stated before it fell silent";
    SchemasNotCompared "schemas-not-compared" "§7.11"
        "The leader compares only the version numbers of the members' programs";
    AwaitedNodeLeftBehind "awaited-node-left-behind" "§7.11"
        "The version changes while a node with the old program joins again";
    HoldIgnored "hold-ignored" "§7.11" "The leader changes the version although an operator holds it";
    LaterFormatAccepted "later-format-accepted" "§7.11" "A program runs under a format that it does not know";
    FormatAloneIgnored "format-alone-ignored" "§7.11" "The format changes only together with the version";
    FoundedInOwnFormat "founded-in-own-format" "§7.11" "A new cluster begins with the latest format of its leader";
    StoredVersionsUnchecked "stored-versions-unchecked" "§7.11"
        "A node starts with a log that its program does not fit";
    NoSnapshotAtChange "no-snapshot-at-change" "§7.11"
        "A durable node takes no snapshot when the version has changed";
    OldVersionReplayed "old-version-replayed" "§7.11"
        "A follower with an empty log gets the entries of an earlier version";
    FailedChangeCounts "failed-change-counts" "§7.11"
        "An empty follower waits for a snapshot from behind a failed migration";
    ChangeSkipped "change-skipped" "§7.11" "The leader skips the entry that changes the version";
    VersionOfProgram "version-of-program" "§7.11"
        "A node uses the service version of its program instead of the version in the log";
    NewFieldsKept "new-fields-kept" "§7.11"
        "The new fields of the state keep their values when the version changes";
    UnknownRequestExecuted "unknown-request-executed" "§7.11"
        "A new program executes a request that the version in force does not know";
    UndecodableIsRead "undecodable-is-read" "§7.11"
        "A request that cannot be decoded is ordered as a read, so its refusal is not kept";
    SnapshotOfProgram "snapshot-of-program" "§7.11"
        "A new program writes snapshots in its own layout while an older version is in force";
    MigrationSkipped "migration-skipped" "§7.11"
        "The new service begins with its initial state instead of the migrated one";
}

thread_local! {
    static ACTIVE: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Activates a mutation in this thread, or none.
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
    r2p2::mutation::set(mutation.map(Mutation::variant));
}

/// The mutation that is active in this thread.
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
        Self::ALL.iter().copied().find(|mutation| mutation.name() == name).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|mutation| mutation.name()).collect();
            format!("unknown mutation `{name}`; choose one of {}", names.join(", "))
        })
    }
}

/// Which deliberate mistakes the swarm has to find.
impl Mutation {
    /// Whether runs of the swarm find the mutation quickly. Written schedules find the others.
    pub const fn shows_in_swarm(self) -> bool {
        self.exemption().is_none()
    }

    /// The reason why the swarm need not find the mutation; `None` if it must.
    pub const fn exemption(self) -> Option<&'static str> {
        Some(match self {
            Self::LongBodiesPushed
            | Self::LongRequestsRepeated
            | Self::OldBodiesFetched
            | Self::HintsOfOld
            | Self::HintsBehindLog
            | Self::HintsNeverEnd
            | Self::OverloadHinted
            | Self::RefusalAnswered
            | Self::LocateEndless
            | Self::RoomIgnored
            | Self::SilentClientsFlooded => {
                "It only costs memory or traffic, and no checker has a bound that it breaks."
            }
            Self::GapRepeatsAll => "It breaks a budget only in a catch-up with loss, which few runs have.",
            Self::FlowIgnoresQueue
            | Self::BodiesStayBehind
            | Self::BodiesSearchedOnce
            | Self::LackingPeerAsked
            | Self::AbsentBodyAwaited
            | Self::QueueNeverGrows
            | Self::QueueGrowsWhenSlow
            | Self::HelpNeverWidens
            | Self::LaggingFollowerIgnored => {
                "It only lowers a rate, and the runs move too little data to miss a deadline."
            }
            Self::MarksIgnored
            | Self::NetworkDelayIgnored
            | Self::SocketTimeIgnored
            | Self::CommittedQueueIgnored
            | Self::BacklogUnlimited
            | Self::LateRequestsExecuted
            | Self::FollowersWaitsIgnored => {
                "It only weakens congestion control, which still meets the bounds that hold for every seed."
            }
            Self::StallsRoundedUp | Self::HeartbeatsQueued => {
                "It only delays an answer or a failover, until a timeout or a retransmission makes up for it."
            }
            Self::DamagedJournalOffered => {
                "The cluster only stays slow under a lasting fault, and still answers within the swarm's bounds."
            }
            Self::MovesNotRecorded
            | Self::StrangersNotAsked
            | Self::LeaderRemovesItself
            | Self::AggregatorCountsLearners
            | Self::AggregatorBelowFirst
            | Self::ReadPlaceOfAnyTerm
            | Self::ReadPlaceOfAnyProcess
            | Self::CopyIgnored
            | Self::ReplacedRecordRestored
            | Self::SilentProgramBelieved
            | Self::AwaitedNodeLeftBehind => "It needs several faults in an order that runs hardly ever draw.",
            Self::UnintroducedHeard
            | Self::IntroducedOnce
            | Self::ToldMembersUnasked
            | Self::WelcomeInherited
            | Self::EarlyCommitUnwelcome
            | Self::AggregatedUnwelcome
            | Self::RefusedCannotRefuse
            | Self::RefusedLeftLost
            | Self::VotesInherited => {
                "It needs a process that has lost its promises, in a race that runs hardly ever draw."
            }
            Self::CatchUpEndsHold | Self::RestartEndsHold => {
                "The swarm's operator decides about a held repair before the node falls behind or restarts."
            }
            Self::MarkedExecuted => "No service of the swarm panics in `classify`.",
            Self::ReadyWithoutVote => "The commands of operators also read the role from the membership.",
            Self::BackupOfDeposedLeader => {
                "It needs a backup in the short time for which a leader is cut off from all nodes and clients."
            }
            Self::ChangeWithoutQuorum => "The swarm's operator removes no member that the group needs.",
            Self::FirstComeFirstServed | Self::OneClientBelieved => {
                "It needs a client that floods the group, or that sends only to followers."
            }
            Self::DirectReadTrusted | Self::DirectReadRefused | Self::RefusedReadRepeated => {
                "It needs a read that meets the change of the version, which few runs have."
            }
            Self::LaterFormatAccepted | Self::FormatAloneIgnored | Self::FoundedInOwnFormat => {
                "It needs two programs that differ only in their format."
            }
            Self::SchemasNotCompared => "It needs two different programs of the same version.",
            Self::StoredVersionsUnchecked | Self::OldVersionReplayed => {
                "A later check makes up for it, because the swarm's new program can execute the old version."
            }
            Self::ChangeSkipped | Self::FailedChangeCounts => {
                "It needs a migration that panics, which the swarm lacks."
            }
            Self::PanicCancelsTimers => {
                "It needs a request beside a write that cancels a due timer and panics, which few logs have."
            }
            Self::TokensForgetBundles => {
                "It needs a new history whose clocks are behind its tokens. That may repeat lost tokens anyway."
            }
            _ => return None,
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
            assert_eq!(Mutation::ALL.iter().position(|other| other.name() == mutation.name()), Some(at));
        }
        assert!("none".parse::<Mutation>().is_err());
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "another thread must have no mutation")]
    fn a_mutation_is_active_in_one_thread_only() {
        set(Some(Mutation::QuorumOffByOne));
        assert!(mutated!(QuorumOffByOne) && !mutated!(FenceIgnored));
        assert_eq!(std::thread::spawn(active).join().ok(), Some(None));
        set(None);
        assert!(!mutated!(QuorumOffByOne));
    }
}
