//! Types that don't survive their encoding are refused, at startup or before they are stored.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::net::{Ipv6Addr, SocketAddrV6};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::applier::{Applier, ApplierConfig};
use crate::panics::catch;
use crate::service::SnapshotView;
use crate::service::audit::{Mistake, audited};
use crate::service::table::{Table, scope};
use crate::service::{
    Class, ClientId, Context, Effects, Incompatibility, IntoStateMachine, Machine, Message,
    QueryContext, Reply, Rules, Service, StateMachine, Typed, Versions, encode, encode_request,
};
use crate::{Format, NodeId};

#[derive(Serialize, Deserialize)]
#[serde(bound = "State: Message")]
struct Holder<State, Request = ()>(State, PhantomData<fn(Request)>);

impl<State: Message + Send, Request: Message> Service for Holder<State, Request> {
    type Request = Request;
    type Reply = ();
    type Event = ();

    fn classify(_: &Request) -> Class {
        Class::Write
    }
    fn apply(&mut self, _: Request, _: &mut Context<'_>) {}
    fn query(&self, _: Request, _: &QueryContext) {}
}

fn versions<State: Message + Send, Request: Message>() -> Result<Versions, String> {
    Typed::<Holder<State, Request>>::versions("holder")
}

/// Returns what a request, a plain field and a row of type `T` are refused with at startup.
fn startup_refusals<T: Message + Send>() -> [Option<String>; 3] {
    [
        versions::<(), Vec<T>>(),
        versions::<BTreeMap<u8, Option<T>>, ()>(),
        versions::<Table<u8, T>, ()>(),
    ]
    .map(|versions| versions.and_then(Versions::into_flawless).err())
}

#[track_caller]
fn assert_refused_at_startup<T: Message + Send>(parts: [&str; 2]) {
    for refusal in startup_refusals::<T>() {
        let refusal = refusal.expect("the type is refused");
        assert!(parts.iter().all(|it| refusal.contains(it)), "{refusal}");
    }
}

fn snapshot<T: Message + Send>(state: T) -> Result<(), String> {
    let machine = Holder::<T>(state, PhantomData).into_state_machine();
    let view = scope::collect(|| machine.view()).0;
    view.write(&mut Vec::new()).map_err(|why| why.to_string())
}

/// Returns the number of rows afterwards, and the panic.
fn put<K: Message + Ord + Clone, V: Message>(format: Format, key: &K, row: &V) -> (u64, String) {
    let _rules = Rules::enter(format);
    let mut table = Table::new();
    let panic = catch(|| table.put(key, row)).err();
    (table.len(), panic.unwrap_or_default())
}

#[track_caller]
fn assert_refused_when_encoded<T: Message + Send>(value: T, part: &str) {
    assert_eq!(startup_refusals::<T>(), [None, None, None]);
    assert_eq!(put(Format::FIRST, &1, &value), (1, String::new()));
    let (rows, panic) = put(Format::SECOND, &1, &value);
    assert_eq!(rows, 0);

    let request = encode_request(&value).unwrap_err().to_string();
    for why in [panic, request, snapshot(vec![value]).unwrap_err()] {
        assert!(why.contains(part), "{why}");
    }
}

const fn usual_port() -> u16 {
    443
}

const fn is_usual(port: &u16) -> bool {
    *port == usual_port()
}

#[derive(Serialize, Deserialize)]
enum Status {
    Open,
    #[serde(skip)]
    _Checking,
    Paid,
    Refunded,
}

#[derive(Serialize, Deserialize)]
struct Site {
    #[serde(skip_serializing_if = "is_usual")]
    port: u16,
    weight: u8,
}

#[test]
fn startup_names_the_field_or_variant_and_the_remedy() {
    #[derive(Serialize, Deserialize)]
    struct Host {
        #[serde(default = "usual_port", skip_serializing_if = "is_usual")]
        port: u16,
        name: String,
    }
    #[derive(Serialize, Deserialize)]
    struct Pair(
        u8,
        #[serde(default = "usual_port", skip_serializing_if = "is_usual")] u16,
    );
    #[derive(Serialize, Deserialize)]
    struct Unread(u8, #[serde(skip_deserializing)] u8, u8);
    #[derive(Serialize, Deserialize)]
    struct Unwritten {
        id: u8,
        #[serde(skip_serializing)]
        _secret: u8,
    }
    #[derive(Serialize, Deserialize)]
    struct Swapped {
        #[serde(skip_serializing)]
        _password: String,
        #[serde(skip_deserializing)]
        display: String,
    }
    #[derive(Serialize, Deserialize)]
    enum OneWay {
        Open,
        #[serde(skip_serializing)]
        Legacy,
    }
    #[derive(Serialize, Deserialize)]
    struct Signed {
        #[serde(serialize_with = "write_signed")]
        number: u32,
    }
    fn write_signed<S: serde::Serializer>(number: &u32, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_i32(*number as i32)
    }

    assert_refused_at_startup::<Status>(["`Status::Paid` would be read back as `Refunded`", "end"]);
    assert_refused_at_startup::<Host>(["`Host::port`", "Remove the attribute"]);
    assert_refused_at_startup::<Pair>(["`Pair`", "1 instead of 2"]);
    assert_refused_at_startup::<Unread>(["`Unread`", "3 instead of 2"]);
    assert_refused_at_startup::<Unwritten>(["`Unwritten::_secret`", "skip_serializing"]);
    assert_refused_at_startup::<Swapped>(["`Swapped::display`", "with `skip`"]);
    assert_refused_at_startup::<OneWay>(["`OneWay::Legacy`", "skip_serializing"]);
    assert_refused_at_startup::<Signed>(["changes when it is written", "serialize_with"]);
}

#[test]
fn harmless_attributes_and_ordinary_crates_pass() {
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all(serialize = "lowercase"))]
    enum Fine {
        #[serde(alias = "Earlier")]
        Renamed(u8, #[serde(skip)] u8, u8),
        Fields {
            #[serde(rename(serialize = "ID"), alias = "a")]
            id: uuid::Uuid,
            #[serde(rename(serialize = "out"))]
            note: Option<String>,
            #[serde(skip)]
            _cache: u8,
            #[serde(default = "usual_port")]
            port: u16,
        },
        Others(
            std::collections::BTreeSet<u32>,
            std::ffi::OsString,
            std::time::SystemTime,
            std::ops::Bound<f64>,
            std::net::SocketAddr,
            chrono::DateTime<chrono::Utc>,
        ),
        #[serde(skip)]
        _Last,
    }
    assert_eq!(startup_refusals::<Fine>(), [None, None, None]);
}

#[test]
fn a_flawed_build_runs_only_in_format_1_and_offers_nothing_newer() {
    let flawed = versions::<Option<Status>, ()>().unwrap();
    let own = flawed.own();
    assert_eq!(own.format(), Format::FIRST);
    assert_eq!(flawed.check(own), Ok(()));
    assert!(flawed.warnings()[0].contains("`Status::Paid`"));
    assert!(matches!(
        flawed.check(&own.with_format(Format::SECOND)),
        Err(Incompatibility::Flawed(why)) if why.contains("`Status::Paid`")
    ));
}

#[test]
fn the_snapshot_of_a_node_without_a_disk_only_has_to_decode_in_format_1() {
    let write = |status: Status, format| {
        let machine = Holder::<_>(status, PhantomData).into_state_machine();
        let mut config = ApplierConfig::new(NodeId(1));
        config.settings.service = config.settings.service.with_format(format).into();
        Box::new(Applier::new(machine, config).freeze()).write(&mut Vec::new())
    };
    assert!(write(Status::Paid, Format::FIRST).is_ok());
    assert!(write(Status::Refunded, Format::FIRST).is_err());
    assert!(write(Status::Paid, Format::SECOND).is_err());
}

#[test]
fn what_startup_cannot_see_is_refused_before_it_is_stored_or_sent() {
    #[derive(Serialize, Deserialize)]
    struct Pair(#[serde(skip_serializing_if = "is_usual")] u16, u8);
    #[derive(Serialize, Deserialize)]
    enum Kind {
        Pair(u8, #[serde(skip_serializing_if = "is_usual")] u16),
        #[serde(skip_deserializing)]
        Internal,
    }
    /// Rejects every generated value, and so hides what is next to it.
    #[derive(Serialize, Deserialize)]
    #[serde(try_from = "u32")]
    struct Code(u32);
    impl TryFrom<u32> for Code {
        type Error = &'static str;
        fn try_from(code: u32) -> Result<Self, Self::Error> {
            (code == 4711).then_some(Self(code)).ok_or("invalid")
        }
    }
    #[derive(Serialize, Deserialize)]
    struct Order {
        code: Code,
        status: Status,
    }

    let (port, weight) = (443, 1);
    assert_refused_when_encoded(Site { port, weight }, "the field `Site::port`");
    assert_refused_when_encoded(Pair(port, weight), "`Pair`");
    assert_refused_when_encoded(Some(Kind::Pair(weight, port)), "`Kind::Pair`");
    assert_refused_when_encoded([Kind::Internal], "`Kind::Internal`");
    let (code, status) = (Code(4711), Status::Paid);
    assert_refused_when_encoded(Order { code, status }, "`Status::Paid`");

    // Only decoding shows this one.
    assert_eq!(snapshot((Table::<u8, u8>::new(), Code(4711))), Ok(()));
    let why = snapshot((Table::<u8, u8>::new(), Code(1))).unwrap_err();
    assert!(why.contains("could not be read back"), "{why}");
    let (_, mistake) = audited(|| Table::new().put(&1_u8, &Code(1)));
    assert!(matches!(mistake, Some(Mistake::Table(why)) if why.contains("Code")));
}

#[test]
fn a_snapshot_is_checked_whole_and_with_its_real_tables() {
    #[derive(Serialize, Deserialize)]
    #[serde(try_from = "(Vec<u32>, Table<u32, ()>)")]
    struct Tree(Vec<u32>, Table<u32, ()>);
    impl TryFrom<(Vec<u32>, Table<u32, ()>)> for Tree {
        type Error = &'static str;
        fn try_from((roots, nodes): (Vec<u32>, Table<u32, ()>)) -> Result<Self, Self::Error> {
            let is_valid = roots.iter().all(|root| nodes.contains(root));
            is_valid.then_some(Self(roots, nodes)).ok_or("no such node")
        }
    }

    let nodes = || Table::from_iter((0..1000).map(|node| (node, ())));
    assert_eq!(snapshot(Tree((0..1000).collect(), nodes())), Ok(()));
    assert!(snapshot(Tree((1..=1000).rev().collect(), nodes())).is_err());
}

#[test]
fn keys_that_would_share_a_row_are_refused() {
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Seat(u8, #[serde(skip)] u8);
    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    struct Total(f64);
    impl Eq for Total {}
    impl PartialOrd for Total {
        fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
            Some(self.cmp(other))
        }
    }
    impl Ord for Total {
        fn cmp(&self, other: &Self) -> std::cmp::Ordering {
            self.0.total_cmp(&other.0)
        }
    }

    let scoped = SocketAddrV6::new(Ipv6Addr::LOCALHOST, 1, 0, 7);
    for (rows, panic) in [
        put(Format::SECOND, &Seat(1, 1), &()),
        put(Format::SECOND, &(1, scoped), &()),
    ] {
        assert!(rows == 0 && panic.contains("share a row"), "{panic}");
    }
    assert_eq!(put(Format::SECOND, &Seat(1, 0), &()).0, 1);
    let mut seats = Table::from_iter([(Seat(1, 0), ())]);
    let delete = || {
        let _rules = Rules::enter(Format::SECOND);
        seats.delete(&Seat(1, 1))
    };
    assert!(catch(delete).is_err() && seats.len() == 1);
    assert_eq!(put(Format::FIRST, &Seat(1, 1), &()).0, 1);

    let flawed = versions::<Table<Total, ()>, ()>().unwrap();
    let why = flawed.into_flawless().unwrap_err();
    assert!(why.contains("`Total`") && why.contains("share"), "{why}");
}

/// Stores, sends and returns each request. The request 1.0 also gets a reply that can't be encoded.
#[derive(Default, Serialize, Deserialize)]
struct Gauge {
    last: f64,
    rows: Table<u8, f64>,
}

impl Service for Gauge {
    type Request = f64;
    type Reply = (f64, Option<Site>);
    type Event = (f32, Option<Site>);

    fn classify(_: &f64) -> Class {
        Class::Write
    }
    fn apply(&mut self, value: f64, context: &mut Context<'_, Self::Event>) -> Self::Reply {
        let (port, weight) = (443, 1);
        let site = || (value == 1.0).then_some(Site { port, weight });
        self.last = value;
        self.rows.put(&0, &value);
        context.send(ClientId(1), &(-0.0, site()));
        context.send(ClientId(1), &(f32::NAN.copysign(-1.0), None));
        (value, site())
    }
    fn query(&self, value: f64, _: &QueryContext) -> Self::Reply {
        (value, None)
    }
}

fn write(at: QueryContext, value: f64) -> (Box<dyn Machine>, Reply, Vec<Bytes>) {
    let mut gauge: Box<dyn Machine> = Gauge::default().into_state_machine().into();
    let (mut effects, mut reply) = (Effects::default(), Reply::new(1000));
    let request = encode_request(&value).unwrap();
    gauge.apply(&request, &mut Context::new(at, &mut effects), &mut reply);
    let events = effects.messages.into_iter().map(|(_, event)| event);
    (gauge, reply, events.collect())
}

#[test]
fn format_2_clears_the_sign_of_nan_in_rows_replies_and_events_and_changes_nothing_else() {
    const NEGATIVE_NAN: u64 = 0xfff8_0000_0000_0007;
    let second = QueryContext::at(1);
    for (at, sign) in [(second, 1.0), (second.in_format_1(), -1.0)] {
        let (gauge, reply, events) = write(at, f64::from_bits(NEGATIVE_NAN));
        let expected = f64::from_bits(NEGATIVE_NAN).copysign(sign);
        assert_eq!(reply.as_bytes(), encode(&(expected, false)));
        let nan = f32::NAN.copysign(sign as f32);
        assert_eq!(events, [-0.0, nan].map(|it| encode(&(it, false))));

        // A restore keeps the bytes of both rows and fields.
        let snapshot = gauge.downcast::<Typed<Gauge>>().snapshot();
        let restored = Typed::<Gauge>::from_snapshot(&snapshot).unwrap().service;
        assert_eq!(restored.last.to_bits(), NEGATIVE_NAN);
        assert_eq!(restored.rows.get(&0).unwrap().to_bits(), expected.to_bits());
    }
}

#[test]
fn an_unreadable_reply_or_event_fails_in_format_2_and_replays_in_format_1() {
    let (_, reply, events) = write(QueryContext::at(1), 1.0);
    let text = String::from_utf8_lossy(reply.as_bytes());
    assert!(reply.failed() && text.starts_with("executed") && text.contains("`Site::port`"));
    assert!(events[0].is_empty());

    let (_, reply, events) = write(QueryContext::at(1).in_format_1(), 1.0);
    assert_eq!(reply.as_bytes(), encode(&(1.0, true, 1_u8)));
    assert_eq!(events[0], encode(&(-0.0_f32, true, 1_u8)));
}
