//! What a service may do depends on the Rust types in it, beyond their schema.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, RwLock};

use serde::{Deserialize, Serialize};

use super::has_cells;
use crate::service::{Class, Context, Message, QueryContext, Service};
use crate::table::Table;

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
