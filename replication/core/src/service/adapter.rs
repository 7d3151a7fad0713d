//! Runs a [`Service`] as a [`StateMachine`].
//!
//! During a rolling upgrade, the cluster still executes an older version of the service, called the
//! *active* version. [`Typed`] makes the new service behave like that version:
//!
//! | Active version | Executed by | Accepted requests | Snapshot layout |
//! |---|---|---|---|
//! | The service's own | The service | All that decode | Its own |
//! | Older, but compatible | The service | Those without new variants | Omits new fields |
//! | Before the migration | The previous service | Delegated | Delegated |
//!
//! Old and new binaries therefore give the same replies and can read each other's snapshots
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::BoxError;
use super::codec::{self, DecodeError, Encoding, decode, decode_request, encode_reply};
use super::data::{Data, Detail};
use super::error_code::ErrorCode;
use super::idempotency::{IdempotencyKeys, KeyUsage, KeyedWrite};
use super::parallel::Filter;
use super::rollback::{Call, Rollback};
use super::schema::{
    Mapping, NewVariants, Rules, compare, decode_older, encode_older, visit_tables,
};
use super::state_view::{StateView, decode_state, encode_plain_fields};
use super::version::{COMPATIBILITY_CHECKED, OlderVersion, Schemas};
use super::{
    Class, ClientId, Context, Descriptor, Machine, MethodTable, Metrics, Partitions, QueryContext,
    Reply, Service, SessionEnd, ShortRead, SnapshotView, StateMachine, Versions, ViewOffer,
};
use crate::Format;
use crate::reasons::MISCLASSIFIED;
use crate::service::table::{LayoutsGuard, Summary, scope};

/// Adapts a [`Service`] to a [`StateMachine`] by decoding requests and encoding replies.
///
/// Requests unknown to the active version are [refused](Reply::refuse). A write with an
/// idempotency key runs only once, even if several clients with the same client key send it.
#[derive(Debug, Default)]
pub struct Typed<S> {
    /// The wrapped service. Use [`current`](Self::current) if a migration may still be pending.
    pub service: S,
    idempotency_keys: IdempotencyKeys,
    active_version: ActiveVersion,
    /// `None` until a call needs it, so that views are cheap.
    rollback: Option<Box<Rollback>>,
}

/// The parts that survive a migration, besides the state whose tables report to the [`Rollback`].
pub(super) type Companions = (IdempotencyKeys, Option<Box<Rollback>>);

/// How the active version relates to the one this binary implements.
#[derive(Debug, Default)]
enum ActiveVersion {
    /// Not set yet: the service is in its initial state, or runs without a log.
    #[default]
    Unset,
    Own,
    Older(Arc<OlderVersion>),
    /// A version before the migration. The previous service owns the state and the idempotency keys
    /// until then.
    Previous(Box<dyn Machine>),
}

impl<S: Service> Typed<S> {
    pub(super) fn new(service: S) -> Self {
        Self {
            service,
            idempotency_keys: IdempotencyKeys::default(),
            active_version: ActiveVersion::Unset,
            rollback: None,
        }
    }

    /// Decodes a [snapshot](StateMachine::snapshot) of the service's own version.
    pub fn from_snapshot(snapshot: &[u8]) -> Result<Self, DecodeError> {
        let mut idempotency_keys = IdempotencyKeys::default();
        let service = decode(idempotency_keys.restore(snapshot)?)?;
        Ok(Self {
            service,
            idempotency_keys,
            active_version: ActiveVersion::Own,
            rollback: None,
        })
    }

    /// Returns the wrapped service, or `None` if its [migration](Service::migration) hasn't run
    /// yet.
    pub fn current(&self) -> Option<&S> {
        match self.active_version {
            ActiveVersion::Previous(_) => None,
            _ => Some(&self.service),
        }
    }

    pub(super) fn into_parts(self) -> (S, Companions) {
        (self.service, (self.idempotency_keys, self.rollback))
    }

    #[inline]
    fn decode_known_request<'a>(&self, request: &'a [u8]) -> Option<(S::Request, Option<&'a str>)> {
        match &self.active_version {
            ActiveVersion::Older(older) if !older.knows_request::<S>(request) => None,
            _ => decode_request(request),
        }
    }

    /// Runs `call` by means of `execute`, in a transaction that a failure rolls back.
    #[inline(always)]
    fn run(
        &mut self,
        call: Call<&[u8]>,
        context: &mut Context<'_>,
        mut execute: impl FnMut(&mut S, &mut Context<'_>),
    ) {
        let _layouts = self.active_version.enter_layouts();
        // Workers change partitions behind our back, so a journal would miss their calls.
        if S::PARTITION_COUNT > 0 || context.format() == Format::FIRST {
            execute(&mut self.service, context);
        } else {
            let rollback = self.rollback.get_or_insert_default();
            rollback.run(&mut self.service, call, context, execute);
        }
    }

    fn restart_rollback(&mut self) {
        if let Some(rollback) = &mut self.rollback {
            rollback.restart();
        }
    }

    fn run_callback(&mut self, call: Call<&[u8]>, context: &mut Context<'_>) {
        self.run(call, context, |service, context| {
            call.execute(service, context);
        });
        context.take_has_rebuilt();
    }

    /// The view needs neither the idempotency keys, which reads ignore, nor the active version,
    /// which has already accepted the request.
    #[inline]
    fn view_for(&self, request: &S::Request) -> Option<Self> {
        self.service.read_view(request).map(Self::new)
    }

    /// `active` must be a version that needs no migration.
    fn compare_with(active: &Descriptor) -> ActiveVersion {
        match active.version() {
            0 => ActiveVersion::Unset,
            version if version >= S::VERSION => ActiveVersion::Own,
            _ => {
                let own = Descriptor::of::<S>(active.name()).expect(COMPATIBILITY_CHECKED);
                if let Some(warning) = own.default_warning(active) {
                    tracing::warn!("{warning}");
                }
                ActiveVersion::Older(Arc::new(OlderVersion::of::<S>(active)))
            }
        }
    }

    /// Keeps worker threads from executing requests that the active version doesn't know.
    fn restrict_workers(&mut self) {
        let Some(partitions) = self.service.partitions() else {
            return;
        };
        let ActiveVersion::Older(older) = &self.active_version else {
            partitions.restrict(None);
            return;
        };

        let tables = &older.tables;
        let older = Arc::clone(older);
        let is_known = Arc::new(move |request: &[u8]| older.knows_request::<S>(request));
        partitions.restrict(Some(Filter::new(is_known, tables)));
    }

    /// Runs the service's migration, which replaces our state with one converted from `previous`.
    fn migrate(
        &mut self,
        mut previous: Box<dyn Machine>,
        to: &Descriptor,
        context: &mut Context<'_>,
    ) -> Result<(), String> {
        let migration = S::migration()
            .ok_or("`migration` returned `None` after previously returning `Some`")?;
        let versions = previous.versions(to.name())?;

        // The previous service may itself be newer than the active version.
        let earlier_events = context.effects().messages.len();
        previous.upgrade(versions.own(), context)?;
        let _layouts = self.active_version.enter_layouts();
        (self.service, (self.idempotency_keys, self.rollback)) = migration.run(previous, context);
        self.restart_rollback();

        // Cached replies are only usable if the new types can still decode them and their requests.
        let old = versions
            .own()
            .schemas()
            .expect("the previous service is typed");
        // Our own types may be newer than `to`, and every build must drop the same things.
        let new = to.schemas().expect(COMPATIBILITY_CHECKED);
        let is_extended = |old, new, rules| {
            compare(old, new, rules).is_ok_and(|mapping| mapping.removed().is_none())
        };
        if !is_extended(old.request(), new.request(), Rules::Message)
            || !is_extended(old.reply(), new.reply(), Rules::Message)
        {
            self.idempotency_keys.drop_replies();
        }
        // Events that the previous service has just sent would reach clients of the new version,
        // which might misread them.
        if !is_extended(old.event(), new.event(), Rules::Event) {
            context.truncate_events(earlier_events);
        }
        Ok(())
    }
}

impl ActiveVersion {
    /// Makes tables on this thread encode rows in the active version's layout, until the guard is
    /// dropped.
    #[inline]
    fn enter_layouts(&self) -> Option<LayoutsGuard> {
        Some(self.older()?.tables.enter())
    }

    #[inline]
    fn older(&self) -> Option<&Arc<OlderVersion>> {
        if let Self::Older(older) = self {
            Some(older)
        } else {
            None
        }
    }
}

impl<S: Service> StateMachine for Typed<S> {
    const VERSION: u32 = S::VERSION;

    /// Treats an undecodable request as a write, so that every replica caches its refusal in the
    /// session. A retransmission is then never executed, even by a later version that can decode
    /// it.
    fn classify(request: &[u8]) -> Class {
        decode_request(request).map_or(Class::Write, |(request, _)| S::classify(&request))
    }

    fn classify_in(version: u32, request: &[u8]) -> Class {
        if (1..S::VERSION).contains(&version)
            && let Some(migration) = S::migration()
            && version <= migration.version()
        {
            return migration.classify(version, request);
        }
        Self::classify(request)
    }

    /// Allows undecodable requests, so that they are refused for the right reason.
    fn allow_over_quota(request: &[u8]) -> bool {
        decode_request(request).is_none_or(|(request, _)| S::allow_over_quota(&request))
    }

    fn allow_over_quota_in(version: u32, request: &[u8]) -> bool {
        match S::migration() {
            Some(migration) if (1..=migration.version()).contains(&version) => {
                migration.allow_over_quota(version, request)
            }
            _ => Self::allow_over_quota(request),
        }
    }

    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool {
        if let ActiveVersion::Previous(previous) = &self.active_version {
            return previous.repeat_reply(request, context, reply);
        }
        let Some((_, Some(key))) = self.decode_known_request(request) else {
            return false;
        };
        let write = KeyedWrite::new(context, key, request);
        self.idempotency_keys.repeat_reply(&write, reply)
    }

    fn has_rolled_back(&self) -> bool {
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.has_rolled_back(),
            _ => self.rollback.as_ref().is_some_and(|it| it.is_intact()),
        }
    }

    fn omit(&mut self, request: &Bytes, context: &QueryContext) {
        if let ActiveVersion::Previous(previous) = &mut self.active_version {
            return previous.omit(request, context);
        }
        // Admitting a key expires others, and that is outside of the transaction.
        if let Some((_, Some(key))) = self.decode_known_request(request) {
            let write = KeyedWrite::new(context, key, request);
            let unused = &mut Reply::new(0);
            self.idempotency_keys.admit(context, &write, unused);
        }
    }

    fn record_busy_time(&mut self, duration: Duration) {
        match (&mut self.active_version, &mut self.rollback) {
            (ActiveVersion::Previous(previous), _) => previous.record_busy_time(duration),
            (_, Some(rollback)) => rollback.record_busy_time(duration),
            (_, None) => {}
        }
    }

    fn key_usage(&self) -> KeyUsage {
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.key_usage(),
            _ => self.idempotency_keys.usage(),
        }
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        if let ActiveVersion::Previous(previous) = &mut self.active_version {
            previous.apply(request, context, reply);
            return;
        }
        let Some((value, key)) = self.decode_known_request(request) else {
            refuse_unknown(context, reply);
            return;
        };

        let keyed = key.map(|key| KeyedWrite::new(context, key, request));
        if let Some(write) = &keyed
            && !self.idempotency_keys.admit(context, write, reply)
        {
            return;
        }

        context.take_has_rebuilt();
        let call = Call::Write(&request[..]);
        let mut decoded = Some(value);
        self.run(call, context, |service, context| match decoded.take() {
            Some(request) => {
                let value = service.apply(request, &mut context.with_events());
                encode_reply(&value, context, reply);
            }
            None => repeat_write(service, call, context, reply),
        });
        if context.take_has_rebuilt() {
            reply.mark_rebuilt();
        }
        if let Some(write) = &keyed {
            self.idempotency_keys.record(context, write, reply);
        }
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        if let ActiveVersion::Previous(previous) = &self.active_version {
            previous.query(request, context, reply);
            return;
        }
        match self.decode_known_request(request) {
            Some((request, _)) => execute_read(&self.service, request, context, reply),
            None => refuse_unknown(context, reply),
        }
    }

    fn read_view(&self, request: &[u8]) -> Option<Self> {
        // The previous service's views have another type, so only `view_or_query` can offer them.
        self.current()?;
        self.view_for(&self.decode_known_request(request)?.0)
    }

    fn view_or_query(&self, request: &Bytes, short: ShortRead<'_>) -> Option<ViewOffer> {
        if let ActiveVersion::Previous(previous) = &self.active_version {
            return previous.view_or_query(request, short);
        }
        let Some((request, _)) = self.decode_known_request(request) else {
            let (context, reply) = short?;
            refuse_unknown(context, reply);
            return None;
        };

        let offer = ViewOffer::ask(|| self.view_for(&request), Self::query);
        if let (None, Some((context, reply))) = (&offer, short) {
            execute_read(&self.service, request, context, reply);
        }
        offer
    }

    fn prefetch(&self, request: &Bytes) {
        // The service may read one row to learn which others to prefetch.
        let _layouts = self.active_version.enter_layouts();
        if let ActiveVersion::Previous(previous) = &self.active_version {
            previous.prefetch(request);
        } else if let Some((request, _)) = self.decode_known_request(request) {
            self.service.prefetch(&request);
        }
    }

    fn prefetch_timer(&self, id: u64) {
        let _layouts = self.active_version.enter_layouts();
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.prefetch_timer(id),
            _ => self.service.prefetch_timer(id),
        }
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        match &mut self.active_version {
            ActiveVersion::Previous(previous) => previous.timer(id, context),
            _ => self.run_callback(Call::Timer(id), context),
        }
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        match &mut self.active_version {
            ActiveVersion::Previous(previous) => previous.session_opened(client, context),
            _ => self.run_callback(Call::SessionOpened(client), context),
        }
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        match &mut self.active_version {
            ActiveVersion::Previous(previous) => previous.session_closed(client, reason, context),
            _ => self.run_callback(Call::SessionClosed(client, reason), context),
        }
    }

    /// Returns `None` while an older version is active, because the new fields differ between
    /// replicas until the upgrade.
    fn state_hash(&self) -> Option<u64> {
        if !matches!(
            self.active_version,
            ActiveVersion::Unset | ActiveVersion::Own
        ) {
            return None;
        }
        self.service
            .state_hash()
            .or_else(|| Some(self.tables(true)?.hash))
    }

    fn metrics(&self, metrics: &mut Metrics) {
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.metrics(metrics),
            _ => self.service.metrics(metrics),
        }
    }

    fn methods(&self) -> MethodTable {
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.methods(),
            _ => MethodTable::of::<S>(),
        }
    }

    fn tables(&self, is_needed: bool) -> Option<Summary> {
        let identity = Mapping::default();
        let mapping = match &self.active_version {
            ActiveVersion::Previous(previous) => return previous.tables(is_needed),
            ActiveVersion::Older(older) => &older.state,
            ActiveVersion::Unset | ActiveVersion::Own => &identity,
        };

        let schemas = Schemas::of::<S>().ok()?;
        if !schemas.state().has_tables() || (!is_needed && self.service.state_hash().is_some()) {
            return None;
        }
        scope::inspect(|| visit_tables(&self.service, schemas.state(), mapping))
    }

    fn plain_fields(&self) -> Option<Vec<u8>> {
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.plain_fields(),
            active => encode_plain_fields(&self.service, active.older()),
        }
    }

    fn data(&self, detail: Detail, context: &QueryContext) -> Result<Data<'_>, String> {
        match &self.active_version {
            ActiveVersion::Previous(previous) => previous.data(detail, context),
            _ => Data::of(&self.service, detail),
        }
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        match &mut self.active_version {
            ActiveVersion::Previous(previous) => previous.partitions(),
            _ => self.service.partitions(),
        }
    }

    /// Panics if the state can't be written in the active version's layout, or not read back.
    fn snapshot(&self) -> Vec<u8> {
        let mut snapshot = Vec::new();
        let written = self.view().write(&mut snapshot);
        written.unwrap_or_else(|why| panic!("{why}"));
        snapshot
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        if let ActiveVersion::Previous(previous) = &self.active_version {
            return previous.view();
        }
        let older = self.active_version.older();
        Box::new(StateView::of(&self.service, older, &self.idempotency_keys))
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), BoxError> {
        if let ActiveVersion::Previous(previous) = &mut self.active_version {
            return Ok(previous.restore_from(&mut snapshot)?);
        }

        self.restart_rollback();
        let state = self.idempotency_keys.restore(snapshot)?;
        self.service = decode_state(state, self.active_version.older())?;
        self.restrict_workers();
        Ok(())
    }

    fn versions(name: &str) -> Result<Versions, String> {
        Versions::of::<S>(name)
    }

    fn set_active_version(&mut self, active: &Descriptor) {
        self.restart_rollback();
        if let Some(migration) = S::migration()
            && (1..=migration.version()).contains(&active.version())
        {
            let mut previous = migration.initial();
            previous.set_active_version(active);
            self.active_version = ActiveVersion::Previous(previous);
            return;
        }

        let is_initial = matches!(self.active_version, ActiveVersion::Unset);
        self.active_version = Self::compare_with(active);

        // Re-encode the initial rows, which were written before the active version was known.
        if is_initial
            && let ActiveVersion::Older(older) = &self.active_version
            && older.tables.differs_from_own()
        {
            let _layouts = self.active_version.enter_layouts();
            let state = Encoding::VERBATIM.encode(&self.service);
            let state = state.unwrap_or_else(|why| codec::panic_unencodable::<S>(&why));
            self.service = decode(&state).expect("a service can decode its own state");
        }
        self.restrict_workers();
    }

    fn upgrade(&mut self, to: &Descriptor, context: &mut Context<'_>) -> Result<(), BoxError> {
        if let ActiveVersion::Previous(previous) = &mut self.active_version
            && to.version() <= previous.version()
        {
            return Ok(previous.upgrade(to, context)?);
        }

        self.restart_rollback();
        let from = match &self.active_version {
            ActiveVersion::Previous(previous) => Some(previous.version()),
            ActiveVersion::Older(older) => Some(older.number),
            // A migration is about to convert this state, which already has our version.
            ActiveVersion::Unset | ActiveVersion::Own => None,
        };

        match std::mem::replace(&mut self.active_version, Self::compare_with(to)) {
            ActiveVersion::Previous(previous) => self.migrate(previous, to, context)?,
            // Reset the fields that the new version adds, by encoding the state without them and
            // decoding it again. They differ between replicas, because each has been writing to
            // them since its own restart.
            ActiveVersion::Older(older)
                if older.state.added().is_some() && !mutated!(NewFieldsKept) =>
            {
                let (state, tables) = scope::collect(|| {
                    encode_older(
                        &self.service,
                        &older.state,
                        NewVariants::Kept,
                        Encoding::VERBATIM,
                    )
                });
                let new_tables = OlderVersion::of::<S>(to).tables;
                let _layouts = Arc::new(older.tables.for_upgrade_to(&new_tables)).enter();
                let decode_state = || {
                    let state = state.map_err(|error| error.to_string())?;
                    decode_older(&state, &older.state).map_err(String::from)
                };
                self.service =
                    scope::provide(tables, decode_state).map_err(scope::take_saved_error)?;
            }
            ActiveVersion::Unset | ActiveVersion::Own | ActiveVersion::Older(_) => {}
        }
        self.restrict_workers();

        if let Some(from) = from {
            let _layouts = self.active_version.enter_layouts();
            // If a migration follows, the entry activates a later version than `to`.
            let call = context.with_version(to.version());
            self.service
                .upgraded(from, &mut context.with_call(call).with_events());
        }
        Ok(())
    }
}

#[cold]
fn repeat_write<S: Service>(
    service: &mut S,
    call: Call<&[u8]>,
    context: &mut Context<'_>,
    reply: &mut Reply,
) {
    // A repetition that is stopped early unwinds, and so keeps the earlier reply.
    if let Some(value) = call.execute(service, context) {
        reply.clear();
        encode_reply(&value, context, reply);
    }
}

#[cold]
pub(super) fn refuse_unknown(context: &QueryContext, reply: &mut Reply) {
    let version = context.version();
    reply.answer_with(&ErrorCode::UnknownRequest { version });
}

/// Executes a request that the leader classified as a read, or fails it if this binary considers it
/// a write.
///
/// The failure must not be a refusal, which promises that the request never runs: another leader
/// may still log a retransmission as a write.
#[inline]
pub(super) fn execute_read<S: Service>(
    service: &S,
    request: S::Request,
    context: &QueryContext,
    reply: &mut Reply,
) {
    match S::classify(&request) {
        Class::Read => encode_reply(&service.query(request, context), context, reply),
        Class::Write => reply.fail_misclassified(MISCLASSIFIED),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::reasons::KEY_REUSED;
    use crate::service::{Effects, IntoStateMachine, NESTING_MAX, encode, with_key};

    #[derive(Default, Serialize, Deserialize)]
    struct Stock(BTreeMap<String, u32>);

    #[derive(Serialize, Deserialize)]
    enum Request {
        Add(String, u32),
        Count(String),
    }

    impl Service for Stock {
        type Request = Request;
        type Reply = u32;
        type Event = ();

        fn classify(request: &Request) -> Class {
            if matches!(request, Request::Count(_)) {
                Class::Read
            } else {
                Class::Write
            }
        }

        fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u32 {
            let Request::Add(name, count) = request else {
                return 0;
            };
            let all = self.0.entry(name).or_default();
            *all += count;
            *all
        }

        fn query(&self, request: Request, _: &QueryContext) -> u32 {
            let Request::Count(name) = request else {
                return 0;
            };
            self.0.get(&name).copied().unwrap_or_default()
        }
    }

    fn apply(stock: &mut Typed<Stock>, request: &[u8]) -> Reply {
        let mut effects = Effects::default();
        let mut reply = Reply::new(100);
        let request = Bytes::copy_from_slice(request);
        stock.apply(
            &request,
            &mut Context::new(QueryContext::at(1), &mut effects),
            &mut reply,
        );
        reply
    }

    #[test]
    fn values_are_decoded_executed_and_encoded() {
        let mut stock = Stock::default().into_state_machine();
        let request = encode(&Request::Add("bolt".into(), 300));
        assert_eq!(Typed::<Stock>::classify(&request), Class::Write);
        apply(&mut stock, &request);
        assert_eq!(decode(apply(&mut stock, &request).as_bytes()), Ok(600u32));

        let mut copy = Typed::<Stock>::default();
        copy.restore(&stock.snapshot()).unwrap();
        let mut reply = Reply::new(100);
        copy.query(
            &encode(&Request::Count("bolt".into())),
            &QueryContext::at(2),
            &mut reply,
        );
        assert_eq!(decode(reply.as_bytes()), Ok(600u32));
    }

    #[test]
    fn a_repeated_key_repeats_the_reply_also_after_a_restart() {
        let mut stock = Typed::<Stock>::default();
        let request = with_key(&encode(&Request::Add("bolt".into(), 300)), "order 7");
        assert_eq!(Typed::<Stock>::classify(&request), Class::Write);
        for _ in 0..2 {
            assert_eq!(decode(apply(&mut stock, &request).as_bytes()), Ok(300u32));
        }

        let mut restarted = Typed::<Stock>::default();
        restarted.restore(&stock.snapshot()).unwrap();
        assert_eq!(
            decode(apply(&mut restarted, &request).as_bytes()),
            Ok(300u32)
        );

        let another = with_key(&encode(&Request::Add("bolt".into(), 300)), "order 8");
        assert_eq!(
            decode(apply(&mut restarted, &another).as_bytes()),
            Ok(600u32)
        );

        let reused = apply(
            &mut restarted,
            &with_key(&encode(&Request::Add("nut".into(), 1)), "order 8"),
        );
        assert!(reused.refused() && reused.as_bytes() == KEY_REUSED.as_bytes());
        assert!(restarted.service.0.len() == 1);
    }

    #[test]
    fn malformed_requests_are_writes_that_are_refused() {
        let mut stock = Typed::<Stock>::default();
        let long = [&encode(&Request::Count("bolt".into()))[..], b"!"].concat();
        for malformed in [&[9][..], &[], &[0, 200], &long] {
            assert_eq!(Typed::<Stock>::classify(malformed), Class::Write);
            assert!(apply(&mut stock, malformed).refused());
        }
        assert!(stock.service.0.is_empty());
        assert!(Typed::<Stock>::default().restore(&[1, 255]).is_err());
    }

    /// Wraps each request in one more level, then stores, sends and returns it.
    #[derive(Default, Serialize, Deserialize)]
    struct Nest(Option<Box<Self>>);

    impl Service for Nest {
        type Request = Self;
        type Reply = Self;
        type Event = Self;

        fn classify(_: &Self) -> Class {
            Class::Write
        }

        fn apply(&mut self, request: Self, context: &mut Context<'_, Self>) -> Self {
            self.0 = Some(request.into());
            context.send(ClientId(1), self);
            decode(&encode(self)).unwrap()
        }

        fn query(&self, request: Self, _: &QueryContext) -> Self {
            request
        }
    }

    #[test]
    fn requests_replies_and_events_have_a_limit_on_nesting_and_states_have_none() {
        for (levels, is_refused, is_too_deep) in [
            (NESTING_MAX - 1, false, false),
            (NESTING_MAX, false, true),
            (NESTING_MAX + 1, true, false),
            (60_000, true, false),
        ] {
            let mut nest = Typed::<Nest>::default();
            let mut effects = Effects::default();
            let mut reply = Reply::new(1000);
            let request = Bytes::from([vec![1; levels - 1], vec![0]].concat());
            assert_eq!(Typed::<Nest>::classify(&request), Class::Write);
            nest.apply(
                &request,
                &mut Context::new(QueryContext::at(1), &mut effects),
                &mut reply,
            );

            assert_eq!(
                (reply.refused(), reply.failed()),
                (is_refused, is_too_deep),
                "{levels}"
            );
            assert_eq!(reply.as_bytes().starts_with(b"executed"), is_too_deep);
            assert_eq!(
                effects.messages.iter().any(|(_, event)| event.is_empty()),
                is_too_deep
            );
            Typed::<Nest>::default().restore(&nest.snapshot()).unwrap();
        }
    }

    #[test]
    fn a_write_never_reaches_query() {
        let add = encode(&Request::Add("bolt".into(), 1));
        let mut reply = Reply::new(1000);
        Typed::<Stock>::default().query(&add, &QueryContext::at(1), &mut reply);
        assert!(
            reply.failed() && !reply.refused(),
            "another copy may be ordered as a write"
        );
    }
}
