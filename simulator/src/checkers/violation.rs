//! Violations, with the data that shows them.

use hovercraft_core::applier::Effect;
use hovercraft_core::log::entry::Entry;
use hovercraft_core::{Class, LogIndex, MemberId, Membership, NodeId, Term};
use hovercraft_multicast::credit::RpcId;
use r2p2::{Address, Digest, Instant};
use thiserror::Error;

use crate::flight::Party;

/// Result of a check.
pub type Result = std::result::Result<(), Violation>;

/// A broken invariant of protocol.md.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[allow(missing_docs)] // The messages name the fields.
pub enum Violation {
    /// An error in the system's log. The system is built to handle all simulated faults, so it has
    /// no reason to log one.
    #[error("the system logged an error: {what}")]
    ErrorLogged { what: String },
    /// A core's check of its own invariants has failed; see [`super::self_check`].
    #[error("the state of {party} is inconsistent: {what}")]
    InconsistentState { party: Party, what: String },
    /// A node has broken the protocol rule `rule`, whose text names its section of protocol.md; see
    /// [`super::process`].
    #[error("{rule}: {node} {what}")]
    RuleBroken {
        rule: &'static str,
        node: NodeId,
        what: String,
    },
    /// Processes keep replying to each other without progress; see [`super::exchanges`].
    #[error(
        "no processes answer each other for ever: {from} sends a datagram of the kind {what} \
         after {len} datagrams of which each has caused the next, and none any progress"
    )]
    EndlessExchange {
        from: Party,
        what: &'static str,
        len: u32,
    },
    /// A cluster without faults sends more than its timers and its work explain.
    #[error("traffic stays within its budget: {what}")]
    TooMuchTraffic { what: String },
    /// The packet encryption of `party` has broken one of its guarantees; see [`super::sealed`].
    #[error("seals hold (docs/internals/protocol/keys.md): the packet protector of {party} {what}")]
    SealBroken { party: Party, what: String },
    /// An invalid message has changed the state of its receiver, or the receiver has not counted it
    /// as invalid.
    #[error(
        "invalid messages have no effect (docs/internals/protocol/messages.md): {receiver} \
         accepts a message with {what}"
    )]
    InvalidMessageAccepted { receiver: Party, what: &'static str },
    /// A leader has armed (activated) the aggregator during a membership change; see
    /// [`super::aggregated`].
    #[error(
        "no arming during a membership change \
         (docs/internals/protocol/invariants.md#the-aggregator-only-repeats): {node} arms the \
         aggregator for epoch {epoch} while its membership is joint, uncommitted or of another \
         epoch"
    )]
    ArmedDuringMembershipChange { node: NodeId, epoch: u64 },
    /// An aggregator has sent an AggCommit under an arm id for which no leader has activated it;
    /// see [`super::aggregated`].
    #[error(
        "the aggregator works under a valid arm id \
         (docs/internals/protocol/invariants.md#the-aggregator-only-repeats): aggregator {number} \
         sends an AggCommit under arm id {arm:x}, for which no leader has armed it"
    )]
    AggregatorNotArmed { number: u16, arm: u64 },
    /// An aggregator has sent something that its received messages do not justify; see
    /// [`super::aggregated`].
    #[error(
        "the aggregator repeats only what it has received \
         (docs/internals/protocol/aggregator.md): aggregator {number} {what}"
    )]
    AggregatorInvents { number: u16, what: &'static str },
    /// An aggregator has reported a higher match index than the member acknowledged; see
    /// [`super::aggregated`].
    #[error(
        "the aggregator repeats only what members acknowledged \
         (docs/internals/protocol/invariants.md#the-aggregator-only-repeats): aggregator {number} \
         reports match index {said} for {member:?}, which acknowledged {told} under that arm id"
    )]
    AggregatorOverstatesMember {
        number: u16,
        member: MemberId,
        said: LogIndex,
        told: LogIndex,
    },
    /// An aggregator has announced a commit index that no majority holds, or one from an earlier
    /// term; see [`super::aggregated`].
    #[error(
        "the aggregator announces only what a majority holds \
         (docs/internals/protocol/invariants.md#the-aggregator-only-repeats): aggregator {number} \
         announces commit index {commit}; a majority of the voters holds {majority}, and the term \
         begins at index {first}"
    )]
    AggregatorCommitWithoutMajority {
        number: u16,
        commit: LogIndex,
        majority: LogIndex,
        first: LogIndex,
    },
    /// A router has forwarded a request to an unregistered or silent worker; see
    /// [`super::routing`].
    #[error(
        "a router uses live workers only (docs/internals/protocol/flow-control.md): the router \
         forwards {rpc:?} to {worker}, which is not registered or has been silent for too long"
    )]
    RoutedToUnavailableWorker { rpc: RpcId, worker: Address },
    /// A router has forwarded the packets of one request to different workers; see
    /// [`super::routing`].
    #[error(
        "all packets of a request go to one worker (docs/internals/protocol/flow-control.md): the \
         router forwards packets of {rpc:?} to {first} and to {second}"
    )]
    RequestSplitAcrossWorkers {
        rpc: RpcId,
        first: Address,
        second: Address,
    },
    /// A router has given a worker more unanswered requests than the bound allows; see
    /// [`super::routing`].
    #[error(
        "JBSQ bounds each worker's queue (docs/internals/protocol/flow-control.md): worker \
         {worker} has at least {unanswered} unanswered requests; the bound is {bound}"
    )]
    WorkerOverloaded {
        worker: Address,
        unanswered: usize,
        bound: usize,
    },
    /// A router has refused a request that it had already forwarded; see [`super::routing`].
    #[error(
        "a forwarded request is not refused (docs/internals/protocol/flow-control.md): the router \
         sends a DROP for {rpc:?}, which it has forwarded to worker {worker}"
    )]
    ForwardedRequestRefused { rpc: RpcId, worker: Address },
    /// Requests wait in a router although a worker is free; see [`super::routing`].
    #[error(
        "no request waits while a worker is free (docs/internals/protocol/flow-control.md): \
         {waiting} requests wait at the router although worker {worker} is free"
    )]
    WaitsDespiteFreeWorker { worker: Address, waiting: usize },
    /// A router has dropped a worker that has neither left nor been silent; see [`super::routing`].
    #[error(
        "a router keeps a worker until it leaves or is silent \
         (docs/internals/protocol/flow-control.md): the router lacks worker {worker}"
    )]
    WorkerForgotten { worker: Address },
    /// A gateway has miscounted its requests in flight; see [`super::admission`].
    #[error(
        "a credit returns by FEEDBACK or at its deadline \
         (docs/internals/protocol/flow-control.md): the gateway {what}"
    )]
    CreditMiscounted { what: String },
    /// A gateway has admitted a request beyond its limit of requests in flight; see
    /// [`super::admission`].
    #[error(
        "a gateway limits the requests in flight (docs/internals/protocol/flow-control.md): the \
         gateway admits {operation:?} while at least {in_flight} are in flight; the limit is \
         {limit}"
    )]
    AdmittedTooMany {
        operation: Operation,
        in_flight: usize,
        limit: usize,
    },
    /// A gateway has refused a retransmission of an operation that it had admitted; see
    /// [`super::admission`].
    #[error(
        "an admitted operation is not refused (docs/internals/protocol/flow-control.md): the \
         gateway sends a DROP for {operation:?}, which it has admitted before"
    )]
    AdmittedOperationRefused { operation: Operation },
    /// A gateway has forwarded one packet of a message after refusing another; see
    /// [`super::admission`].
    #[error(
        "a message passes whole or not at all (docs/internals/protocol/flow-control.md): the \
         gateway forwards a packet of {operation:?} after it has refused another packet of it"
    )]
    MessagePartlyForwarded { operation: Operation },
    /// A gateway has refused a request although it was below its limit; see [`super::admission`].
    #[error(
        "a gateway refuses requests only at its limit (docs/internals/protocol/flow-control.md): \
         the gateway sends a DROP while {in_flight} requests are in flight; the limit is {limit}"
    )]
    RefusedNeedlessly { in_flight: usize, limit: usize },
    /// A gateway has neither forwarded nor refused a request; see [`super::admission`].
    #[error(
        "a gateway forwards or refuses every request (docs/internals/protocol/flow-control.md): \
         the gateway has ignored {operation:?}"
    )]
    RequestIgnored { operation: Operation },
    /// Two nodes lead the same term; see [`super::one_leader`].
    #[error(
        "one leader per term (docs/internals/protocol/invariants.md#rafts-guarantees): {first:?} \
         and {second:?} both lead term {term}"
    )]
    TwoLeaders {
        term: Term,
        first: MemberId,
        second: MemberId,
    },
    /// A node has voted for two candidates in one term; see [`super::votes`].
    #[error(
        "one vote per term (docs/internals/protocol/invariants.md#rafts-guarantees): {node:?} \
         votes for {first} and for {second} in term {term}"
    )]
    VotesTwice {
        node: MemberId,
        term: Term,
        first: NodeId,
        second: NodeId,
    },
    /// The term of a node has decreased; see [`super::votes`].
    #[error(
        "a node's term never decreases (docs/internals/protocol/invariants.md#rafts-guarantees): \
         {node:?} is in term {found} after it was in term {known} or voted in it"
    )]
    TermDecreases {
        node: MemberId,
        found: Term,
        known: Term,
    },
    /// The commit index of a node has decreased; see [`super::commit_index`].
    #[error(
        "the commit index never decreases \
         (docs/internals/protocol/invariants.md#rafts-guarantees): on {node} it goes from {known} \
         back to {found}"
    )]
    CommitIndexDecreases {
        node: NodeId,
        found: LogIndex,
        known: LogIndex,
    },
    /// The commit index of a node exceeds the end of its log; see [`super::commit_index`].
    #[error(
        "the commit index stays within the log \
         (docs/internals/protocol/invariants.md#rafts-guarantees): {node} has commit index \
         {commit}, but its log ends at {last}"
    )]
    CommittedBeyondLog {
        node: NodeId,
        commit: LogIndex,
        last: LogIndex,
    },
    /// A node has executed entries beyond its commit index; see [`super::commit_index`].
    #[error(
        "only committed entries are executed \
         (docs/internals/protocol/invariants.md#rafts-guarantees): {node} has executed up to \
         index {applied}, but its commit index is {commit}"
    )]
    AppliedBeyondCommit {
        node: NodeId,
        applied: LogIndex,
        commit: LogIndex,
    },
    /// Two logs differ at or directly before an entry with the same index and term; see
    /// [`super::log_matching`].
    #[error(
        "log matching (docs/internals/protocol/invariants.md#rafts-guarantees): at index {index} \
         of term {term}, {node} holds {found:?} after term {found_before}; another log holds \
         {known:?} after term {known_before}"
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
    /// The log of a new leader lacks a committed entry; see [`super::leader_completeness`].
    #[error(
        "leader completeness (docs/internals/protocol/invariants.md#rafts-guarantees): {node} \
         leads term {term} with term {found:?} at index {index} of its log; the committed entry \
         there has term {committed}"
    )]
    LeaderIncomplete {
        node: NodeId,
        term: Term,
        index: LogIndex,
        committed: Term,
        found: Option<Term>,
    },
    /// Two nodes have executed entries of different terms at the same index; see
    /// [`super::leader_completeness`].
    #[error(
        "state-machine safety (docs/internals/protocol/invariants.md#rafts-guarantees): at index \
         {index} {node} executes an entry of term {found}; another node has executed one of term \
         {known}"
    )]
    CommittedTwice {
        node: NodeId,
        index: LogIndex,
        found: Term,
        known: Term,
    },
    /// Two nodes have executed different entries at the same index; see [`super::same_log`].
    #[error(
        "state-machine safety (docs/internals/protocol/invariants.md#rafts-guarantees): at index \
         {index} {node} executes {found:?}; another node has executed {known:?}"
    )]
    EntriesDiffer {
        node: NodeId,
        index: LogIndex,
        found: Box<Entry>,
        known: Box<Entry>,
    },
    /// Two nodes disagree on an entry's replier (the node chosen to reply); see
    /// [`super::same_log`].
    #[error(
        "an entry has one replier \
         (docs/internals/protocol/invariants.md#the-replier-never-changes): at index {index} \
         {node} has replier {found}; another node has {known}"
    )]
    RepliersDiffer {
        node: NodeId,
        index: LogIndex,
        found: NodeId,
        known: NodeId,
    },
    /// A node has executed entries out of log order; see [`super::same_log`].
    #[error(
        "entries are executed in log order \
         (docs/internals/protocol/invariants.md#rafts-guarantees): {node} executes index {index} \
         after index {previous}"
    )]
    OutOfOrder {
        node: NodeId,
        index: LogIndex,
        previous: LogIndex,
    },
    /// The body in a node's log does not have the length that its entry states; see
    /// [`super::bodies`].
    #[error(
        "an entry enters the log with its body \
         (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body): at index \
         {index} {node} holds a body of {found} bytes; the entry names one of {expected} bytes"
    )]
    BodyMissing {
        node: NodeId,
        index: LogIndex,
        expected: usize,
        found: usize,
    },
    /// The body in a node's log does not have the digest that its entry states; see
    /// [`super::bodies`].
    #[error(
        "an entry enters the log with its body \
         (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body): at index \
         {index} {node} holds a body whose identity is not the one that the entry names"
    )]
    BodyWrong { node: NodeId, index: LogIndex },
    /// A node has acknowledged entries that it has not persisted; see [`super::bodies`].
    #[error(
        "only persisted entries are acknowledged \
         (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body): {node} \
         acknowledges up to index {matched}, but has persisted up to {persisted}"
    )]
    AcknowledgedBeyondPersisted {
        node: NodeId,
        matched: LogIndex,
        persisted: LogIndex,
    },
    /// The read-only flag of an entry contradicts the service's classification; see
    /// [`super::read_only`].
    #[error(
        "the service decides what is a read \
         (docs/internals/protocol/invariants.md#the-service-classifies-requests): on {node} the \
         read-only flag of index {index} contradicts the service, which classifies the request as \
         {class:?}"
    )]
    ReadOnlyFlagWrong {
        node: NodeId,
        index: LogIndex,
        class: Class,
    },
    /// A read has run on a node other than its replier (the node chosen to reply); see
    /// [`super::read_only`].
    #[error(
        "a read runs on its replier only \
         (docs/internals/protocol/invariants.md#the-service-classifies-requests): {node} runs the \
         read at index {index}, whose replier is {replier}"
    )]
    ReadOnWrongNode {
        node: NodeId,
        index: LogIndex,
        replier: NodeId,
    },
    /// An entry that is not a write has changed the state of the service; see [`super::read_only`].
    #[error(
        "only writes change the state \
         (docs/internals/protocol/invariants.md#the-service-classifies-requests): on {node} index \
         {index} has the effect {effect:?}, but changes the state hash from {before:016x} to \
         {after:016x}"
    )]
    ReadChangesState {
        node: NodeId,
        index: LogIndex,
        effect: Effect,
        before: u64,
        after: u64,
    },
    /// A leader has assigned too many unapplied operations to one replier (the node chosen to
    /// reply); see [`super::replier_queue`].
    #[error(
        "a replier has at most B pending entries \
         (docs/internals/protocol/invariants.md#bounded-queues): in term {term} leader {leader} \
         has assigned {owed} operations to {replier} that {replier} has not reported applied; B \
         is {limit}"
    )]
    QueueTooLong {
        leader: NodeId,
        term: Term,
        replier: NodeId,
        owed: usize,
        limit: usize,
    },
    /// A leader has too many entries that it has proposed but not applied; see [`super::window`].
    #[error(
        "at most P entries are announced and not applied \
         (docs/internals/protocol/invariants.md#bounded-queues): in term {term} leader {leader} \
         has {announced}; P is {limit}"
    )]
    WindowTooLong {
        leader: NodeId,
        term: Term,
        announced: u64,
        limit: usize,
    },
    /// A node has committed a different entry than the one already committed at that index; see
    /// [`super::verified`].
    #[error(
        "all nodes commit the same entries \
         (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries): in term \
         {current} {node} commits an entry of term {found} at index {index}; the committed entry \
         there has term {known}"
    )]
    CommitsDifferentEntry {
        node: NodeId,
        current: Term,
        index: LogIndex,
        found: Term,
        known: Term,
    },
    /// A node has committed an entry before a majority had persisted it and an entry of the current
    /// term; see [`super::verified`].
    #[error(
        "a commit needs a majority that has persisted the entry and one of the current term \
         (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body): in term \
         {current} {node} commits index {index} of term {term}; {held:?} have persisted it, and \
         the voters are {voters:?}"
    )]
    CommitsWithoutMajority {
        node: NodeId,
        current: Term,
        index: LogIndex,
        term: Term,
        held: Vec<MemberId>,
        voters: Vec<MemberId>,
    },
    /// A node leads without the votes of a majority; see [`super::elected`].
    #[error(
        "a leader needs the votes of a majority \
         (docs/internals/protocol/invariants.md#rafts-guarantees): {node:?} leads term {term} \
         with the votes of {votes:?}; the voters are {voters:?}"
    )]
    NotElected {
        node: MemberId,
        term: Term,
        votes: Vec<MemberId>,
        voters: Vec<MemberId>,
    },
    /// A leader has proposed a membership before the previous one and an entry of its own term were
    /// committed; see [`super::changes`].
    #[error(
        "one membership change at a time (docs/internals/protocol/membership.md#membership): in \
         term {term} leader {leader} proposes epoch {epoch} at index {index}; the previous \
         membership is at index {before_at}, and the commit index is {commit}, of term \
         {commit_term:?}"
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
    /// A node uses a membership whose entry is no longer in its log; see [`super::changes`].
    #[error(
        "a node uses the latest membership in its log \
         (docs/internals/protocol/membership.md#membership): {node} uses one from index {since}, \
         but its log, which ends at {last}, has none there"
    )]
    MembershipNotInLog {
        node: NodeId,
        since: LogIndex,
        last: LogIndex,
    },
    /// A leader has proposed a membership that may not follow the previous one; see
    /// [`super::changes`].
    #[error(
        "memberships change by valid steps (docs/internals/protocol/membership.md#membership): at \
         index {index} leader {leader} proposes {after:?} after {before:?}"
    )]
    InvalidMembershipStep {
        leader: NodeId,
        index: LogIndex,
        before: Box<Membership>,
        after: Box<Membership>,
    },
    /// Two different committed memberships have the same epoch; see [`super::epochs`].
    #[error(
        "an epoch names one membership (docs/internals/protocol/membership.md#membership): {node} \
         has committed {found:?}; {known:?} is committed with the same epoch"
    )]
    EpochReused {
        node: NodeId,
        found: Box<Membership>,
        known: Box<Membership>,
    },
    /// A node has sent an uncommitted membership to another node; see [`super::epochs`].
    #[error(
        "nodes announce only committed memberships \
         (docs/internals/protocol/membership.md#membership): {node} sends {told:?}, which is not \
         committed"
    )]
    UncommittedMembershipSent { node: NodeId, told: Box<Membership> },
    /// A process without data has started under a member identity that was already in use; see
    /// [`super::identities`].
    #[error(
        "an identity is not reused (docs/internals/protocol/restart.md): a process without data \
         starts as {member:?}, although another one has already run under this identity"
    )]
    IdentityReused { member: MemberId },
    /// A process trusts a data directory that an earlier process found to be stale (rolled back);
    /// see [`super::identities`].
    #[error(
        "a refused node neither votes nor stores entries (docs/internals/protocol/restart.md): \
         {member:?} starts as if its data were complete, although an earlier process has learnt \
         that it is a stale store"
    )]
    StaleStoreForgotten { member: MemberId },
    /// A member has accepted a process whose data directory is stale (rolled back), although it
    /// knew of that node's later data.
    #[error(
        "a witness never accepts a stale store (docs/internals/protocol/restart.md): {witness:?} \
         accepts that of {member:?}"
    )]
    StaleStoreAccepted { member: MemberId, witness: MemberId },
    /// A new cluster id has appeared without an operator's command; see [`super::clusters`].
    #[error(
        "only an operator begins a cluster (docs/internals/protocol/restart.md): {node} belongs \
         to {cluster}, for which no command accounts"
    )]
    ClusterWithoutCommand {
        node: NodeId,
        cluster: hovercraft_core::ClusterId,
    },
    /// One write of a session has taken effect at two indices; see [`super::at_most_once`].
    #[error(
        "an operation takes effect at most once \
         (docs/internals/protocol/invariants.md#at-most-once): seq {seq} of session {client} \
         takes effect at index {first} and again at index {second} (on {node})"
    )]
    ExecutedTwice {
        node: NodeId,
        client: u64,
        seq: u64,
        first: LogIndex,
        second: LogIndex,
    },
    /// A node has requested votes without a majority of pre-votes; see [`super::pre_vote`].
    #[error(
        "a candidate needs a majority of pre-votes \
         (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss): {node:?} \
         requests votes in term {term} with pre-votes of {granted:?} only"
    )]
    MissingPreVotes {
        node: MemberId,
        term: Term,
        granted: Vec<MemberId>,
    },
    /// An operation has taken effect after its client had abandoned it; see [`super::fence`].
    #[error(
        "an abandoned operation takes no effect (docs/internals/protocol/sessions.md): seq {seq} \
         of session {client} takes effect at index {index}, although its client waits for nothing \
         below seq {first_unacked}"
    )]
    AbandonedOperationExecuted {
        client: u64,
        seq: u64,
        first_unacked: u64,
        index: LogIndex,
    },
    /// An entry has a different address, rid or first unacknowledged seq than its client sent; see
    /// [`super::stated`].
    #[error(
        "an entry states what its client has stated (docs/internals/protocol/sessions.md): index \
         {index} holds {entry:?}; the client at {from} sent this operation with rid {rid} and a \
         first unacknowledged seq from {least} to {most}"
    )]
    RequestAltered {
        index: LogIndex,
        entry: Box<Entry>,
        from: Address,
        rid: u16,
        least: u64,
        most: u64,
    },
    /// A node has executed an operation that differs from the one in its log entry; see
    /// [`super::bundled`].
    #[error(
        "a node executes the operations that a bundle holds (docs/internals/protocol/bundles.md): \
         at position {position} of index {index} {node} executes {entry:?}, but its log has \
         another one there"
    )]
    OperationAltered {
        node: NodeId,
        index: LogIndex,
        position: u8,
        entry: Box<Entry>,
    },
    /// A client has not kept an operation's own deadline, body or kind, or has sent it after its
    /// end; see [`super::own_fate`].
    #[error(
        "a client treats each operation by itself (docs/internals/protocol/bundles.md): client \
         {client} {what}"
    )]
    FateShared { client: usize, what: String },
    /// A client has reported an outcome that its packets do not justify; see [`super::outcomes`].
    #[error(
        "the packets of an operation justify its outcome (docs/internals/protocol/sessions.md): \
         client {client} {what}"
    )]
    OutcomeUnfounded { client: usize, what: String },
    /// A client has broken a rule for the use of its session; see [`super::session_use`].
    #[error(
        "a client follows the rules of sessions (docs/internals/protocol/sessions.md, \
         docs/internals/protocol/services.md#session-updates): client {client} {what} (session \
         {session})"
    )]
    SessionMisused {
        client: usize,
        session: u64,
        what: &'static str,
    },
    /// The service has seen the same index or the same random seed in the contexts of two writes.
    #[error(
        "each write has an index and a seed of its own (docs/internals/protocol/bundles.md): not \
         so at index {index}"
    )]
    ContextShared { index: u64 },
    /// An entry has had a different effect than the reference model of sessions predicts; see
    /// [`super::session_model`].
    #[error(
        "sessions open, execute, refuse and end as the log demands \
         (docs/internals/protocol/sessions.md): index {index} has the effect {found:?} instead of \
         {expected:?}; its entry is {entry:?}"
    )]
    WrongEffect {
        index: LogIndex,
        entry: Box<Entry>,
        found: Effect,
        expected: Effect,
    },
    /// A write without a session was executed twice within the deduplication window; see
    /// [`super::plain_once`].
    #[error(
        "a request without a session is ordered once (docs/internals/protocol/sessions.md): \
         {identity:?} is executed at index {first} and again at index {second}"
    )]
    SessionlessExecutedTwice {
        identity: Digest,
        first: LogIndex,
        second: LogIndex,
    },
    /// An entry has an earlier log time than a previous entry; see [`super::log_time`].
    #[error(
        "log time never decreases (docs/internals/protocol/sessions.md): at index {index} it goes \
         from {known:?} back to {found:?}"
    )]
    LogTimeDecreases {
        index: LogIndex,
        found: Instant,
        known: Instant,
    },
    /// An entry has had different effects on two replicas; see [`super::at_most_once`].
    #[error(
        "an entry has the same effect on every replica \
         (docs/internals/protocol/invariants.md#at-most-once): index {index} has the effect \
         {found:?} on {node}, and {known:?} on another node"
    )]
    EffectsDiffer {
        node: NodeId,
        index: LogIndex,
        found: Effect,
        known: Effect,
    },
    /// Two replies to the same operation differ; see [`super::same_reply`].
    #[error(
        "all replies to an operation are equal \
         (docs/internals/protocol/invariants.md#consistent-replies): {first} answers seq {seq} of \
         session {client} with {known:02x?} (entry {first_index}), and {second} with {found:02x?} \
         (entry {second_index})"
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
    /// Two nodes have different state hashes at the same index; see [`super::same_state`].
    #[error(
        "equal logs lead to equal states \
         (docs/internals/protocol/invariants.md#same-log-same-state): at index {index} the state \
         hash of {node} is {found:016x}, and that of another node is {known:016x}"
    )]
    StatesDiffer {
        node: NodeId,
        index: LogIndex,
        found: u64,
        known: u64,
    },
    /// A node considers its own state diverged, although no injected fault explains that; see
    /// [`super::same_state`].
    #[error(
        "equal logs lead to equal replies \
         (docs/internals/protocol/divergence.md#replicas-that-differ): at index {index} the \
         hashes of {node} differ from those of the majority, or from those that it has stored \
         before its restart"
    )]
    StateDistrusted { node: NodeId, index: LogIndex },
    /// A node has sent a vote or a vote request before persisting its vote; see
    /// [`super::persisted`].
    #[error(
        "a vote is persisted before it is sent \
         (docs/internals/protocol/invariants.md#rafts-guarantees): {node} votes for {vote:?} in \
         term {term}, but a crash would leave it with vote {safe_vote:?} in term {safe_term}"
    )]
    VoteNotPersisted {
        node: NodeId,
        term: Term,
        vote: Option<NodeId>,
        safe_term: Term,
        safe_vote: Option<MemberId>,
    },
    /// A node has acknowledged entries in a term that it has not persisted; see
    /// [`super::persisted`].
    #[error(
        "a term is persisted before entries are acknowledged in it \
         (docs/internals/protocol/invariants.md#rafts-guarantees): {node} acknowledges in term \
         {term}, but a crash would leave it in term {safe}"
    )]
    TermNotPersisted {
        node: NodeId,
        term: Term,
        safe: Term,
    },
    /// A node has counted or acknowledged an entry that is not on its disk; see
    /// [`super::persisted`].
    #[error(
        "an entry is persisted before it counts \
         (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body): {node} \
         counts index {index} of term {term:?}, but a crash would leave it with term {safe:?} \
         there"
    )]
    EntryNotPersisted {
        node: NodeId,
        index: LogIndex,
        term: Option<Term>,
        safe: Option<Term>,
    },
    /// The files of a node lack data that its store had reported as durable; see
    /// [`super::durable`].
    #[error(
        "the files of a node keep what was reported as safe (docs/internals/protocol/restart.md): \
         {node}: {what}"
    )]
    NotDurable { node: NodeId, what: String },
    /// A data structure of a node has exceeded its limit; see [`super::memory`].
    #[error(
        "everything is bounded (docs/internals/protocol/invariants.md#everything-is-bounded): \
         {node} holds {found} {what}; the limit is {limit}"
    )]
    Unbounded {
        node: NodeId,
        what: &'static str,
        found: usize,
        limit: usize,
    },
    /// The history that clients saw is not linearizable; see [`history::linearizability`].
    #[error(
        "clients see a linearizable history \
         (docs/internals/protocol/invariants.md#consistent-replies): part {part}: {verdict}"
    )]
    NotLinearizable { part: String, verdict: String },
    /// A client has received a wrong reply or refusal, or a write has taken effect more often than
    /// it was submitted. Checks of particular services and scenarios report it too.
    #[error(
        "clients receive valid answers \
         (docs/internals/protocol/invariants.md#consistent-replies): {what}"
    )]
    InvalidReply { what: String },
    /// A follower has acknowledged an entry that its leader does not have; see [`super::matched`].
    #[error(
        "a follower acknowledges only its leader's entries \
         (docs/internals/protocol/normal-case.md#acknowledgement): {node} acknowledges entry \
         {index} of term {found}, but the leader of term {term} has one of term {known}"
    )]
    OtherEntryAcknowledged {
        node: NodeId,
        term: Term,
        index: LogIndex,
        found: Term,
        known: Term,
    },
    /// A direct read ran before an entry that is older than the read; see [`super::stated`].
    #[error(
        "a direct read waits for the leader's last entry \
         (docs/internals/protocol/normal-case.md#direct-reads): {node} answers after entry \
         {index}, but entry {after} existed before the client sent the read"
    )]
    ReadTooEarly {
        node: NodeId,
        index: LogIndex,
        after: LogIndex,
    },
    /// A commit index without entries has made a follower rely on entries that it has not compared
    /// with the leader's; see [`super::notices`].
    #[error(
        "a notice commits only verified entries \
         (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries): {node} \
         relies on entry {index}, but has verified only {verified} entries in term {term}"
    )]
    BeyondVerified {
        node: NodeId,
        term: Term,
        index: LogIndex,
        verified: LogIndex,
    },
    /// An aggregator has issued the same arm id for two activations; see [`super::aggregated`].
    #[error(
        "an arm id names one arming (docs/internals/protocol/aggregator.md): aggregator {number} \
         gives out {arm:x} again"
    )]
    ArmIdReused { number: u16, arm: u64 },
    /// A node has the entry in its log that removes it from the group.
    #[error(
        "a node does not take the entry that removes it \
         (docs/internals/protocol/membership.md#membership): {node} has it at index {index}"
    )]
    OwnRemovalStored { node: NodeId, index: LogIndex },
    /// Parallel execution has given a different result than execution in log order; see
    /// [`crate::twin::Twin`].
    #[error(
        "workers change no result (docs/internals/protocol/services.md#parallel-execution): \
         {node} differs with {workers} workers: {what}"
    )]
    WorkersDiffer {
        node: NodeId,
        workers: usize,
        what: String,
    },
    /// A snapshot, log or applier has metadata that does not match the executed entries at its
    /// index; see [`super::snapshots`].
    #[error(
        "a state is that of its index \
         (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins): at index {index} \
         the {holder} of {node} has {what}"
    )]
    NotOfItsIndex {
        node: NodeId,
        holder: &'static str,
        index: LogIndex,
        what: String,
    },
    /// A replica that was restored from a snapshot behaves differently from its source; see
    /// [`super::restored`].
    #[error(
        "a snapshot holds the whole state \
         (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins): a replica continues \
         from that of {node} at index {index}, but {what}"
    )]
    RestoredDiffers {
        node: NodeId,
        index: LogIndex,
        what: String,
    },
    /// An entry has caused other service calls, or another context, than the log demands; see
    /// [`super::calls`].
    #[error(
        "the log decides the calls of the service (docs/internals/protocol/services.md#timers): \
         at index {index}, this fails: {what}"
    )]
    WrongCalls { index: LogIndex, what: String },
    /// A node has sent an unexpected reply, or has omitted an expected one; see [`super::replies`].
    #[error(
        "a node sends exactly the replies that its work demands \
         (docs/internals/protocol/normal-case.md#apply-and-reply): on {node}, {what}"
    )]
    WrongReplies { node: NodeId, what: String },
    /// A client has done more than its key permits.
    #[error(
        "a client has only the rights of its key (docs/internals/protocol/keys.md): index {index} \
         holds {what}"
    )]
    RightsExceeded { index: LogIndex, what: &'static str },
    /// An operator's command has changed the cluster's settings in a different way than it should.
    #[error(
        "a command changes only its own setting (docs/internals/protocol/upgrades.md#settings): \
         {what}"
    )]
    WrongSettings { what: String },
    /// A node that knows that its state has diverged has given work to its applier; see
    /// [`super::same_state`].
    #[error(
        "a diverged replica executes nothing \
         (docs/internals/protocol/divergence.md#replicas-that-differ): {node} gives work to its \
         applier"
    )]
    DivergedWorks { node: NodeId },
    /// A session has begun or ended at the wrong time, or the session table or the service has a
    /// wrong view of it.
    #[error(
        "sessions begin and end as the log demands \
         (docs/internals/protocol/services.md#session-updates): {what}"
    )]
    WrongSession { what: String },
    /// A client application has received a message of its session twice or out of order, or has
    /// missed one that it must not miss.
    #[error(
        "messages arrive once and in order \
         (docs/internals/protocol/invariants.md#events-arrive-once-and-in-order): {what}"
    )]
    WrongMessage { what: String },
    /// The log time or time of day that a service sees has decreased, or its token has not risen
    /// with the index.
    #[error(
        "log time and the time of day never decrease, and tokens rise: not so at index {index}"
    )]
    TimeDecreases { index: LogIndex },
    /// An operator's command or a procedure from operating.md has failed, or has lost more than it
    /// states.
    #[error("a recipe of operating.md loses no more than it states: {what}")]
    RecipeFails { what: String },
    /// The archiver has failed or has claimed too much, or a replay gives a wrong state or none.
    #[error(
        "an archive recovers the states that the cluster had \
         (docs/internals/protocol/archive.md#archive-and-replay): {what}"
    )]
    ArchiveFails { what: String },
    /// A second cluster on the same multicast addresses was affected by the cluster under test.
    #[error(
        "clusters never mix (docs/internals/protocol/clusters.md#cluster-id): in the other \
         cluster, {what}"
    )]
    ClustersMix { what: String },
    /// The order of the log contradicts real time.
    #[error(
        "an operation sees all operations that were answered before it \
         (docs/internals/protocol/invariants.md#consistent-replies): {what}"
    )]
    StaleReply { what: String },
    /// Copies of the service differ although they have executed the same log; see
    /// [`crate::check()`].
    #[error("the service is not deterministic: {what}")]
    NotDeterministic { what: String },
    /// The new program of a service does not behave like the old one before the version changes, or
    /// cannot take over its state; see [`Check::upgrade_from`](crate::Check::upgrade_from).
    #[error("the upgrade is not safe: {what}")]
    UpgradeUnsafe { what: String },
    /// A leader has changed the version of the service too early.
    #[error(
        "the version changes when all members can execute it \
         (docs/internals/protocol/upgrades.md#rolling-upgrade): index {index} puts version \
         {version} into force, but {member:?} has never run the new program"
    )]
    VersionTooEarly {
        index: LogIndex,
        version: u32,
        member: MemberId,
    },
    /// A node has not executed the version of the service that the log has put into force.
    #[error(
        "the log decides the version of the service \
         (docs/internals/protocol/upgrades.md#rolling-upgrade): {what}"
    )]
    WrongVersion { what: String },
    /// A condition that the author of the service has stated does not hold, table keys sort
    /// wrongly, or a failed transaction was not undone; see [`crate::check()`].
    #[error("{what}")]
    InvariantBroken { what: String },
    /// The service cannot write a snapshot, or cannot restore one; see [`crate::check()`].
    #[error("{what}")]
    SnapshotFails { what: String },
    /// The service panicked; see [`crate::check()`].
    #[error("the service panicked {what}")]
    ServicePanicked { what: String },
}

/// Identifies an operation at a gateway: by its session and seq, or otherwise by its RPC id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// Operation of a session: client id, seq, and the number of the client's key.
    Session(u64, u64, u32),
    /// Request for a new session: client address, nonce, and the number of the client's key.
    Opening(Address, u64, u32),
    /// Request without a session.
    Plain(RpcId),
}
