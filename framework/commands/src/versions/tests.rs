use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use history::subject::Subject;
use hovercraft_config::keys::client_number;
use hovercraft_core::service::{BoxError, Migration, Reply, StateMachine};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize)]
enum Request {
    Lease(u8),
    Count,
}

/// The ways in which [`Leases`] can differ from its first build.
const NOTHING: u8 = 0;
const REPLY: u8 = 1;
const MESSAGE: u8 = 2;
const TIMER: u8 = 3;
const CLASS: u8 = 4;
const STATE: u8 = 5;
const PANIC: u8 = 6;
/// A different reply, but only from version 2.
const GUARDED: u8 = 7;
/// A different reply, but only for some callers.
const FOR_OPERATORS: u8 = 8;
const FOR_OTHER_KEYS: u8 = 9;
/// A different reply, but only while a timer is overdue.
const WHEN_OVERDUE: u8 = 10;
/// `upgraded` sets a timer at the switch to version 2.
const TIMER_AT_SWITCH: u8 = 11;
/// `upgraded` changes the state at every switch.
const STATE_AT_ANY_SWITCH: u8 = 12;

/// Leases that notify their holders on expiry.
#[derive(Default, Serialize, Deserialize)]
struct Leases<const VERSION: u32, const CHANGE: u8> {
    holders: BTreeMap<u8, ClientId>,
    /// No result depends on this field.
    ended: u32,
}

type First = Leases<1, NOTHING>;

impl<const VERSION: u32, const CHANGE: u8> Service for Leases<VERSION, CHANGE> {
    type Request = Request;
    type Reply = u32;
    type Event = u8;

    const VERSION: u32 = VERSION;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Count) && CHANGE != CLASS {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, u8>) -> u32 {
        let Request::Lease(lease) = request else {
            return self.holders.len() as u32;
        };
        assert!(CHANGE != PANIC, "no lease today");
        self.holders.insert(lease, context.client().unwrap());
        let term = Duration::from_millis(if CHANGE == TIMER { 501 } else { 500 });
        context
            .set_timer(lease.into(), context.now() + term)
            .unwrap();
        let is_changed = match CHANGE {
            GUARDED => context.version() >= 2,
            FOR_OPERATORS => context.is_operator(),
            FOR_OTHER_KEYS => !context.is_operator() && context.client_key().is_some(),
            WHEN_OVERDUE => (0..256).any(|id| context.is_timer_overdue(id)),
            _ => CHANGE == REPLY,
        };
        self.holders.len() as u32 + u32::from(is_changed)
    }

    fn query(&self, _: Request, _: &QueryContext) -> u32 {
        self.holders.len() as u32
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, u8>) {
        let holder = self.holders.remove(&(id as u8)).unwrap();
        context.send(holder, &(id as u8 + u8::from(CHANGE == MESSAGE)));
    }

    fn session_closed(&mut self, _: ClientId, _: SessionEnd, _: &mut Context<'_, u8>) {
        self.ended += if CHANGE == STATE { 2 } else { 1 };
    }

    fn upgraded(&mut self, from: u32, context: &mut Context<'_, u8>) {
        if CHANGE == TIMER_AT_SWITCH && from < 2 && context.version() >= 2 {
            context.set_timer(1000, context.now()).unwrap();
        }
        self.ended += u32::from(CHANGE == STATE_AT_ANY_SWITCH);
    }
}

/// Defines a service whose requests are numbers. The number 0 is a read.
macro_rules! service {
    ($type:ty, $version:literal, $apply:expr, $query:expr $(, $migration:expr)?) => {
        impl Service for $type {
            type Request = u8;
            type Reply = u32;
            type Event = ();

            const VERSION: u32 = $version;

            fn classify(request: &u8) -> Class {
                if *request == 0 { Class::Read } else { Class::Write }
            }

            fn apply(&mut self, request: u8, context: &mut Context<'_>) -> u32 {
                let apply: fn(&mut Self, u32, u32) -> u32 = $apply;
                apply(self, request.into(), context.version())
            }

            fn query(&self, _: u8, _: &QueryContext) -> u32 {
                let query: fn(&Self) -> u32 = $query;
                query(self)
            }

            $(fn migration() -> Option<Migration<Self>> {
                Some($migration)
            })?
        }
    };
}

#[derive(Default, Serialize, Deserialize)]
struct Seen {
    numbers: Vec<u32>,
}

impl Seen {
    fn add(&mut self, number: u32) -> u32 {
        if !self.numbers.contains(&number) {
            self.numbers.push(number);
        }
        self.numbers.len() as u32
    }
}

service!(
    Seen,
    1,
    |seen, number, _| seen.add(number),
    |seen| seen.numbers.len() as u32
);

/// A directory of recorded versions, which is removed when dropped.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "hovercraft-versions-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        Self(std::env::temp_dir().join(name))
    }

    fn with<K: 'static, S: Subject<K> + Default + 'static>() -> Self {
        let directory = Self::new();
        directory.record::<K, S>(false).unwrap();
        directory
    }

    fn record<K: 'static, S: Subject<K> + Default + 'static>(
        &self,
        force: bool,
    ) -> Result<String, String> {
        self.record_with::<K, S>(None, &Keys::default(), force)
    }

    fn record_with<K: 'static, S: Subject<K> + Default + 'static>(
        &self,
        requests: Option<&RequestGenerator>,
        keys: &Keys,
        force: bool,
    ) -> Result<String, String> {
        let candidate = Candidate::new(Arc::new(S::default));
        record(&candidate, "leases", requests, keys, &self.0, force)
            .map_err(|failure| failure.to_string())
    }

    fn check<K: 'static, S: Subject<K> + Default + 'static>(&self) -> Result<(), String> {
        check(&Candidate::new(Arc::new(S::default)), &self.0).map_err(|failure| failure.to_string())
    }

    /// Records a later version, and checks it against all files.
    fn add<K: 'static, S: Subject<K> + Default + 'static>(&self) -> Result<(), String> {
        self.record::<K, S>(true).unwrap();
        self.check::<K, S>()
    }

    fn text(&self) -> String {
        fs::read_to_string(recording_path(&self.0, 1)).unwrap()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, parts: &[&str]) {
    let message = result.expect_err("the change is found");
    for part in parts {
        assert!(message.contains(part), "`{part}` is missing in:\n{message}");
    }
}

#[test]
fn a_file_is_small_deterministic_and_has_every_kind_of_step() {
    let text = Directory::with::<_, First>().text();
    assert_eq!(text, Directory::with::<_, First>().text());
    assert!(text.len() < 40_000, "{} bytes", text.len());
    for kind in [
        "s write ",
        "s read ",
        "s timer ",
        "s open ",
        "s expire ",
        " reply ",
        " message ",
        " set ",
        " pending ",
    ] {
        assert!(text.contains(kind), "`{kind}` is missing in:\n{text}");
    }
    assert_eq!(text.parse::<Recording>().unwrap().to_string(), text);
    assert_eq!(
        text.replace('\n', "\r\n")
            .parse::<Recording>()
            .unwrap()
            .to_string(),
        text
    );
}

#[test]
fn each_change_of_behaviour_is_found_and_named() {
    let directory = Directory::with::<_, First>();
    assert_eq!(directory.check::<_, First>(), Ok(()));
    let reply = [
        "1.txt",
        "the write Lease(",
        "recorded: reply 1\n",
        "current:  reply 2\n",
        "raise `VERSION` to 2",
    ];
    assert_fails(directory.check::<_, Leases<1, REPLY>>(), &reply);
    assert_fails(
        directory.check::<_, Leases<1, WHEN_OVERDUE>>(),
        &["the write Lease("],
    );
    assert_fails(
        directory.check::<_, Leases<1, MESSAGE>>(),
        &[", timer ", "current:  message to client "],
    );
    assert_fails(
        directory.check::<_, Leases<1, TIMER>>(),
        &["current:  sets timer "],
    );
    assert_fails(
        directory.check::<_, Leases<1, CLASS>>(),
        &["the read Count", "it is now a write"],
    );
    assert_fails(
        directory.check::<_, Leases<1, STATE>>(),
        &["snapshot 1 has a different state at `state.ended`"],
    );
    assert_fails(
        directory.check::<_, Leases<1, PANIC>>(),
        &["the service panics: no lease today"],
    );
}

#[test]
fn a_higher_version_needs_the_old_behaviour_and_a_file_of_its_own() {
    let directory = Directory::new();
    assert_fails(
        directory.check::<_, First>(),
        &["version 1 is not recorded", "cargo run -- record "],
    );
    directory.record::<_, First>(false).unwrap();
    assert_fails(
        directory.check::<_, Leases<2, GUARDED>>(),
        &["version 2 is not recorded"],
    );
    assert_eq!(directory.add::<_, Leases<2, GUARDED>>(), Ok(()));
    assert_fails(
        directory.check::<_, Leases<2, REPLY>>(),
        &["while `context.version()` is 1", "delete ", "1.txt"],
    );
    assert_fails(directory.check::<_, First>(), &["2.txt"]);
}

#[test]
fn a_later_build_must_repeat_a_recorded_switch_until_its_start_is_deleted() {
    let directory = Directory::with::<_, First>();
    assert_eq!(directory.add::<_, Leases<2, TIMER_AT_SWITCH>>(), Ok(()));
    let text = fs::read_to_string(recording_path(&directory.0, 2)).unwrap();
    assert!(text.contains("\nupgrade 1\n  set 1000 "), "{text}");
    assert_eq!(text.parse::<Recording>().unwrap().to_string(), text);
    assert_fails(
        directory.check::<_, Leases<2, NOTHING>>(),
        &["from version 1 to version 2", "--force"],
    );

    assert_eq!(directory.add::<_, Leases<3, TIMER_AT_SWITCH>>(), Ok(()));
    assert_fails(
        directory.add::<_, Leases<3, NOTHING>>(),
        &["2.txt", "recorded: sets timer 1000", "delete ", "1.txt"],
    );
    fs::remove_file(recording_path(&directory.0, 1)).unwrap();
    assert_eq!(directory.check::<_, Leases<3, NOTHING>>(), Ok(()));
}

#[test]
fn a_new_upgraded_must_leave_earlier_switches_alone() {
    let directory = Directory::with::<_, First>();
    assert_eq!(directory.add::<_, Leases<2, NOTHING>>(), Ok(()));
    assert_fails(
        directory.add::<_, Leases<3, STATE_AT_ANY_SWITCH>>(),
        &["from version 1 to version 2", "current:  leaves a state"],
    );
}

#[test]
fn a_change_that_depends_on_the_caller_is_found() {
    let directory = Directory::with::<_, First>();
    assert_fails(
        directory.check::<_, Leases<1, FOR_OPERATORS>>(),
        &["the write Lease("],
    );
    assert_fails(
        directory.check::<_, Leases<1, FOR_OTHER_KEYS>>(),
        &["the write Lease("],
    );
}

#[test]
fn a_file_is_replaced_only_by_force() {
    let directory = Directory::with::<_, First>();
    let text = directory.text();
    assert!(
        directory
            .record::<_, First>(false)
            .unwrap()
            .starts_with("kept ")
    );
    assert_fails(
        directory.record::<_, Leases<1, REPLY>>(false),
        &["raise `VERSION`", "--force"],
    );
    assert_fails(directory.record::<_, Seen>(false), &["1.txt", "--force"]);
    assert_eq!(directory.text(), text);
    assert_eq!(directory.add::<_, Leases<1, REPLY>>(), Ok(()));
}

#[test]
fn a_damaged_file_is_an_error() {
    let directory = Directory::with::<_, First>();
    let text = directory.text();
    let cases = [
        (text.replace("format 2", "format 3"), "it has format 3"),
        (text.replace("format 2", "format 1"), "is malformed"),
        (text.replacen(" alice\n", "\n", 1), "is malformed"),
        (text.replacen("s open ", "s open 9", 1), "is malformed"),
        (text.replace("\nend\n", ""), "it is truncated"),
        (text.replacen("s open", "s opens", 1), "is malformed"),
        (
            text.replacen("\ndescriptor ", "\n# ", 1),
            "its descriptor is malformed",
        ),
        (String::new(), "does not begin with its format"),
    ];
    for (damaged, why) in cases {
        fs::write(recording_path(&directory.0, 1), damaged).unwrap();
        assert_fails(directory.check::<_, First>(), &["cannot read", why]);
    }
    fs::write(recording_path(&directory.0, 7), text).unwrap();
    assert_fails(
        directory.check::<_, First>(),
        &["7.txt: it contains version 1"],
    );
}

#[test]
fn no_reply_may_depend_on_a_new_field() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename = "Seen")]
    struct Cached<const IS_USED: bool> {
        numbers: Vec<u32>,
        #[serde(default)]
        len: u32,
    }
    impl<const IS_USED: bool> Cached<IS_USED> {
        fn add(&mut self, number: u32) -> u32 {
            if !self.numbers.contains(&number) {
                self.numbers.push(number);
                self.len += 1;
            }
            if IS_USED {
                self.len
            } else {
                self.numbers.len() as u32
            }
        }
    }
    service!(
        Cached<false>,
        2,
        |seen, number, _| seen.add(number),
        |seen| seen.numbers.len() as u32
    );
    service!(
        Cached<true>,
        2,
        |seen, number, _| seen.add(number),
        |seen| seen.numbers.len() as u32
    );

    let directory = Directory::with::<_, Seen>();
    assert_eq!(directory.add::<_, Cached<false>>(), Ok(()));
    assert_fails(
        directory.add::<_, Cached<true>>(),
        &["1.txt", "starts from snapshot 1", "a new field"],
    );
}

#[test]
fn a_migration_must_be_deterministic_and_is_needed_until_the_file_is_deleted() {
    #[derive(Default, Serialize, Deserialize)]
    struct Texts<const KIND: u8>(Vec<String>);
    fn texts<const KIND: u8>(numbers: impl IntoIterator<Item = u32>) -> Texts<KIND> {
        Texts(
            numbers
                .into_iter()
                .map(|number| number.to_string())
                .collect(),
        )
    }
    service!(
        Texts<0>,
        2,
        |_, _, _| 0,
        |_| 0,
        Migration::new(Seen::default, |old: Seen| texts(old.numbers))
    );
    service!(
        Texts<1>,
        2,
        |_, _, _| 0,
        |_| 0,
        Migration::new(Seen::default, |old: Seen| texts(HashSet::<u32>::from_iter(
            old.numbers
        )))
    );
    service!(
        Texts<2>,
        2,
        |_, _, _| 0,
        |_| 0,
        Migration::new(Seen::default, |_: Seen| panic!("too many"))
    );
    service!(Texts<3>, 2, |_, _, _| 0, |_| 0);

    let directory = Directory::with::<_, Seen>();
    assert_eq!(directory.add::<_, Texts<0>>(), Ok(()));
    assert_fails(
        directory.check::<_, Texts<1>>(),
        &["The upgrade to version 2", "two nodes get different states"],
    );
    assert_fails(
        directory.check::<_, Texts<2>>(),
        &["The upgrade to version 2", "too many"],
    );
    assert_fails(directory.check::<_, Texts<3>>(), &["migration", "delete "]);
    fs::remove_file(recording_path(&directory.0, 1)).unwrap();
    assert_eq!(directory.check::<_, Texts<3>>(), Ok(()));
}

#[test]
fn the_order_of_a_hash_table_matters_only_in_the_results_of_writes() {
    #[derive(Default, Serialize, Deserialize)]
    struct Hashed<const IS_LEGAL: bool>(
        #[serde(deserialize_with = "via::<BTreeMap<u32, u32>, _, _>")] HashMap<u32, u32>,
        #[serde(deserialize_with = "via::<Vec<u32>, _, _>")] HashSet<u32>,
    );
    /// Hides the collection from the check of the service's types.
    fn via<'de, Via, T, D>(from: D) -> Result<T, D::Error>
    where
        Via: Deserialize<'de> + IntoIterator,
        T: FromIterator<Via::Item>,
        D: serde::Deserializer<'de>,
    {
        Via::deserialize(from).map(T::from_iter)
    }
    impl<const IS_LEGAL: bool> Hashed<IS_LEGAL> {
        fn add(&mut self, number: u32) -> u32 {
            self.1.insert(number);
            *self.0.entry(number).or_default() += 1;
            if IS_LEGAL {
                self.0[&number]
            } else {
                self.any()
            }
        }

        #[expect(clippy::disallowed_methods, reason = "the test is about this order")]
        fn any(&self) -> u32 {
            self.1.iter().next().copied().unwrap_or(0)
        }
    }
    service!(
        Hashed<true>,
        1,
        |hashed, number, _| hashed.add(number),
        Hashed::any
    );
    service!(
        Hashed<false>,
        1,
        |hashed, number, _| hashed.add(number),
        Hashed::any
    );

    assert_eq!(Directory::new().add::<_, Hashed<true>>(), Ok(()));
    assert_fails(
        Directory::new().record::<_, Hashed<false>>(false),
        &["cannot record", "HashMap"],
    );
}

#[test]
fn the_order_of_a_list_is_part_of_the_state() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename = "Seen")]
    struct Sorted {
        numbers: Vec<u32>,
    }
    impl Sorted {
        fn add(&mut self, number: u32) -> u32 {
            if let Err(place) = self.numbers.binary_search(&number) {
                self.numbers.insert(place, number);
            }
            self.numbers.len() as u32
        }
    }
    service!(
        Sorted,
        1,
        |seen, number, _| seen.add(number),
        |seen| seen.numbers.len() as u32
    );
    assert_fails(
        Directory::with::<_, Seen>().check::<_, Sorted>(),
        &["a different state at `state.numbers`"],
    );
}

#[test]
fn a_write_that_panics_is_not_recorded() {
    assert_fails(
        Directory::new().record::<_, Leases<1, PANIC>>(false),
        &["the write Lease(", "no lease today"],
    );
}

#[test]
fn a_state_machine_may_write_other_snapshots_but_must_read_the_old_ones() {
    /// Counts bytes. Its snapshot has `WRITES` bytes, and it restores those of at least `READS`.
    #[derive(Default)]
    struct Count<const WRITES: usize, const READS: usize>(u32);
    impl<const WRITES: usize, const READS: usize> StateMachine for Count<WRITES, READS> {
        fn classify(_: &[u8]) -> Class {
            Class::Write
        }
        fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
            self.0 += request.len() as u32;
            if request.len() < 5 {
                reply.fail("too short")
            } else {
                reply.write(&self.0.to_le_bytes())
            }
        }
        fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}
        fn snapshot(&self) -> Vec<u8> {
            u64::from(self.0).to_le_bytes()[..WRITES].to_vec()
        }
        fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
            self.0 = u32::from_le_bytes(
                *snapshot
                    .first_chunk()
                    .filter(|_| snapshot.len() >= READS)
                    .ok_or("short")?,
            );
            Ok(())
        }
    }

    let directory = Directory::with::<_, Count<4, 4>>();
    assert!(directory.text().contains(" # \"too short\"\n"));
    assert_eq!(directory.check::<_, Count<8, 4>>(), Ok(()));
    assert_fails(
        directory.check::<_, Count<8, 8>>(),
        &["cannot restore the snapshot: short"],
    );
}

#[derive(Serialize, Deserialize)]
enum DeskRequest {
    Place { kind: Kind },
    Cancel { order: u64 },
    Bust { trade: u64 },
    Audit,
}

#[derive(Serialize, Deserialize)]
enum Kind {
    Market,
    Limit(u8),
    Unsupported,
}

#[derive(Serialize, Deserialize)]
struct Fill {
    trade: u64,
}

/// Hands out ids that can't be guessed. With `IS_CHANGED`, a successful `Cancel` has another reply.
#[derive(Default, Serialize, Deserialize)]
struct Desk<const IS_CHANGED: bool> {
    orders: Vec<u64>,
}

impl<const IS_CHANGED: bool> Service for Desk<IS_CHANGED> {
    type Request = DeskRequest;
    type Reply = Result<u64, ()>;
    type Event = Fill;

    fn classify(_: &DeskRequest) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: DeskRequest, context: &mut Context<'_, Fill>) -> Self::Reply {
        let succeeds = match request {
            DeskRequest::Place {
                kind: Kind::Unsupported,
            } => false,
            DeskRequest::Place { .. } => {
                let order = context.new_id() as u64 | 1 << 40;
                self.orders.push(order);
                context.send(context.client().unwrap(), &Fill { trade: !order });
                return Ok(order);
            }
            DeskRequest::Cancel { order } if self.orders.contains(&order) => {
                return Ok(IS_CHANGED.into());
            }
            DeskRequest::Cancel { .. } => false,
            DeskRequest::Bust { trade } => context.is_operator() && self.orders.contains(&!trade),
            DeskRequest::Audit => context.client_key() == Some(client_number("auditor")),
        };
        succeeds.then_some(0).ok_or(())
    }

    fn query(&self, _: DeskRequest, _: &QueryContext) -> Self::Reply {
        Err(())
    }
}

#[test]
fn a_history_reuses_ids_and_names_what_never_succeeded() {
    let directory = Directory::new();
    let message = directory.record::<_, Desk<false>>(false).unwrap();
    let warning = "\nwarning: never succeeded: Audit, Place with Kind::Unsupported. ";
    assert!(message.contains(warning), "{message}");
    assert_eq!(directory.check::<_, Desk<false>>(), Ok(()));
    assert_fails(directory.check::<_, Desk<true>>(), &["the write Cancel {"]);
}

#[test]
fn a_history_has_the_keys_that_it_is_given() {
    let directory = Directory::new();
    let message = directory.record_with::<_, Desk<false>>(None, &Keys::new(&["auditor"]), false);
    assert!(message.unwrap().contains("never succeeded: Place with"));
    let text = directory.text();
    assert!(text.contains(" auditor\n") && text.contains(" admin operator\n"));
    assert_eq!(directory.check::<_, Desk<false>>(), Ok(()));
}

#[test]
fn random_requests_fill_the_gaps_of_a_custom_generator() {
    let only_market_orders: RequestGenerator = Arc::new(|_, _| {
        let request = DeskRequest::Place { kind: Kind::Market };
        (Class::Write, <Desk<false> as Subject<_>>::encode(request))
    });
    let directory = Directory::new();
    let message =
        directory.record_with::<_, Desk<false>>(Some(&only_market_orders), &Keys::default(), false);
    assert!(
        message
            .unwrap()
            .contains("never succeeded: Audit, Place with Kind::Unsupported. ")
    );
    assert_fails(directory.check::<_, Desk<true>>(), &["the write Cancel {"]);
}

#[test]
fn a_file_in_format_1_keeps_its_implied_keys() {
    #[derive(Default, Serialize, Deserialize)]
    struct Caller;

    impl Service for Caller {
        type Request = ();
        type Reply = (Option<u64>, bool);
        type Event = ();

        fn classify((): &()) -> Class {
            Class::Read
        }

        fn apply(&mut self, (): (), _: &mut Context<'_>) -> Self::Reply {
            unreachable!("every request is a read")
        }

        fn query(&self, (): (), context: &QueryContext) -> Self::Reply {
            (context.client_key(), context.is_operator())
        }
    }

    let directory = Directory::with::<_, Caller>();
    let text = directory.text();
    let descriptor = text.lines().find(|line| line.starts_with("descriptor "));
    let old = format!(
        "format 1\n{}\n1 0s open 1\n2 0s open 2\n\
         3 0s read 1 -\n  reply 01e90701 # (Some(1001), true)\n\
         4 0s read 2 -\n  reply 01ea0700 # (Some(1002), false)\n\
         snapshot\n  state 00\nend\n",
        descriptor.unwrap()
    );
    fs::write(recording_path(&directory.0, 1), old).unwrap();
    assert_eq!(directory.check::<_, Caller>(), Ok(()));
}
