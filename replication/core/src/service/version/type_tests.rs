//! What a service may do depends on the Rust types in it, beyond their schema.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::marker::PhantomData;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, RwLock};

use serde::{Deserialize, Serialize};

use super::{Versions, has_cells};
use crate::Format;
use crate::service::table::Table;
use crate::service::{Class, Context, Message, QueryContext, Service};

#[test]
fn cells_are_found_anywhere_but_in_rows() {
    #[derive(Serialize, Deserialize)]
    struct Newtype(Cell<u32>);
    #[derive(Serialize, Deserialize)]
    struct Pair(u8, String);
    #[derive(Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Branch { hits: AtomicU64, next: Box<Self> },
    }

    assert!(has_cells::<Holding<RefCell<String>>>());
    assert!(has_cells::<Holding<Option<Box<Mutex<u8>>>>>());
    assert!(has_cells::<Holding<BTreeMap<u8, Newtype>>>());
    assert!(has_cells::<Holding<Vec<Tree>>>());
    assert!(has_cells::<Holding<RwLock<Table<u8, u8>>>>());
    assert!(has_cells::<Holding<(Table<u8, Vec<u8>>, Cell<u8>)>>());

    assert!(!has_cells::<Holding<BTreeMap<u8, Option<Pair>>>>());
    assert!(!has_cells::<Holding<Table<u8, (Vec<u8>, Cell<u8>)>>>());
    assert!(!has_cells::<Holding<Table<u8, Tree>>>());
}

#[test]
fn a_hash_map_is_a_flaw_anywhere_in_the_state() {
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Hidden(HashSet<u8, BuildHasherDefault<DefaultHasher>>);
    #[derive(Serialize, Deserialize)]
    struct Cached {
        number: u8,
        #[serde(skip)]
        _cache: HashMap<u8, u8>,
    }

    let text = flaw::<Holding<HashMap<u8, u8>>>();
    assert!(
        text.contains("the state has a `HashMap` in `Holding::value`") && text.contains("BTreeMap"),
        "{text}"
    );
    assert!(flaw::<Holding<Vec<Option<Hidden>>>>().contains("`BTreeSet`"));
    assert!(flaw::<Holding<Table<u8, (u8, Hidden)>>>().contains("`HashSet`"));
    assert_eq!(flaw::<Holding<BTreeMap<u8, Cached>>>(), "");
}

#[test]
fn only_reads_may_take_and_return_hash_maps() {
    type Map = Holding<HashMap<u8, u8>>;
    type Plain = Call<u8, u8>;

    assert_eq!(flaw::<Calls<Call<u8, Map>, Call<u8, Map>, ()>>(), "");
    assert_eq!(flaw::<Calls<Plain, Map, ()>>(), "");
    assert!(flaw::<Calls<Call<Map, Map>, (), ()>>().contains("an argument of a write"));
    assert!(flaw::<Calls<Plain, Call<Map, Map>, ()>>().contains("the result of a write"));
    assert!(flaw::<Calls<Plain, (), Map>>().contains("an event"));
}

#[derive(Serialize, Deserialize)]
struct Holding<T> {
    value: T,
}

impl<T: Message + Send> Service for Holding<T> {
    type Request = ();
    type Reply = ();
    type Event = ();

    fn classify((): &()) -> Class {
        Class::Write
    }

    fn apply(&mut self, (): (), _: &mut Context<'_>) {}

    fn query(&self, (): (), _: &QueryContext) {}
}

#[derive(Serialize, Deserialize)]
enum Call<W, R> {
    Write(W),
    Read(R),
}

type Marker<T> = PhantomData<fn() -> T>;

#[derive(Serialize, Deserialize)]
struct Calls<Request, Reply, Event>(Marker<(Request, Reply, Event)>);

impl<W: Message, R: Message, Reply: Message, Event: Message> Service
    for Calls<Call<W, R>, Reply, Event>
{
    type Request = Call<W, R>;
    type Reply = Reply;
    type Event = Event;

    fn classify(request: &Call<W, R>) -> Class {
        match request {
            Call::Write(_) => Class::Write,
            Call::Read(_) => Class::Read,
        }
    }

    fn apply(&mut self, _: Call<W, R>, _: &mut Context<'_, Event>) -> Reply {
        unreachable!("only the types matter")
    }

    fn query(&self, _: Call<W, R>, _: &QueryContext) -> Reply {
        unreachable!("only the types matter")
    }
}

/// Returns the flaw, or an empty text.
fn flaw<S: Service>() -> String {
    let versions = Versions::of::<S>("test").unwrap();
    let flaw = versions.check_flawless().err();
    assert_eq!(flaw.is_some(), versions.own().format() == Format::FIRST);
    flaw.map_or(String::new(), |flaw| flaw.to_string())
}
