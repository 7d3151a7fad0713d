use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::{Class, LogIndex, MemberId, Membership, NodeId, Term};
use hovercraft_multicast::credit::RpcId;
use r2p2::{Address, Digest, Instant};
use thiserror::Error;

use crate::flight::Party;

/// Result of a check.
pub type Result<T = ()> = std::result::Result<T, Violation>;

/// A broken invariant of the protocol or of the service under test.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[allow(missing_docs)] // The messages explain the fields.
pub enum Violation {
    /// An error was logged, although every simulated fault should be handled.
    #[error("the system logged an error: {what}")]
    ErrorLogged { what: String },
    /// A core's internal invariant is broken; see [`super::self_check`].
    #[error("the state of {party} is inconsistent: {what}")]
    InconsistentState { party: Party, what: String },
    /// A node broke a protocol rule; see [`super::process`].
    #[error("{rule}: {node} {what}")]
    RuleBroken {
        rule: &'static str,
        node: NodeId,
        what: String,
    },
    /// Processes keep replying to each other; see [`super::exchanges`].
    #[error(
        "endless exchange: {from} sent {what} after a chain of {len} datagrams that made no \
         progress"
    )]
    EndlessExchange {
        from: Party,
        what: &'static str,
        len: u32,
    },
    /// A packet protector broke a guarantee; see [`super::sealed`].
    #[error("the packet protector of {party} {what} (see docs/internals/protocol/keys.md)")]
    SealBroken { party: Party, what: String },
    /// An invalid message had an effect, or wasn't counted as invalid.
    #[error(
        "{receiver} accepted an invalid message with {what} (see \
         docs/internals/protocol/messages.md)"
    )]
    InvalidMessageAccepted { receiver: Party, what: &'static str },
    /// A leader armed the aggregator too early; see [`super::aggregated`].
    #[error(
        "{node} armed the aggregator for epoch {epoch} while its membership was joint, uncommitted \
         or from another epoch (see \
         docs/internals/protocol/invariants.md#the-aggregator-only-repeats)"
    )]
    ArmedDuringMembershipChange { node: NodeId, epoch: u64 },
    /// An aggregator used an unknown arm id; see [`super::aggregated`].
    #[error(
        "aggregator {number} sent an AggCommit with arm id {arm:x}, which no leader has armed (see \
         docs/internals/protocol/invariants.md#the-aggregator-only-repeats)"
    )]
    AggregatorNotArmed { number: u16, arm: u64 },
    /// An aggregator sent something it never received; see [`super::aggregated`].
    #[error("aggregator {number} {what} (see docs/internals/protocol/aggregator.md)")]
    AggregatorInvents { number: u16, what: &'static str },
    /// An aggregator overstated a match index; see [`super::aggregated`].
    #[error(
        "aggregator {number} reported match index {said} for {member:?}, which acknowledged only \
         {told} under that arm id (see \
         docs/internals/protocol/invariants.md#the-aggregator-only-repeats)"
    )]
    AggregatorOverstatesMember {
        number: u16,
        member: MemberId,
        said: LogIndex,
        told: LogIndex,
    },
    /// An aggregator announced an unsafe commit index; see [`super::aggregated`].
    #[error(
        "aggregator {number} announced commit index {commit}, but a majority of voters holds \
         {majority} and the term starts at index {first} (see \
         docs/internals/protocol/invariants.md#the-aggregator-only-repeats)"
    )]
    AggregatorCommitWithoutMajority {
        number: u16,
        commit: LogIndex,
        majority: LogIndex,
        first: LogIndex,
    },
    /// A router used an unavailable worker; see [`super::routing`].
    #[error(
        "the router forwarded {rpc:?} to {worker}, which is unregistered or has been silent for \
         too long (see docs/internals/protocol/flow-control.md)"
    )]
    RoutedToUnavailableWorker { rpc: RpcId, worker: Address },
    /// A router split a request across workers; see [`super::routing`].
    #[error(
        "the router forwarded packets of {rpc:?} to both {first} and {second} (see \
         docs/internals/protocol/flow-control.md)"
    )]
    RequestSplitAcrossWorkers {
        rpc: RpcId,
        first: Address,
        second: Address,
    },
    /// A router exceeded a worker's queue bound; see [`super::routing`].
    #[error(
        "worker {worker} has at least {unanswered} unanswered requests, but the JBSQ bound is \
         {bound} (see docs/internals/protocol/flow-control.md)"
    )]
    WorkerOverloaded {
        worker: Address,
        unanswered: usize,
        bound: usize,
    },
    /// A router rejected a request it had forwarded; see [`super::routing`].
    #[error(
        "the router sent a DROP for {rpc:?} after forwarding it to worker {worker} (see \
         docs/internals/protocol/flow-control.md)"
    )]
    ForwardedRequestRefused { rpc: RpcId, worker: Address },
    /// A router queued requests while a worker was free; see [`super::routing`].
    #[error(
        "{waiting} requests are queued at the router although worker {worker} is free (see \
         docs/internals/protocol/flow-control.md)"
    )]
    WaitsDespiteFreeWorker { worker: Address, waiting: usize },
    /// A router dropped a live worker; see [`super::routing`].
    #[error(
        "the router dropped worker {worker}, which neither left nor went silent (see \
         docs/internals/protocol/flow-control.md)"
    )]
    WorkerForgotten { worker: Address },
    /// A gateway miscounted its credits; see [`super::admission`].
    #[error("credits miscounted: the gateway {what} (see docs/internals/protocol/flow-control.md)")]
    CreditMiscounted { what: String },
    /// A gateway exceeded its limit; see [`super::admission`].
    #[error(
        "the gateway admitted {operation:?} with at least {in_flight} requests in flight, but its \
         limit is {limit} (see docs/internals/protocol/flow-control.md)"
    )]
    AdmittedTooMany {
        operation: Operation,
        in_flight: usize,
        limit: usize,
    },
    /// A gateway rejected an operation it had admitted; see [`super::admission`].
    #[error(
        "the gateway sent a DROP for {operation:?} after admitting it (see \
         docs/internals/protocol/flow-control.md)"
    )]
    AdmittedOperationRefused { operation: Operation },
    /// A gateway forwarded only part of a message; see [`super::admission`].
    #[error(
        "the gateway forwarded a packet of {operation:?} after rejecting another (see \
         docs/internals/protocol/flow-control.md)"
    )]
    MessagePartlyForwarded { operation: Operation },
    /// A gateway rejected a request below its limit; see [`super::admission`].
    #[error(
        "the gateway sent a DROP with only {in_flight} requests in flight and a limit of {limit} \
         (see docs/internals/protocol/flow-control.md)"
    )]
    RefusedNeedlessly { in_flight: usize, limit: usize },
    /// A gateway ignored a request; see [`super::admission`].
    #[error(
        "the gateway neither forwarded nor rejected {operation:?} (see \
         docs/internals/protocol/flow-control.md)"
    )]
    RequestIgnored { operation: Operation },
    /// A term had two leaders; see [`super::one_leader`].
    #[error(
        "{first:?} and {second:?} both lead term {term} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    TwoLeaders {
        term: Term,
        first: MemberId,
        second: MemberId,
    },
    /// A node voted twice in one term; see [`super::votes`].
    #[error(
        "{node:?} voted for both {first} and {second} in term {term} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    VotesTwice {
        node: MemberId,
        term: Term,
        first: NodeId,
        second: NodeId,
    },
    /// A node's term decreased; see [`super::votes`].
    #[error(
        "{node:?} went back to term {found} after reaching or voting in term {known} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    TermDecreases {
        node: MemberId,
        found: Term,
        known: Term,
    },
    /// A node's commit index decreased; see [`super::commit_index`].
    #[error(
        "the commit index of {node} went back from {known} to {found} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    CommitIndexDecreases {
        node: NodeId,
        found: LogIndex,
        known: LogIndex,
    },
    /// A node committed beyond its log; see [`super::commit_index`].
    #[error(
        "{node} has commit index {commit}, but its log ends at {last} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    CommittedBeyondLog {
        node: NodeId,
        commit: LogIndex,
        last: LogIndex,
    },
    /// A node executed uncommitted entries; see [`super::commit_index`].
    #[error(
        "{node} executed up to index {applied}, but its commit index is {commit} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    AppliedBeyondCommit {
        node: NodeId,
        applied: LogIndex,
        commit: LogIndex,
    },
    /// Two logs conflict at the same index and term; see [`super::log_matching`].
    #[error(
        "log matching violated: at index {index} of term {term}, {node} holds {found:?} after term \
         {found_before}, but another log holds {known:?} after term {known_before} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    LogsDiffer {
        node: NodeId,
        index: LogIndex,
        term: Term,
        found_before: Term,
        found: Box<Entry>,
        known_before: Term,
        known: Box<Entry>,
    },
    /// A new leader is missing a committed entry; see [`super::leader_completeness`].
    #[error(
        "leader completeness violated: {node} leads term {term} with term {found:?} at index \
         {index}, but the committed entry there has term {committed} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    LeaderIncomplete {
        node: NodeId,
        term: Term,
        index: LogIndex,
        committed: Term,
        found: Option<Term>,
    },
    /// One index was committed in two terms; see [`super::leader_completeness`].
    #[error(
        "state-machine safety violated: {node} executed an entry of term {found} at index {index}, \
         but another node executed one of term {known} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    CommittedTwice {
        node: NodeId,
        index: LogIndex,
        found: Term,
        known: Term,
    },
    /// Nodes executed different entries at one index; see [`super::same_log`].
    #[error(
        "state-machine safety violated: {node} executed {found:?} at index {index}, but another \
         node executed {known:?} (see docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    EntriesDiffer {
        node: NodeId,
        index: LogIndex,
        found: Box<Entry>,
        known: Box<Entry>,
    },
    /// Nodes disagree on an entry's replier; see [`super::same_log`].
    #[error(
        "entry {index} has replier {found} on {node}, but {known} on another node (see \
         docs/internals/protocol/invariants.md#the-replier-never-changes)"
    )]
    RepliersDiffer {
        node: NodeId,
        index: LogIndex,
        found: NodeId,
        known: NodeId,
    },
    /// A node executed entries out of order; see [`super::same_log`].
    #[error(
        "{node} executed index {index} out of order, after index {previous} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    OutOfOrder {
        node: NodeId,
        index: LogIndex,
        previous: LogIndex,
    },
    /// A logged body has the wrong length; see [`super::bodies`].
    #[error(
        "{node} holds a {found}-byte body for entry {index}, expected {expected} bytes (see \
         docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body)"
    )]
    BodyMissing {
        node: NodeId,
        index: LogIndex,
        expected: usize,
        found: usize,
    },
    /// A logged body has the wrong digest; see [`super::bodies`].
    #[error(
        "{node} holds a body that doesn't match the identity of entry {index} (see \
         docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body)"
    )]
    BodyWrong { node: NodeId, index: LogIndex },
    /// A node acknowledged unpersisted entries; see [`super::bodies`].
    #[error(
        "{node} acknowledged index {matched}, but has persisted only up to {persisted} (see \
         docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body)"
    )]
    AcknowledgedBeyondPersisted {
        node: NodeId,
        matched: LogIndex,
        persisted: LogIndex,
    },
    /// An entry's read-only flag is wrong; see [`super::read_only`].
    #[error(
        "the read-only flag of entry {index} on {node} contradicts the service, which classifies \
         the request as {class:?} (see \
         docs/internals/protocol/invariants.md#the-service-classifies-requests)"
    )]
    ReadOnlyFlagWrong {
        node: NodeId,
        index: LogIndex,
        class: Class,
    },
    /// A read ran on the wrong node; see [`super::read_only`].
    #[error(
        "{node} executed the read at index {index}, whose replier is {replier} (see \
         docs/internals/protocol/invariants.md#the-service-classifies-requests)"
    )]
    ReadOnWrongNode {
        node: NodeId,
        index: LogIndex,
        replier: NodeId,
    },
    /// The state changed without a write; see [`super::read_only`].
    #[error(
        "the state changed without a write: entry {index} ({effect:?}) changed the state hash on \
         {node} from {before:016x} to {after:016x} (see \
         docs/internals/protocol/invariants.md#the-service-classifies-requests)"
    )]
    ReadChangesState {
        node: NodeId,
        index: LogIndex,
        effect: Effect,
        before: u64,
        after: u64,
    },
    /// A replier's queue exceeded B; see [`super::replier_queue`].
    #[error(
        "leader {leader} of term {term} has {owed} unapplied operations assigned to {replier}, but \
         the limit B is {limit} (see docs/internals/protocol/invariants.md#bounded-queues)"
    )]
    QueueTooLong {
        leader: NodeId,
        term: Term,
        replier: NodeId,
        owed: usize,
        limit: usize,
    },
    /// A leader's window exceeded P; see [`super::window`].
    #[error(
        "leader {leader} of term {term} has {announced} announced but unapplied entries, but the \
         limit P is {limit} (see docs/internals/protocol/invariants.md#bounded-queues)"
    )]
    WindowTooLong {
        leader: NodeId,
        term: Term,
        announced: u64,
        limit: usize,
    },
    /// A node committed a conflicting entry; see [`super::verified`].
    #[error(
        "in term {current}, {node} committed an entry of term {found} at index {index}, but the \
         committed entry there has term {known} (see \
         docs/internals/protocol/invariants.md#notices-commit-only-verified-entries)"
    )]
    CommitsDifferentEntry {
        node: NodeId,
        current: Term,
        index: LogIndex,
        found: Term,
        known: Term,
    },
    /// A node committed too early; see [`super::verified`].
    #[error(
        "in term {current}, {node} committed index {index} of term {term} before a majority had \
         persisted both it and an entry of the current term; {held:?} have persisted it, and the \
         voters are {voters:?} (see \
         docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body)"
    )]
    CommitsWithoutMajority {
        node: NodeId,
        current: Term,
        index: LogIndex,
        term: Term,
        held: Vec<MemberId>,
        voters: Vec<MemberId>,
    },
    /// A node leads without a majority; see [`super::elected`].
    #[error(
        "{node:?} leads term {term} without a majority: it has votes from {votes:?}, and the \
         voters are {voters:?} (see docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    NotElected {
        node: MemberId,
        term: Term,
        votes: Vec<MemberId>,
        voters: Vec<MemberId>,
    },
    /// A leader proposed a membership too early; see [`super::changes`].
    #[error(
        "leader {leader} of term {term} proposed epoch {epoch} at index {index} too early: the \
         previous membership is at index {before_at}, and the commit index is {commit} (term \
         {commit_term:?}) (see docs/internals/protocol/membership.md#membership)"
    )]
    MembershipChangedTooEarly {
        leader: NodeId,
        term: Term,
        index: LogIndex,
        epoch: u64,
        before_at: LogIndex,
        commit: LogIndex,
        commit_term: Option<Term>,
    },
    /// A node uses a truncated membership; see [`super::changes`].
    #[error(
        "{node} uses the membership from index {since}, but its log, which ends at {last}, has \
         none there (see docs/internals/protocol/membership.md#membership)"
    )]
    MembershipNotInLog {
        node: NodeId,
        since: LogIndex,
        last: LogIndex,
    },
    /// A leader proposed an invalid membership change; see [`super::changes`].
    #[error(
        "leader {leader} proposed an invalid membership change at index {index}, from {before:?} \
         to {after:?} (see docs/internals/protocol/membership.md#membership)"
    )]
    InvalidMembershipStep {
        leader: NodeId,
        index: LogIndex,
        before: Box<Membership>,
        after: Box<Membership>,
    },
    /// Two committed memberships share an epoch; see [`super::epochs`].
    #[error(
        "{node} committed {found:?}, but {known:?} was committed with the same epoch (see \
         docs/internals/protocol/membership.md#membership)"
    )]
    EpochReused {
        node: NodeId,
        found: Box<Membership>,
        known: Box<Membership>,
    },
    /// A node announced an uncommitted membership; see [`super::epochs`].
    #[error(
        "{node} sent the uncommitted membership {told:?} (see \
         docs/internals/protocol/membership.md#membership)"
    )]
    UncommittedMembershipSent { node: NodeId, told: Box<Membership> },
    /// A process without data reused an identity; see [`super::identities`].
    #[error(
        "a process without data started as {member:?}, an identity that has already been used (see \
         docs/internals/protocol/restart.md)"
    )]
    IdentityReused { member: MemberId },
    /// A process trusts a known stale store; see [`super::identities`].
    #[error(
        "{member:?} started as if its data were complete, but an earlier process found the store \
         to be stale (see docs/internals/protocol/restart.md)"
    )]
    StaleStoreForgotten { member: MemberId },
    /// A witness accepted a store that it knew to be stale.
    #[error(
        "witness {witness:?} accepted the stale store of {member:?} (see \
         docs/internals/protocol/restart.md)"
    )]
    StaleStoreAccepted { member: MemberId, witness: MemberId },
    /// A cluster appeared without an operator command; see [`super::clusters`].
    #[error(
        "{node} belongs to {cluster}, which no operator command created (see \
         docs/internals/protocol/restart.md)"
    )]
    ClusterWithoutCommand {
        node: NodeId,
        cluster: hovercraft_core::ClusterId,
    },
    /// A write took effect twice; see [`super::at_most_once`].
    #[error(
        "seq {seq} of session {client} took effect twice, at indexes {first} and {second} (on \
         {node}) (see docs/internals/protocol/invariants.md#at-most-once)"
    )]
    ExecutedTwice {
        node: NodeId,
        client: u64,
        seq: u64,
        first: LogIndex,
        second: LogIndex,
    },
    /// A node campaigned without enough pre-votes; see [`super::pre_vote`].
    #[error(
        "{node:?} requested votes in term {term} with pre-votes only from {granted:?} (see \
         docs/internals/protocol/elections.md#partition-pause-asymmetric-loss)"
    )]
    MissingPreVotes {
        node: MemberId,
        term: Term,
        granted: Vec<MemberId>,
    },
    /// An abandoned operation took effect; see [`super::fence`].
    #[error(
        "seq {seq} of session {client} took effect at index {index} after its client had abandoned \
         everything below seq {first_unacked} (see docs/internals/protocol/sessions.md)"
    )]
    AbandonedOperationExecuted {
        client: u64,
        seq: u64,
        first_unacked: u64,
        index: LogIndex,
    },
    /// An entry differs from what its client sent; see [`super::stated`].
    #[error(
        "entry {index} is {entry:?}, but the client at {from} sent this operation with rid {rid} \
         and a first unacknowledged seq between {least} and {most} (see \
         docs/internals/protocol/sessions.md)"
    )]
    RequestAltered {
        index: LogIndex,
        entry: Box<Entry>,
        from: Address,
        rid: u16,
        least: u64,
        most: u64,
    },
    /// An executed operation differs from the log; see [`super::bundled`].
    #[error(
        "{node} executed {entry:?} at position {position} of entry {index}, but its log has a \
         different operation there (see docs/internals/protocol/bundles.md)"
    )]
    OperationAltered {
        node: NodeId,
        index: LogIndex,
        position: u8,
        entry: Box<Entry>,
    },
    /// A client mishandled a bundled operation; see [`super::own_fate`].
    #[error("client {client} {what} (see docs/internals/protocol/bundles.md)")]
    FateShared { client: usize, what: String },
    /// A client's ordered writes were executed in another order.
    #[error("client {client} {what} (see docs/internals/protocol/order.md)")]
    OrderBroken { client: usize, what: String },
    /// A client reported an unjustified outcome; see [`super::outcomes`].
    #[error("client {client} {what} (see docs/internals/protocol/sessions.md)")]
    OutcomeUnfounded { client: usize, what: String },
    /// A client misused its session; see [`super::session_use`].
    #[error(
        "client {client} {what}, in session {session} (see docs/internals/protocol/sessions.md)"
    )]
    SessionMisused {
        client: usize,
        session: u64,
        what: &'static str,
    },
    /// The service saw the same index or random seed for two writes.
    #[error(
        "the write at index {index} shares its index or seed with another (see \
         docs/internals/protocol/bundles.md)"
    )]
    ContextShared { index: u64 },
    /// An entry's effect contradicts the session model; see [`super::session_model`].
    #[error(
        "entry {index} had effect {found:?}, expected {expected:?}; the entry is {entry:?} (see \
         docs/internals/protocol/sessions.md)"
    )]
    WrongEffect {
        index: LogIndex,
        entry: Box<Entry>,
        found: Effect,
        expected: Effect,
    },
    /// A sessionless write wasn't deduplicated; see [`super::plain_once`].
    #[error(
        "the sessionless request {identity:?} was executed twice, at indexes {first} and {second} \
         (see docs/internals/protocol/sessions.md)"
    )]
    SessionlessExecutedTwice {
        identity: Digest,
        first: LogIndex,
        second: LogIndex,
    },
    /// Log time decreased; see [`super::log_time`].
    #[error(
        "log time went back from {known:?} to {found:?} at index {index} (see \
         docs/internals/protocol/sessions.md)"
    )]
    LogTimeDecreases {
        index: LogIndex,
        found: Instant,
        known: Instant,
    },
    /// An entry had different effects on two replicas; see [`super::at_most_once`].
    #[error(
        "entry {index} had effect {found:?} on {node}, but {known:?} on another node (see \
         docs/internals/protocol/invariants.md#at-most-once)"
    )]
    EffectsDiffer {
        node: NodeId,
        index: LogIndex,
        found: Effect,
        known: Effect,
    },
    /// Two replies to one operation differ; see [`super::same_reply`].
    #[error(
        "replies to seq {seq} of session {client} differ: {first} sent {known:02x?} (entry \
         {first_index}), but {second} sent {found:02x?} (entry {second_index}) (see \
         docs/internals/protocol/invariants.md#consistent-replies)"
    )]
    RepliesDiffer {
        client: u64,
        seq: u64,
        first: NodeId,
        first_index: LogIndex,
        known: Vec<u8>,
        second: NodeId,
        second_index: LogIndex,
        found: Vec<u8>,
    },
    /// State hashes differ at the same index; see [`super::same_state`].
    #[error(
        "replicas diverged: at index {index}, the state hash is {found:016x} on {node}, but \
         {known:016x} on another node, so either the service or the framework may be at fault (see \
         docs/internals/protocol/invariants.md#same-log-same-state)"
    )]
    StatesDiffer {
        node: NodeId,
        index: LogIndex,
        found: u64,
        known: u64,
    },
    /// A node diverged without an injected fault; see [`super::same_state`].
    #[error(
        "{node} diverged: its hashes at index {index} differ from the majority's, or from those it \
         stored before restarting (see docs/internals/protocol/divergence.md#replicas-that-differ)"
    )]
    StateDistrusted { node: NodeId, index: LogIndex },
    /// A node sent a vote before persisting it; see [`super::persisted`].
    #[error(
        "{node} voted for {vote:?} in term {term}, but has persisted only vote {safe_vote:?} in \
         term {safe_term} (see docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    VoteNotPersisted {
        node: NodeId,
        term: Term,
        vote: Option<NodeId>,
        safe_term: Term,
        safe_vote: Option<MemberId>,
    },
    /// A node acknowledged in an unpersisted term; see [`super::persisted`].
    #[error(
        "{node} acknowledged entries in term {term}, but has persisted only term {safe} (see \
         docs/internals/protocol/invariants.md#rafts-guarantees)"
    )]
    TermNotPersisted {
        node: NodeId,
        term: Term,
        safe: Term,
    },
    /// A node counted an unpersisted entry; see [`super::persisted`].
    #[error(
        "{node} counted index {index} of term {term:?}, but its disk has term {safe:?} there (see \
         docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body)"
    )]
    EntryNotPersisted {
        node: NodeId,
        index: LogIndex,
        term: Option<Term>,
        safe: Option<Term>,
    },
    /// A store lost data it had reported as durable; see [`super::durable`].
    #[error(
        "{node} lost data that was reported as durable: {what} (see \
         docs/internals/protocol/restart.md)"
    )]
    NotDurable { node: NodeId, what: String },
    /// A collection exceeded its limit; see [`super::memory`].
    #[error(
        "{node} holds {found} {what}, but the limit is {limit} (see \
         docs/internals/protocol/invariants.md#everything-is-bounded)"
    )]
    Unbounded {
        node: NodeId,
        what: &'static str,
        found: usize,
        limit: usize,
    },
    /// The client history isn't linearizable; see [`history::linearizability`].
    #[error(
        "the client history is not linearizable (see \
         docs/internals/protocol/invariants.md#consistent-replies): part {part}: {verdict}"
    )]
    NotLinearizable { part: String, verdict: String },
    /// A client received a wrong reply or refusal, or a write took effect more often than it was
    /// submitted. Also reported by service and scenario checks.
    #[error("invalid reply (see docs/internals/protocol/invariants.md#consistent-replies): {what}")]
    InvalidReply { what: String },
    /// A follower acknowledged a conflicting entry; see [`super::matched`].
    #[error(
        "{node} acknowledged entry {index} of term {found}, but the leader of term {term} has one \
         of term {known} (see docs/internals/protocol/normal-case.md#acknowledgement)"
    )]
    OtherEntryAcknowledged {
        node: NodeId,
        term: Term,
        index: LogIndex,
        found: Term,
        known: Term,
    },
    /// A direct read may be stale; see [`super::stated`].
    #[error(
        "{node} answered a direct read after entry {index}, but entry {after} existed before the \
         read was sent (see docs/internals/protocol/normal-case.md#direct-reads)"
    )]
    ReadTooEarly {
        node: NodeId,
        index: LogIndex,
        after: LogIndex,
    },
    /// A notice committed unverified entries; see [`super::notices`].
    #[error(
        "after a notice, {node} relies on entry {index}, but has verified only up to {verified} in \
         term {term} (see \
         docs/internals/protocol/invariants.md#notices-commit-only-verified-entries)"
    )]
    BeyondVerified {
        node: NodeId,
        term: Term,
        index: LogIndex,
        verified: LogIndex,
    },
    /// An aggregator reused an arm id; see [`super::aggregated`].
    #[error(
        "aggregator {number} issued arm id {arm:x} twice (see \
         docs/internals/protocol/aggregator.md)"
    )]
    ArmIdReused { number: u16, arm: u64 },
    /// A node stored the entry that removes it from the group.
    #[error(
        "{node} stored its own removal at index {index} (see \
         docs/internals/protocol/membership.md#membership)"
    )]
    OwnRemovalStored { node: NodeId, index: LogIndex },
    /// Parallel and sequential execution disagree; see [`crate::twin::Twin`].
    #[error(
        "parallel execution with {workers} workers changed the result on {node}: {what} (see \
         docs/internals/protocol/services.md#parallel-execution)"
    )]
    WorkersDiffer {
        node: NodeId,
        workers: usize,
        what: String,
    },
    /// Metadata doesn't match the executed entries; see [`super::snapshots`].
    #[error(
        "at index {index}, the {holder} of {node} has {what} (see \
         docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins)"
    )]
    NotOfItsIndex {
        node: NodeId,
        holder: &'static str,
        index: LogIndex,
        what: String,
    },
    /// A restored replica differs from its source; see [`super::restored`].
    #[error(
        "a replica restored from the snapshot of {node} at index {index} {what} (see \
         docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins)"
    )]
    RestoredDiffers {
        node: NodeId,
        index: LogIndex,
        what: String,
    },
    /// An entry caused the wrong service calls; see [`super::calls`].
    #[error(
        "wrong service calls at index {index}: {what} (see \
         docs/internals/protocol/services.md#timers)"
    )]
    WrongCalls { index: LogIndex, what: String },
    /// A reply was unexpected or missing; see [`super::replies`].
    #[error(
        "wrong replies on {node}: {what} (see \
         docs/internals/protocol/normal-case.md#apply-and-reply)"
    )]
    WrongReplies { node: NodeId, what: String },
    /// A client exceeded the permissions of its key.
    #[error(
        "permissions exceeded: entry {index} holds {what} (see docs/internals/protocol/keys.md)"
    )]
    RightsExceeded { index: LogIndex, what: &'static str },
    /// An operator command had the wrong effect on the settings.
    #[error("wrong settings: {what} (see docs/internals/protocol/upgrades.md#settings)")]
    WrongSettings { what: String },
    /// A session started or ended at the wrong time, or its state is wrong.
    #[error(
        "wrong session state: {what} (see docs/internals/protocol/services.md#session-updates)"
    )]
    WrongSession { what: String },
    /// An application received an event twice or out of order, or missed one.
    #[error(
        "wrong event delivery: {what} (see \
         docs/internals/protocol/invariants.md#events-arrive-once-and-in-order)"
    )]
    WrongMessage { what: String },
    /// The time that a service sees went back, or its token didn't increase.
    #[error(
        "log time and the time of day must never decrease, and tokens must increase (violated at \
         index {index})"
    )]
    TimeDecreases { index: LogIndex },
    /// An operator command or procedure failed, or lost more than documented.
    #[error("an operator procedure failed or lost more than documented: {what}")]
    RecipeFails { what: String },
    /// The archiver failed or claimed too much, or a replay failed or was wrong.
    #[error(
        "archive check failed: {what} (see docs/internals/protocol/archive.md#archive-and-replay)"
    )]
    ArchiveFails { what: String },
    /// The cluster under test affected another on the same multicast addresses.
    #[error(
        "clusters interfered: in the other cluster, {what} (see \
         docs/internals/protocol/clusters.md#cluster-id)"
    )]
    ClustersMix { what: String },
    /// The log order contradicts real time.
    #[error(
        "an operation missed one that was answered before it (see \
         docs/internals/protocol/invariants.md#consistent-replies): {what}"
    )]
    StaleReply { what: String },
    /// Replicas differ after executing the same log; see [`crate::check()`].
    #[error("the service is not deterministic: {what}")]
    NotDeterministic { what: String },
    /// Replicas differ, but copies of the service outside the cluster don't.
    #[error(
        "replicas differ: {what}\n  Copies of the service agree when they replay this log outside \
         the cluster, so either the service or the framework may be at fault. If the service uses \
         no clock, global variable or other input from its process, please report this as a bug in \
         HovercRaft."
    )]
    UnexplainedDifference { what: String },
    /// The new build behaves differently before the version changes, or can't take over the state;
    /// see [`Check::upgrade_from`](crate::Check::upgrade_from).
    #[error("the upgrade is not safe: {what}")]
    UpgradeUnsafe { what: String },
    /// A leader activated a new version too early.
    #[error(
        "entry {index} activates version {version}, but {member:?} has never run the new build \
         (see docs/internals/protocol/upgrades.md#rolling-upgrade)"
    )]
    VersionTooEarly {
        index: LogIndex,
        version: u32,
        member: MemberId,
    },
    /// A node didn't execute the active version.
    #[error(
        "wrong service version: {what} (see docs/internals/protocol/upgrades.md#rolling-upgrade)"
    )]
    WrongVersion { what: String },
    /// A service invariant failed, table keys sort incorrectly, or a failed transaction wasn't
    /// rolled back; see [`crate::check()`].
    #[error("{what}")]
    InvariantBroken { what: String },
    /// The service can't write or restore a snapshot; see [`crate::check()`].
    #[error("{what}")]
    SnapshotFails { what: String },
    /// The service panicked; see [`crate::check()`].
    #[error("the service panicked {what}")]
    ServicePanicked { what: String },
}

/// Identifies an operation at a gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// An operation in a session: client id, seq and client key.
    Session(u64, u64, u64),
    /// A session request: client address, nonce and client key.
    Opening(Address, u64, u64),
    /// A sessionless request.
    Plain(RpcId),
}
