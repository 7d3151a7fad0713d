//! The table hash skips parts without tables, and equals that of a walk through the whole state.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

use super::Sku;
use crate::service::table::{MigratingTable, Table, scope};
use crate::service::{
    ByteTable, Class, Context, Descriptor, Effects, Message, Migration, Parallel, ParallelService,
    QueryContext, Reply, Schema, Service, StateMachine, Typed, encode, with_key,
};

thread_local! {
    static SERIALIZED: Cell<usize> = const { Cell::new(0) };
}

/// Stands for a large field without tables, and counts how often it is serialized.
#[derive(PartialEq, Eq, PartialOrd, Ord, Default, Deserialize)]
struct Large;

impl Serialize for Large {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        SERIALIZED.set(SERIALIZED.get() + 1);
        serializer.serialize_unit()
    }
}

type Rows = Table<u8, u8>;

fn rows(key: u8) -> Rows {
    Table::from_iter([(key, key)])
}

/// Version `V` of a service with any state. Version 3 has a migration.
#[derive(Serialize, Deserialize)]
struct State<T, const V: u32>(T);

fn first<T>(state: T) -> State<T, 1> {
    State(state)
}

impl<T: Message + Send, const V: u32> Service for State<T, V> {
    type Request = u8;
    type Reply = ();
    type Event = ();
    const VERSION: u32 = V;

    fn classify(_: &u8) -> Class {
        Class::Write
    }
    fn apply(&mut self, _: u8, _: &mut Context<'_>) {}
    fn query(&self, _: u8, _: &QueryContext) {}

    fn migration() -> Option<Migration<Self>> {
        (V == 3).then(|| Migration::new(|| first((Large, rows(1))), |_| unreachable!()))
    }
}

impl<T: Message + Send + Sync> ParallelService for State<T, 1> {
    const PARTITIONS: usize = 4;

    fn cost(_: &u8) -> Duration {
        Duration::ZERO
    }
}

fn descriptor<S: Service>(_: &S) -> Descriptor {
    Descriptor::of::<S>("state").unwrap()
}

fn hash_of_full_walk(state: &impl Serialize) -> u64 {
    scope::inspect(|| postcard::to_vec(state)).unwrap().hash
}

/// Returns the table hash, and how many [`Large`] values were serialized for it.
fn search<S: Service>(machine: &Typed<S>) -> (u64, usize) {
    // The first use of a type traces it, which serializes samples.
    descriptor(&machine.service);
    SERIALIZED.set(0);
    (machine.tables(true).unwrap().hash, SERIALIZED.get())
}

#[track_caller]
fn assert_serializes(large_values: usize, service: impl Service) {
    let expected = hash_of_full_walk(&service);
    assert_eq!(search(&Typed::new(service)), (expected, large_values));
}

#[test]
fn fields_without_tables_are_skipped_at_any_depth() {
    #[derive(Serialize, Deserialize)]
    struct Pair(Large, Rows);

    #[derive(Serialize, Deserialize)]
    struct Fields {
        #[serde(alias = "labels")]
        names: BTreeMap<u8, Large>,
        rows: Rows,
        bytes: ByteTable,
        migrating: MigratingTable<u8, u8, u16>,
        tenants: BTreeMap<(u8, Large), Pair>,
        list: Vec<Option<Box<Pair>>>,
        last: Large,
    }

    let mut migrating = MigratingTable::<u8, u8, u16>::new(rows(2));
    migrating.put(&3u8, &3);
    let fields = Fields {
        names: BTreeMap::from([(1, Large)]),
        rows: rows(1),
        bytes: ByteTable::default(),
        migrating,
        tenants: BTreeMap::from([4, 5].map(|key| ((key, Large), Pair(Large, rows(key))))),
        list: vec![None, Some(Box::new(Pair(Large, rows(6))))],
        last: Large,
    };
    assert_serializes(0, first(fields));
}

#[test]
fn every_kind_of_variant_is_searched_also_in_a_recursive_type() {
    #[derive(Serialize, Deserialize)]
    enum Tree {
        Unit,
        PlainNewtype(Vec<Large>),
        PlainTuple(Large, Large),
        PlainStruct { large: Large },
        Newtype(Rows),
        Tuple(Large, Rows),
        Struct { rows: Rows, large: Large },
        Branch(Large, Vec<Self>),
    }

    let leaves = vec![
        Tree::Unit,
        Tree::PlainNewtype(vec![Large]),
        Tree::PlainTuple(Large, Large),
        Tree::PlainStruct { large: Large },
        Tree::Newtype(rows(1)),
        Tree::Tuple(Large, rows(2)),
        Tree::Struct {
            rows: rows(3),
            large: Large,
        },
    ];
    assert_serializes(0, first(Tree::Branch(Large, leaves)));
}

#[test]
fn a_type_that_could_not_be_traced_is_serialized_in_full() {
    type Hidden = (Sku, (Large, Rows));
    assert!(!Schema::of::<Hidden>().unwrap().has_tables());

    let hidden: Hidden = (Sku("SKU-1".into()), (Large, rows(2)));
    assert_serializes(1, first((Large, rows(1), vec![hidden])));
}

#[test]
fn a_type_that_serializes_with_another_structure_is_serialized_in_full() {
    #[derive(Deserialize)]
    struct Flattened((Large, Rows), Large);

    impl Serialize for Flattened {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let Self((before, table), after) = self;
            (before, table, after).serialize(serializer)
        }
    }

    #[derive(Deserialize)]
    struct Listed(BTreeMap<Large, Rows>);

    impl Serialize for Listed {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_seq(&self.0)
        }
    }

    assert_serializes(2, first(Flattened((Large, rows(1)), Large)));
    assert_serializes(1, first(Listed(BTreeMap::from([(Large, rows(1))]))));
}

#[test]
fn each_partition_is_searched() {
    let service: Parallel<_> = Parallel::new(|number| first((Large, rows(number as u8))));
    assert_serializes(0, service);
}

#[test]
fn idempotency_keys_are_not_part_of_the_hash() {
    let mut machine = Typed::new(first((Large, rows(1))));
    machine.apply(
        &with_key(&encode(&1u8), "order 7"),
        &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        &mut Reply::new(9),
    );

    let expected = hash_of_full_walk(&rows(1));
    assert_eq!(search(&machine), (expected, 0));
    assert_eq!(
        (machine.state_hash(), SERIALIZED.get()),
        (Some(expected), 0)
    );
}

#[test]
fn a_new_build_hashes_only_the_tables_of_the_active_version() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        large: Large,
        unchanged: (Large, Rows),
        stages: Vec<OldStage>,
    }

    #[derive(Serialize, Deserialize)]
    enum OldStage {
        Open(Large, Rows),
    }

    #[derive(Serialize, Deserialize)]
    struct New {
        #[serde(default)]
        added: (Large, Rows),
        large: Large,
        unchanged: (Large, Rows),
        stages: Vec<NewStage>,
    }

    #[derive(Serialize, Deserialize)]
    enum NewStage {
        Open(Large, Rows),
        Closed(Large),
    }

    let old = first(Old {
        large: Large,
        unchanged: (Large, rows(1)),
        stages: vec![OldStage::Open(Large, rows(2))],
    });
    let mut new = Typed::new(State::<_, 2>(New {
        added: (Large, rows(3)),
        large: Large,
        unchanged: (Large, rows(1)),
        stages: vec![NewStage::Open(Large, rows(2)), NewStage::Closed(Large)],
    }));
    new.set_active_version(&descriptor(&old));
    assert_eq!(search(&new), (hash_of_full_walk(&old), 0));

    let own = descriptor(&new.service);
    new.upgrade(
        &own,
        &mut Context::new(QueryContext::at(1), &mut Effects::default()),
    )
    .unwrap();
    new.service.0.added.1 = rows(4);
    assert_eq!(search(&new), (hash_of_full_walk(&new.service), 0));
}

#[test]
fn the_previous_service_is_searched_until_its_migration() {
    let old = first((Large, rows(1)));
    let mut new = Typed::new(State::<_, 3>(rows(2)));
    new.set_active_version(&descriptor(&old));
    assert_eq!(search(&new), (hash_of_full_walk(&old), 0));
}
