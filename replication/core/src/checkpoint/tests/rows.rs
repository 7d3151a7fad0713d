//! Row compatibility across service versions, and transactions.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use serde::{Deserialize, Serialize};

use crate::service::audit::{Mistake, audited};
use crate::service::schema::{Defaults, Rules, Schema, compare};
use crate::service::table::{Table, copy_state};
use crate::service::{
    Class, ClientId, Context, Descriptor, Effects, Incompatibility, IntoStateMachine,
    MIGRATION_TIMER, Machine, Message, Migration, QueryContext, Reply, Service, StateMachine,
    Typed, encode,
};

/// Request `n` stores [`Row::of`]`(n)`. Request 0 first replaces the table.
#[derive(Serialize, Deserialize)]
#[serde(bound = "R: Message")]
struct Store<R> {
    rows: Table<u8, R>,
}

trait Row: Message {
    const VERSION: u32;
    fn of(number: u8) -> Self;
}

impl<R: Row> Service for Store<R> {
    type Request = u8;
    type Reply = ();
    type Event = ();
    const VERSION: u32 = R::VERSION;

    fn classify(_: &u8) -> Class {
        Class::Write
    }
    fn apply(&mut self, number: u8, _: &mut Context<'_>) {
        if number == 0 {
            self.rows = Table::new();
        }
        self.rows.put(&number, &R::of(number));
    }
    fn query(&self, _: u8, _: &QueryContext) {}
}

/// Defines a service version from the fields of `Entry` and `Item`, and the variants of `Kind`.
macro_rules! version {
    (
        $name:ident $version:literal {$($row:tt)*} {$($item:tt)*} {$($kind:tt)*}
        |$number:ident| $of:expr
    ) => {
        #[allow(dead_code, reason = "not every version has items")]
        mod $name {
            use super::*;

            #[derive(PartialEq, Debug, Serialize, Deserialize)]
            pub(super) struct Entry { $($row)* }
            #[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
            pub(super) struct Item { $($item)* }
            #[derive(PartialEq, Debug, Serialize, Deserialize)]
            pub(super) enum Kind { $($kind)* }

            impl Row for Entry {
                const VERSION: u32 = $version;
                fn of($number: u8) -> Self { $of }
            }
        }
    };
}

fn euro() -> String {
    "EUR".to_owned()
}

fn dollar() -> String {
    "USD".to_owned()
}

version!(v1 1 { name: u8, kind: Kind } { price: u64 } { Items(Vec<Item>) }
    |name| Self { name, kind: Kind::Items(vec![Item { price: 300 }]) });
version!(v2 2 { #[serde(default)] first: Item, #[serde(alias = "name")] id: u8, kind: Kind }
{ #[serde(default = "euro")] currency: String, price: u64 } { Items(Vec<Item>), Gift }
|id| Self {
    first: Item::default(),
    id,
    kind: if id == 9 {
        Kind::Gift
    } else {
        Kind::Items(vec![Item { currency: "CHF".into(), price: 300 }])
    },
});
version!(v3 3 { first: Item, id: u8, kind: Kind }
    { #[serde(default = "dollar")] currency: String, price: u64, tax: Option<u8> }
    { Items(Vec<Item>), Gift }
    |id| Self { first: Item::default(), id, kind: Kind::Gift });

type Build = Box<dyn Machine>;

fn descriptor<R: Row>() -> Descriptor {
    Descriptor::clone(
        build::<R>(&Descriptor::default())
            .versions("store")
            .unwrap()
            .own(),
    )
}

/// Starts a build whose initial state contains row 1.
fn build<R: Row>(active: &Descriptor) -> Build {
    let mut machine: Build = Store {
        rows: Table::from_iter([(1, R::of(1))]),
    }
    .into_state_machine()
    .into();
    assert_eq!(machine.versions("store").unwrap().check(active), Ok(()));
    machine.set_active_version(active);
    machine
}

fn restarted<R: Row>(from: &Build, active: &Descriptor) -> Build {
    let mut machine = build::<R>(active);
    copy_state(&**from, &mut *machine).unwrap();
    assert_eq!(
        machine.tables(true).map(|it| it.hash),
        from.tables(true).map(|it| it.hash)
    );
    machine
}

fn put(build: &mut Build, number: u8) {
    build.apply(
        &encode(&number),
        &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        &mut Reply::new(9),
    );
}

fn table<R: Row>(build: &Build) -> &Table<u8, R> {
    &build.downcast::<Typed<Store<R>>>().service.rows
}

#[test]
fn until_the_change_both_builds_store_the_same_bytes() {
    let first = descriptor::<v1::Entry>();
    let mut old = build::<v1::Entry>(&first);
    let mut new = build::<v2::Entry>(&first);
    for number in [2, 1, 0, 3] {
        put(&mut old, number);
        put(&mut new, number);
        assert_eq!(new.tables(true), old.tables(true));
        assert_eq!(
            table::<v2::Entry>(&new).size(),
            table::<v1::Entry>(&old).size()
        );
    }
    assert_eq!(
        table::<v1::Entry>(&restarted::<v1::Entry>(&new, &first)),
        table::<v1::Entry>(&old)
    );
}

#[test]
fn old_rows_keep_their_bytes_and_the_defaults_of_their_change() {
    let [first, second, third] = [
        descriptor::<v1::Entry>,
        descriptor::<v2::Entry>,
        descriptor::<v3::Entry>,
    ]
    .map(|it| it());
    let mut running = build::<v2::Entry>(&first);
    put(&mut running, 2);
    put(&mut running, 3);
    let size = table::<v2::Entry>(&running).size();
    running
        .upgrade(
            &second,
            &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        )
        .unwrap();
    assert_eq!(table::<v2::Entry>(&running).size(), size);
    put(&mut running, 2);

    let mut running = restarted::<v3::Entry>(&running, &second);
    for version in [second, third] {
        running = restarted::<v3::Entry>(&running, &version);
        let rows = table::<v3::Entry>(&running);
        let texts = Vec::from_iter(
            rows.iter()
                .rev()
                .map(|(_, row)| format!("{row:?}").replace('"', "")),
        );
        let text = |id, currency| {
            let item = |currency, price| {
                format!("Item {{ currency: {currency}, price: {price}, tax: None }}")
            };
            format!(
                "Entry {{ first: {}, id: {id}, kind: Items([{}]) }}",
                item("", 0),
                item(currency, 300)
            )
        };

        assert_eq!(texts, [text(3, "EUR"), text(2, "CHF"), text(1, "EUR")]);
        assert!(
            rows.len() == 3
                && rows
                    .iter()
                    .all(|(key, row)| rows.contains(&key) && rows.get(&key) == Some(row))
        );

        let mut view = rows.read_view().unwrap();
        assert_eq!((view.delete(&3), view.len()), (rows.get(&3), 2));
        if version.version() == 2 {
            running
                .upgrade(
                    &descriptor::<v3::Entry>(),
                    &mut Context::new(QueryContext::at(1), &mut Effects::default()),
                )
                .unwrap();
        }
    }
}

#[test]
fn a_row_that_the_active_version_cannot_decode_is_reported_until_it_can() {
    let first = descriptor::<v1::Entry>();
    let premature = |of: &Build| of.tables(true).unwrap().premature;
    let mut running = build::<v2::Entry>(&first);
    put(&mut running, 9);
    let mut running = restarted::<v2::Entry>(&running, &first);
    let expected =
        "a pair in the table `Store::rows`, because it contains the new variant `Kind::Gift`";
    assert_eq!(premature(&running).as_deref(), Some(expected));

    running
        .upgrade(
            &descriptor::<v2::Entry>(),
            &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        )
        .unwrap();
    assert_eq!(
        (premature(&running), table(&running).get(&9)),
        (None, Some(v2::Entry::of(9)))
    );
}

/// A row type that rejects most synthetic values.
#[derive(Serialize, Deserialize)]
struct Strict(
    chrono::NaiveDate,
    uuid::Uuid,
    chrono::NaiveTime,
    chrono::Weekday,
    chrono::NaiveDateTime,
);

version!(w1 1 { kinds: Vec<Kind> } {} { Open, Sent { at: Option<u8>, number: u8 } }
    |_number| Self { kinds: vec![Kind::Open] });
version!(w2 2 { kinds: Vec<Kind> } {}
    { Open, Sent { at: Option<u8>, number: u8, #[serde(default = "euro")] by: String }, Lost }
    |number| Self { kinds: vec![if number == 9 { Kind::Lost } else { Kind::Open }] });
version!(w3 3 { #[serde(default)] last: Option<Kind>, kinds: Vec<Kind> } {}
{
    Open,
    Sent { at: Option<u8>, number: u8, #[serde(default = "euro")] by: String },
    Lost,
    Found,
}
|number| Self {
    last: None,
    kinds: vec![if number == 9 { Kind::Found } else { Kind::Open }],
});

#[test]
fn a_later_build_makes_a_change_as_its_own_build_did() {
    let first = descriptor::<w1::Entry>();
    let second = descriptor::<w2::Entry>();
    let mut own = build::<w2::Entry>(&first);
    let mut later = build::<w3::Entry>(&first);

    own.upgrade(
        &second,
        &mut Context::new(QueryContext::at(1), &mut Effects::default()),
    )
    .unwrap();
    later
        .upgrade(
            &second,
            &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        )
        .unwrap();
    assert_eq!(own.tables(true), later.tables(true));
}

#[test]
fn a_default_is_found_behind_many_parts_that_validate_their_input() {
    #[derive(Serialize, Deserialize)]
    struct Row<T> {
        strict: [Strict; 2],
        inner: Option<T>,
    }
    let schemas = [
        Schema::of::<Row<v1::Item>>().unwrap(),
        Schema::of::<Row<v2::Item>>().unwrap(),
    ];

    let mapping = compare(&schemas[0], &schemas[1], Rules::State).unwrap();
    let change = Defaults::of::<Row<v2::Item>>(
        mapping.clone(),
        schemas.each_ref(),
        [&mapping, &Default::default()],
    )
    .into_mapping();
    assert_eq!(
        (
            mapping.field_without_default(),
            change.field_without_default()
        ),
        (Some("currency"), None)
    );
}

version!(x2 2 { kinds: Vec<Kind> } {} { Open, Sent { at: Option<u8>, number: u8 }, Lost }
    |number| Self { kinds: vec![if number == 9 { Kind::Lost } else { Kind::Open }] });

#[test]
fn a_new_variant_is_reported_also_in_a_table_of_the_initial_state() {
    let mut running = build::<x2::Entry>(&descriptor::<w1::Entry>());
    put(&mut running, 9);
    assert!(running.tables(true).unwrap().premature.is_some());
}

/// Rejects all synthetic values.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(try_from = "u32")]
struct Code(u32);

impl TryFrom<u32> for Code {
    type Error = &'static str;

    fn try_from(code: u32) -> Result<Self, &'static str> {
        match code {
            4711 => Ok(Self(code)),
            _ => Err("no such code"),
        }
    }
}

fn ticket() -> u8 {
    thread_local!(static NEXT: std::cell::Cell<u8> = const { std::cell::Cell::new(0) });
    NEXT.replace(NEXT.get().wrapping_add(1))
}

version!(coded 1 { code: Code } {} { Any } |_number| Self { code: Code(4711) });
version!(priced 2 { code: Code, #[serde(default = "euro")] by: String } {} { Any }
    |_number| Self { code: Code(4711), by: euro() });
version!(changed 3 { code: Code, #[serde(default = "dollar")] by: String } {} { Any }
    |_number| Self { code: Code(4711), by: euro() });
version!(lacking 2 { code: Code, by: u8 } {} { Any } |by| Self { code: Code(4711), by });
version!(varying 2 { code: Code, #[serde(default = "ticket")] by: u8 } {} { Any }
    |by| Self { code: Code(4711), by });

#[test]
fn stored_rows_show_the_defaults_that_no_synthetic_one_does() {
    let first = descriptor::<coded::Entry>();
    let second = descriptor::<priced::Entry>();
    let old = build::<coded::Entry>(&first);
    let refusal = |mut new: Build| copy_state(&*old, &mut *new).unwrap_err();
    assert!(
        refusal(build::<lacking::Entry>(&first))
            .contains("`Table<u8, Entry>` cannot be read: missing field `by`")
    );
    assert!(refusal(build::<varying::Entry>(&first)).contains("changes each time it is read"));

    let mut running = restarted::<priced::Entry>(&old, &first);
    running
        .upgrade(
            &second,
            &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        )
        .unwrap();
    assert_eq!(
        table(&restarted::<changed::Entry>(&running, &second)).get(&1),
        Some(changed::Entry::of(1))
    );
}

/// Version `N` of a service, whose migration reuses the table of version `FROM`.
#[derive(Serialize, Deserialize)]
#[serde(bound = "R: Message")]
struct Moved<R, const N: u32, const FROM: u32>(Table<u8, R>);

impl<R: Message, const N: u32, const FROM: u32> Service for Moved<R, N, FROM> {
    type Request = u8;
    type Reply = ();
    type Event = ();
    const VERSION: u32 = N;

    fn migration() -> Option<Migration<Self>> {
        if FROM == 0 {
            return None;
        }
        Some(Migration::new(
            || Moved::<R, FROM, 0>(Table::new()),
            |old| Self(old.0),
        ))
    }
    fn classify(_: &u8) -> Class {
        Class::Write
    }
    fn apply(&mut self, _: u8, _: &mut Context<'_>) {}
    fn query(&self, _: u8, _: &QueryContext) {}
}

#[test]
fn a_migration_whose_previous_service_has_got_later_rows_is_refused() {
    let third = Typed::<Moved<v1::Item, 3, 2>>::versions("store").unwrap();
    let [same, longer] = [
        Typed::<Moved<v1::Item, 4, 2>>::versions,
        Typed::<Moved<v2::Item, 4, 2>>::versions,
    ]
    .map(|of| of("store").unwrap());
    assert_eq!(same.check_change(1, third.own()), Ok(()));
    assert_eq!(
        longer.check_change(1, third.own()),
        Err(Incompatibility::Migration { from: 1, to: 3 })
    );
}

#[derive(Default, Serialize, Deserialize)]
struct Counted {
    rows: Table<u8, String>,
    count: u8,
}

proptest::proptest! {
    /// Each change is a key and a value length, or `None` for a deletion.
    #[test]
    fn a_failed_transaction_undoes_exactly_its_own_changes(
        changes: [[(u8, Option<u8>); 4]; 4],
        inner_fails: bool,
        outer_fails: bool,
    ) {
        let change = |at: usize, state: &mut Counted, context: &mut Context<'_>| {
            for (key, len) in changes[at].map(|(key, len)| (key % 6, len)) {
                context.send(ClientId(key.into()), &());
                if let Some(len) = len {
                    state.rows.put(&key, &"x".repeat(len.into()));
                    let deadline = Instant::ZERO + Duration::from_secs(len.into());
                    context.set_timer(key.into(), deadline).unwrap();
                } else {
                    state.rows.delete(&key);
                    context.cancel_timer(key.into());
                }
            }
        };

        let mut state = Counted::default();
        let mut effects = Effects::default();

        let context = &mut Context::new(QueryContext::at(1), &mut effects);
        change(0, &mut state, context);
        _ = context.transaction(&mut state, |state, context| {
            change(1, state, context);
            _ = context.transaction(state, |state, context| {
                change(2, state, &mut context.with_events());
                if inner_fails { Err(()) } else { Ok(()) }
            });
            change(3, state, context);
            if outer_fails { Err(()) } else { Ok(()) }
        });

        let mut model = Counted::default();
        let mut expected = Effects::default();
        for at in (0..4).filter(|at| *at == 0 || !outer_fails && (*at != 2 || !inner_fails)) {
            change(at, &mut model, &mut Context::new(QueryContext::at(1), &mut expected));
        }

        let facts = |rows: &Table<_, _>| {
            (BTreeMap::from_iter(rows.iter()), rows.len(), rows.size(), rows.state_hash())
        };
        assert_eq!((facts(&state.rows), effects), (facts(&model.rows), expected));
    }
}

#[test]
fn a_failed_transaction_restores_changed_rows_and_deletes_inserted_ones() {
    let mut rows = Table::<u8, u8>::from_iter([(1, 10), (2, 20)]);
    let mut effects = Effects::default();
    let mut context = Context::<()>::new(QueryContext::at(1), &mut effects);
    _ = context.transaction(&mut rows, |rows, _| {
        rows.put(&1, &11);
        rows.delete(&2);
        rows.put(&3, &30);
        Err::<(), _>(())
    });
    assert_eq!(Vec::from_iter(rows.iter()), [(1, 10), (2, 20)]);
}

#[test]
fn an_audit_finds_a_failed_transaction_that_has_changed_another_field() {
    let mistake = |write: fn(&mut Counted), result: Result<(), ()>| {
        let mut effects = Effects::default();
        let mut state = Counted::default();
        let mut context = Context::<()>::new(QueryContext::at(1), &mut effects);
        let (_, mistake) = audited(|| {
            context.transaction(&mut state, |state, _| {
                write(state);
                result
            })
        });
        mistake
    };

    assert_eq!(
        mistake(|state| state.count += 1, Err(())),
        Some(Mistake::NotUndone)
    );
    assert_eq!(
        mistake(|state| state.rows = Table::new(), Err(())),
        Some(Mistake::NotUndone)
    );
    assert_eq!(mistake(|state| state.count += 1, Ok(())), None);

    let mut table =
        crate::service::table::MigratingTable::<u8, u8, u16>::new(Table::from_iter([(1, 1)]));
    let step = |table: &mut crate::service::table::MigratingTable<_, _, _>,
                context: &mut Context<'_>| {
        table.migrate(context);
        Err::<(), _>(())
    };
    let found = audited(|| {
        Context::new(QueryContext::at(1), &mut Effects::default()).transaction(&mut table, step)
    })
    .1;
    assert_eq!((found, table.remaining()), (None, 1));
    assert_eq!(
        mistake(|state| state.rows.put(&1, &String::new()), Err(())),
        None
    );
}

#[test]
fn a_service_can_neither_set_nor_cancel_the_timer_of_a_migration() {
    let mut effects = Effects::default();
    let mut context = Context::<()>::new(QueryContext::at(1), &mut effects);
    assert!(context.set_timer(MIGRATION_TIMER, Instant::ZERO).is_err());
    context
        .set_any_timer(MIGRATION_TIMER, Instant::ZERO)
        .unwrap();
    assert!(!context.cancel_timer(MIGRATION_TIMER) && effects.timers.len() == 1);
}
