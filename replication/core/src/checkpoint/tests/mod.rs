use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

mod cold;
mod keys;
mod rows;
mod scans;

use bytes::Bytes;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use super::*;
use crate::applier::{Applier, ApplierConfig, Committed, Frozen, Part, Work, read_clock};
use crate::log::entry::Entry;
use crate::log::tick_entry::TickEntry;
use crate::panics::catch;
use crate::service::schema::{Rules, Schema, compare};
use crate::service::table::{
    Batch, ByteTable, Engine, EngineFiles, MemoryVersion, MigratingTable, Scan, StoredValue, Table,
    TableId, TableSize, UNREADABLE, Version, Visit,
};
use crate::service::{
    BoxError, Class, Context, Effects, IntoStateMachine, QueryContext, Service, SnapshotView, Typed,
};
use crate::session::SnapshotError;
use crate::snapshot::{
    MemorySnapshotStore, Sealed, SnapshotInfo, SnapshotRequest, SnapshotStore, SnapshotStoreEvent,
    chunk_checksum,
};
use crate::storage::StorageError;
use crate::{Instant, NodeId, UnixTime};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;
type Failed = Result<(), StorageError>;

thread_local! {
    /// Entries that this thread's scans have read from a file.
    static VISITED: Cell<u64> = const { Cell::new(0) };
    /// Whether this thread's engines report all their rows as old.
    static ARE_ROWS_OLD: Cell<bool> = const { Cell::new(false) };
    /// Scans of a file that this thread has started.
    static SEEKS: Cell<u64> = const { Cell::new(0) };
}

/// An in-memory directory of table files.
#[derive(Clone, Debug, Default)]
struct Disk(Arc<Mutex<BTreeMap<u64, Arc<MemoryEngine>>>>);

#[derive(Debug, Default)]
struct MemoryEngine {
    contents: Mutex<MemoryVersion>,
    is_full: AtomicBool,
    is_damaged: Arc<AtomicBool>,
    /// If set, the next commit scrubs this store, which finds damage and renames the file under it.
    scrubbed: Mutex<Option<Arc<Store>>>,
    written: AtomicUsize,
}

/// A version whose reads fail while `is_damaged` is set.
struct Fallible {
    contents: MemoryVersion,
    is_damaged: Arc<AtomicBool>,
}

/// A batch that counts the bytes of the values written.
struct Counted<'a> {
    contents: MemoryVersion,
    written: &'a AtomicUsize,
}

impl EngineFiles for Disk {
    fn list(&self) -> Result<Vec<u64>, StorageError> {
        Ok(self.0.lock().unwrap().keys().copied().collect())
    }

    fn open(&self, number: u64) -> Result<Arc<dyn Engine>, StorageError> {
        Ok(self.0.lock().unwrap().entry(number).or_default().clone())
    }

    fn remove(&self, number: u64) -> Failed {
        self.0.lock().unwrap().remove(&number);
        Ok(())
    }

    fn set_aside(&self, number: u64) -> Result<String, StorageError> {
        self.remove(number).map(|()| "elsewhere".to_owned())
    }

    fn remove_set_aside(&self) -> Failed {
        Ok(())
    }
}

impl Engine for MemoryEngine {
    fn version(&self) -> Arc<dyn Version> {
        Arc::new(Fallible {
            contents: self.contents.lock().unwrap().clone(),
            is_damaged: Arc::clone(&self.is_damaged),
        })
    }

    fn commit(&self, write: &mut dyn FnMut(&mut dyn Batch) -> Failed) -> Failed {
        let mut batch = Counted {
            contents: self.contents.lock().unwrap().clone(),
            written: &self.written,
        };
        write(&mut batch)?;

        if self.is_full.load(Ordering::Relaxed) {
            return Err(StorageError::Full("no room".into()));
        }
        if let Some(store) = self.scrubbed.lock().unwrap().take() {
            self.is_damaged.store(true, Ordering::Relaxed);
            return store
                .scrub()
                .map(drop)
                .map_err(|_| StorageError::Io("no such file".into()));
        }

        *self.contents.lock().unwrap() = batch.contents;
        Ok(())
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        self.version().get(0, b"").map(|_| true)
    }
}

impl Fallible {
    fn contents(&self) -> Result<&MemoryVersion, StorageError> {
        if self.is_damaged.load(Ordering::Relaxed) {
            return Err(StorageError::Damaged("a sector is bad".to_owned()));
        }
        Ok(&self.contents)
    }
}

impl Version for Fallible {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.contents()?.get(table, key)
    }

    fn get_with_age(
        &self,
        table: TableId,
        key: &[u8],
    ) -> Result<Option<StoredValue>, StorageError> {
        let is_old = ARE_ROWS_OLD.get();
        Ok(self
            .get(table, key)?
            .map(|bytes| StoredValue { bytes, is_old }))
    }

    fn scan(&self, table: TableId, scan: Scan<'_>, each: &mut Visit<'_>) -> Failed {
        SEEKS.set(SEEKS.get() + 1);
        self.contents()?.scan(table, scan, &mut |key, value| {
            VISITED.set(VISITED.get() + 1);
            each(key, value)
        })
    }
}

impl Batch for Counted<'_> {
    fn write(
        &mut self,
        table: TableId,
        changes: &mut dyn Iterator<Item = (Vec<u8>, Option<Bytes>)>,
    ) -> Failed {
        let mut counted = changes.inspect(|(_, value)| {
            let len = value.as_ref().map_or(0, Bytes::len);
            self.written.fetch_add(len, Ordering::Relaxed);
        });
        self.contents.write(table, &mut counted)
    }

    fn retain(&mut self, tables: &[TableSize]) {
        self.contents.retain(tables);
    }
}

/// A service without requests. The tests change its table through a second handle.
#[derive(Default, Serialize, Deserialize)]
struct Holder {
    field: Vec<u64>,
    table: ByteTable,
}

impl Service for Holder {
    unit_requests!();
}

/// The table-related parts of a durable node.
struct Replica {
    applier: Applier,
    store: Arc<Store>,
}

impl Replica {
    fn start(disk: &Disk, holder: Holder) -> Self {
        let store = Store::open(Box::new(disk.clone()), 7).unwrap();
        let applier = Applier::new(holder.into_state_machine(), ApplierConfig::new(NodeId(1)));
        let mut applier = applier.with_store(Arc::clone(&store));
        if let Some((info, _)) = store.checkpoint() {
            applier.resume(&info).unwrap();
        }
        Self { applier, store }
    }

    fn table(&self) -> ByteTable {
        self.applier
            .service()
            .downcast::<Typed<Holder>>()
            .service
            .table
            .clone_handle()
    }

    fn save(&self, frozen: Frozen) -> SnapshotStoreEvent {
        frozen.save(&self.store, &wanted_at(1)).unwrap()
    }

    /// Returns a snapshot store with a view of the newest checkpoint.
    fn export(&self) -> (DurableSnapshotStore, SnapshotInfo) {
        loop {
            if let SnapshotStoreEvent::Exported(info) = self.store.export().unwrap() {
                return (self.snapshot_store(), info);
            }
        }
    }

    fn snapshot_store(&self) -> DurableSnapshotStore {
        DurableSnapshotStore::new(MemorySnapshotStore::new(), &self.store)
    }

    fn checkpoint(&self) {
        assert!(matches!(
            self.save(self.applier.freeze()),
            SnapshotStoreEvent::Saved { .. }
        ));
    }
}

impl Disk {
    fn engine(&self) -> Arc<MemoryEngine> {
        self.0.lock().unwrap().values().last().unwrap().clone()
    }
}

fn wanted_at(index: u64) -> SnapshotRequest {
    SnapshotRequest {
        index,
        term: 1,
        meta: Bytes::new(),
    }
}

/// Reads a view's state, then removes the view.
fn bytes_of((mut snapshot_store, info): (DurableSnapshotStore, SnapshotInfo)) -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot_store
        .open(info.id)
        .unwrap()
        .unwrap()
        .state
        .read_to_end(&mut bytes)
        .unwrap();
    snapshot_store.remove(info.id).unwrap();
    bytes
}

fn map_of(pairs: impl Iterator<Item = (Bytes, Bytes)>) -> Vec<(Vec<u8>, Vec<u8>)> {
    pairs
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

#[derive(Clone, Debug)]
enum Step {
    Put(Vec<u8>, Vec<u8>),
    /// Enough changes that a copy shares their layer.
    PutMany(u8),
    Delete(Vec<u8>),
    /// Each flag selects the end from which the next row is taken.
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>, Vec<bool>),
    Copy,
    DropCopy,
    Freeze,
    Save {
        is_full: bool,
    },
    Restart,
    Install,
}

fn any_step() -> impl Strategy<Value = Step> {
    let end = || prop::collection::vec(prop::sample::select(&[0, 1, 255][..]), 0..3);
    let key = || {
        (prop::sample::select(&[0, 15][..]), end())
            .prop_map(|(len, end)| [vec![1; len], end].concat())
    };
    let bound = || {
        prop_oneof![
            Just(Bound::Unbounded),
            key().prop_map(Bound::Included),
            key().prop_map(Bound::Excluded)
        ]
    };
    prop_oneof![
        8 => (key(), end()).prop_map(|(key, value)| Step::Put(key, value)),
        1 => any::<u8>().prop_map(Step::PutMany),
        6 => key().prop_map(Step::Delete),
        4 => (bound(), bound(), prop::collection::vec(any::<bool>(), 0..40))
            .prop_map(|(start, end, ends)| Step::Range(start, end, ends)),
        2 => prop::sample::select(vec![Step::Copy, Step::DropCopy]),
        2 => Just(Step::Freeze),
        2 => prop::bool::weighted(0.2).prop_map(|is_full| Step::Save { is_full }),
        1 => prop::sample::select(vec![Step::Restart, Step::Install]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(256, 32)))]

    #[test]
    fn a_table_behaves_like_a_map_whenever_it_is_copied_saved_or_restored(
        steps in prop::collection::vec(any_step(), 0..120),
    ) {
        let disk = Disk::default();
        let mut replica = Replica::start(&disk, Holder::default());
        let mut map = Map::new();
        let mut saved = Map::new();
        let mut copies = Vec::new();
        let mut frozen: Option<(Frozen, Map, Vec<u8>)> = None;

        for step in steps {
            let mut table = replica.table();
            match step {
                Step::Put(key, value) => {
                    prop_assert_eq!(table.put(&key, &value).map(Vec::from), map.insert(key, value));
                }
                Step::PutMany(value) => {
                    for key in 0..130 {
                        table.put(&[1, key], &[value]);
                        map.insert(vec![1, key], vec![value]);
                    }
                }
                Step::Delete(key) => {
                    prop_assert_eq!(table.get(&key).map(Vec::from), map.get(&key).cloned());
                    prop_assert_eq!(table.delete(&key).map(Vec::from), map.remove(&key));
                }
                Step::Range(start, end, ends) => {
                    let range = (start.clone(), end.clone());
                    let mut expected = map
                        .clone()
                        .into_iter()
                        .filter(|(key, _)| std::ops::RangeBounds::contains(&range, key));
                    let mut found = table
                        .range_between(start, end)
                        .map(|(key, value)| (key.into(), value.into()));

                    for is_back in ends {
                        if is_back {
                            prop_assert_eq!(found.next_back(), expected.next_back());
                        } else {
                            prop_assert_eq!(found.next(), expected.next());
                        }
                    }
                }
                Step::Copy => copies.push((table.clone(), map.clone())),
                Step::DropCopy => _ = copies.pop(),
                Step::Freeze => {
                    let state = (replica.applier.freeze(), map.clone(), replica.applier.snapshot());
                    frozen.get_or_insert(state);
                }
                Step::Save { is_full } => {
                    let Some((frozen, state, snapshot)) = frozen.take() else { continue };
                    for engine in disk.0.lock().unwrap().values() {
                        engine.is_full.store(is_full, Ordering::Relaxed);
                    }

                    if let SnapshotStoreEvent::Saved { .. } = replica.save(frozen) {
                        saved = state;
                        prop_assert_eq!(bytes_of(replica.export()), snapshot);
                        prop_assert!(disk.list().unwrap().len() == 1 || !copies.is_empty());
                    }
                }
                Step::Restart => {
                    replica = Replica::start(&disk, Holder::default());
                    map = saved.clone();
                    frozen = None;
                    copies.clear();
                }
                Step::Install => {
                    map.insert(vec![9], vec![map.len() as u8]);
                    let mut other = Holder::default();
                    for (key, value) in &map {
                        other.table.put(key, value);
                    }

                    let config = ApplierConfig::new(NodeId(2));
                    let snapshot = Applier::new(other.into_state_machine(), config).snapshot();
                    replica.applier.restore(&mut &snapshot[..]).unwrap();
                }
            }

            let copies = copies.iter().map(|(table, map)| (table, map));
            for (table, map) in copies.chain([(&replica.table(), &map)]) {
                prop_assert_eq!(map_of(table.iter()), Vec::from_iter(map.clone()));
                let size = map.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
                prop_assert_eq!((table.len(), table.size()), (map.len() as u64, size));
            }
        }
    }

    #[test]
    fn typed_keys_sort_as_their_values_do(
        keys: Vec<(i16, String, Option<u64>, Vec<i8>, bool, i128)>,
    ) {
        let table = Table::from_iter(keys.iter().map(|key| (key.clone(), ())));
        let map = BTreeMap::from_iter(keys.into_iter().map(|key| (key, ())));
        prop_assert!(table.iter().eq(map));
    }

    #[test]
    fn no_snapshot_makes_a_restore_panic(at: prop::sample::Index, byte: u8) {
        let mut replica = Replica::start(&Disk::default(), Holder::default());
        for key in 0..5 {
            replica.table().put(&[key], b"value");
        }
        let mut snapshot = replica.applier.snapshot();
        snapshot[at.index(90)] = byte;
        _ = replica.applier.restore(&mut &snapshot[..]);
    }
}

#[test]
fn structs_and_enums_are_keys_and_a_prefix_selects_the_first_part() {
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    enum Id {
        Number(i32),
        Place { city: String, code: [u8; 2] },
    }
    let ids = [
        Id::Number(-1),
        Id::Number(256),
        Id::Place {
            city: "a".to_owned(),
            code: [0, 1],
        },
    ];

    let keys = ["", "a", "a\0", "ab"]
        .iter()
        .flat_map(|name| ids.iter().map(|id| (name.to_string(), id.clone())));
    let table: Table<(String, Id), u8> = keys.rev().map(|key| (key, 0)).collect();
    assert_eq!(
        Vec::from_iter(table.with_prefix("a").map(|((_, id), _)| id)),
        ids
    );
}

#[test]
fn a_checkpoint_writes_only_what_has_changed() {
    let disk = Disk::default();
    let field = Vec::from_iter((0..200_000).map(|n| n * n));
    let replica = Replica::start(
        &disk,
        Holder {
            field,
            ..Holder::default()
        },
    );
    for key in 0..1000_u32 {
        replica.table().put(&key.to_be_bytes(), &[1; 1000]);
    }
    replica.checkpoint();
    assert!(disk.engine().written.swap(0, Ordering::Relaxed) > 1_900_000);

    replica.checkpoint();
    assert!(disk.engine().written.swap(0, Ordering::Relaxed) < 3000);

    // The piece that holds the state hash changes too.
    replica.table().put(b"one", &[2; 1000]);
    replica.checkpoint();
    assert!(disk.engine().written.load(Ordering::Relaxed) < 4000 + (48 << 10));
}

#[test]
fn a_large_state_outside_the_tables_is_imported_in_batches() {
    let field = Vec::from_iter((0..1_200_000_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let mut holder = Holder {
        field,
        ..Holder::default()
    };
    holder.table.set(b"key", b"value");
    let snapshot =
        Applier::new(holder.into_state_machine(), ApplierConfig::new(NodeId(2))).snapshot();

    let disk = Disk::default();
    let store = Store::open(Box::new(disk.clone()), 7).unwrap();
    let mut import = store.begin_import().unwrap();
    for chunk in snapshot.chunks(8 << 10) {
        import.push(chunk).unwrap();
    }
    assert!(
        disk.engine().written.load(Ordering::Relaxed) >= 8 << 20,
        "the import buffered the whole state in memory"
    );

    import.finish(7, &wanted_at(0)).unwrap();
    assert!(Replica::start(&disk, Holder::default()).applier.snapshot() == snapshot);
}

#[test]
fn a_failed_read_reaches_no_service_and_ends_all_checkpoints() {
    let disk = Disk::default();
    let replica = Replica::start(&disk, Holder::default());
    replica.table().put(b"key", b"value");
    replica.checkpoint();
    let frozen = replica.applier.freeze();

    disk.engine().is_damaged.store(true, Ordering::Relaxed);
    assert_eq!(
        catch(|| replica.table().get(b"key")),
        Err(UNREADABLE.to_owned())
    );
    assert_eq!(
        catch(|| replica.table().iter().count()),
        Err(UNREADABLE.to_owned())
    );

    let error = replica.store.check().unwrap_err();
    let expected = "a sector is bad; it is now elsewhere";
    assert!(matches!(&error, StorageError::Damaged(what) if what.ends_with(expected)));
    assert_eq!(frozen.save(&replica.store, &wanted_at(1)), Err(error));

    assert_eq!(
        Replica::start(&disk, Holder::default()).store.checkpoint(),
        None
    );
}

#[test]
fn a_checkpoint_whose_file_is_renamed_meanwhile_fails_with_the_damage() {
    let disk = Disk::default();
    let replica = Replica::start(&disk, Holder::default());
    replica.checkpoint();
    *disk.engine().scrubbed.lock().unwrap() = Some(Arc::clone(&replica.store));

    let saved = replica.applier.freeze().save(&replica.store, &wanted_at(2));
    assert!(matches!(saved, Err(StorageError::Damaged(_))), "{saved:?}");
}

/// A state machine whose view encodes its table lazily, on the snapshot thread.
#[derive(Default)]
struct Lazy(ByteTable);

impl SnapshotView for Lazy {
    fn write(self: Box<Self>, to: &mut dyn std::io::Write) -> std::io::Result<()> {
        to.write_all(&crate::StateMachine::snapshot(&*self))
    }
}

impl crate::StateMachine for Lazy {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut crate::Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut crate::Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        crate::service::encode(&self.0).into()
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(Self(self.0.clone()))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = crate::service::decode(snapshot)?;
        Ok(())
    }
}

#[test]
fn a_table_that_a_view_encodes_later_is_restored_too() {
    let [mut original, other] = [(); 2].map(|()| Lazy::default());
    original.0.put(b"key", b"value");
    let [original, mut other] =
        [original, other].map(|lazy| Applier::new(lazy, ApplierConfig::new(NodeId(1))));
    other.restore(&mut &original.snapshot()[..]).unwrap();
    assert_eq!(
        other.service().downcast::<Lazy>().0.get(b"key").unwrap(),
        "value"
    );
}

#[test]
fn the_clock_is_found_behind_the_tables() {
    let mut applier = large_replica(&Disk::default()).applier;
    let zero = UnixTime::from_nanos(1_800_000_000_000_000_000);
    let body = TickEntry {
        clock: Some(zero),
        may_go_back: false,
        ..TickEntry::default()
    }
    .emit();
    let tick = Committed {
        index: 1,
        entry: Entry::tick(NodeId::NONE, body.len(), Instant::ZERO),
        body,
        received: Instant::ZERO,
        replayed: true,
        part: Part::WHOLE,
    };
    applier.handle(Work::Apply(tick), &mut |_, _| {}).unwrap();

    let snapshot = applier.snapshot();
    assert_eq!(read_clock(&mut &snapshot[..]).unwrap().zero, zero);
    assert_eq!(
        read_clock(&mut &snapshot[..snapshot.len() / 2]),
        Err(SnapshotError::Truncated.into())
    );
}

#[test]
fn a_checkpoint_of_a_replaced_state_is_dropped() {
    let [mut replica, source] =
        [(); 2].map(|()| Replica::start(&Disk::default(), Holder::default()));

    replica.table().put(b"key", b"old");
    source.table().put(b"key", b"received");
    let frozen = replica.applier.freeze();

    replica
        .applier
        .restore(&mut &source.applier.snapshot()[..])
        .unwrap();
    assert_eq!(
        (replica.save(frozen), replica.store.checkpoint()),
        (SnapshotStoreEvent::NotSaved(None), None)
    );
    assert_eq!(replica.table().get(b"key").unwrap(), "received");
}

#[test]
fn a_scrub_finds_damage_that_no_request_reads() {
    let disk = Disk::default();
    let replica = Replica::start(&disk, Holder::default());
    replica.checkpoint();

    assert_eq!(replica.store.scrub(), Ok(true));
    disk.engine().is_damaged.store(true, Ordering::Relaxed);
    assert!(replica.store.scrub().is_err() && replica.store.check().is_err());
}

/// Returns a replica with a multi-megabyte checkpoint and rows of all sizes.
fn large_replica(disk: &Disk) -> Replica {
    let replica = Replica::start(
        disk,
        Holder {
            field: Vec::from_iter(0..30_000),
            ..Holder::default()
        },
    );
    for key in 0..600_u32 {
        let value = vec![key as u8; 1 << (key % 17)];
        replica.table().put(&key.to_be_bytes(), &value);
    }
    replica.checkpoint();
    replica
}

#[test]
fn a_view_is_received_in_any_order_while_its_source_goes_on_and_nothing_is_written_twice() {
    let from = Disk::default();
    let to = Disk::default();
    let source = large_replica(&from);
    let mut receiver = Replica::start(&to, Holder::default());
    receiver.table().put(b"old", b"pair");
    receiver.checkpoint();

    let snapshot = source.applier.snapshot();
    let written = from.engine().written.load(Ordering::Relaxed);
    let (mut view, info) = source.export();
    let mut snapshot_store = receiver.snapshot_store();
    assert_eq!(from.engine().written.load(Ordering::Relaxed), written);
    assert_eq!(
        MemorySnapshotStore::new()
            .put(1, 1, b"", Box::new(snapshot.clone()))
            .unwrap(),
        info
    );

    source.table().delete(&7_u32.to_be_bytes());
    source.checkpoint();

    snapshot_store.begin(info).unwrap();
    let mut numbers = Vec::from_iter(0..info.chunks());
    numbers.sort_by_key(|number| number * 7919 % 613);
    for number in numbers {
        assert_eq!(
            Replica::start(&to, Holder::default()).table().len(),
            1,
            "a restart ignores a partial import"
        );
        snapshot_store
            .receive(&view.read(info.id, number).unwrap().unwrap())
            .unwrap();
    }

    assert_eq!(snapshot_store.seal(), Ok(Sealed::Complete(info)));
    assert!(to.engine().written.load(Ordering::Relaxed) <= written);
    assert!(Replica::start(&to, Holder::default()).applier.snapshot() == snapshot);
    receiver.applier.resume(&info).unwrap();
    assert!(receiver.applier.snapshot() == snapshot && to.list().unwrap().len() == 1);
}

#[test]
fn tables_that_are_not_the_announced_ones_leave_no_file() {
    let to = Disk::default();
    let (mut view, info) = large_replica(&Disk::default()).export();
    let mut snapshot_store = Replica::start(&to, Holder::default()).snapshot_store();

    // The first two corrupt a length, the last one a value.
    for (changed, at) in [(0, 9), (0, 21), (info.chunks() / 2, 100)] {
        snapshot_store.begin(info).unwrap();
        for number in 0..info.chunks() {
            let mut chunk = view.read(info.id, number).unwrap().unwrap();
            let mut bytes = chunk.bytes.to_vec();
            if number == changed {
                bytes[at] ^= 1;
            }
            chunk.checksum = chunk_checksum(number, &bytes);
            chunk.bytes = bytes.into();
            snapshot_store.receive(&chunk).unwrap();
        }
        assert_eq!(
            (snapshot_store.seal(), to.list()),
            (Ok(Sealed::Invalid), Ok(Vec::new()))
        );
    }
}

#[test]
fn a_row_that_the_engine_has_changed_is_in_no_view() {
    let disk = Disk::default();
    drop(large_replica(&disk));
    let changed = (3_u32.to_be_bytes().to_vec(), Some(Bytes::from(vec![9; 8])));
    disk.engine()
        .commit(&mut |batch| batch.write(1, &mut [changed.clone()].into_iter()))
        .unwrap();

    let store = Replica::start(&disk, Holder::default()).store;
    let last = std::iter::repeat_with(|| store.export())
        .find(|step| !matches!(step, Ok(SnapshotStoreEvent::Exporting(_))));
    assert!(matches!(last, Some(Err(StorageError::Damaged(_)))) && store.check().is_err());
}

#[test]
fn a_trial_without_rows_compares_their_hash() {
    let mut snapshot = large_replica(&Disk::default()).applier.snapshot();
    let restore = |mut snapshot: &[u8]| {
        let applier = Applier::new(
            Holder::default().into_state_machine(),
            ApplierConfig::new(NodeId(1)),
        );
        applier.without_rows().restore(&mut snapshot)
    };
    restore(&snapshot).unwrap();
    snapshot[100_000] ^= 1;
    assert!(matches!(
        restore(&snapshot),
        Err(crate::applier::RestoreError::StateHash { .. })
    ));
}

#[test]
fn the_file_of_another_wal_is_not_used() {
    let disk = Disk::default();
    Replica::start(&disk, Holder::default()).checkpoint();
    let has_checkpoint = |owner| {
        Store::open(Box::new(disk.clone()), owner)
            .unwrap()
            .checkpoint()
            .is_some()
    };
    assert_eq!([7, 8].map(has_checkpoint), [true, false]);
}

#[test]
fn stored_rows_get_new_variants_but_no_new_fields() {
    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Row {
        a: u8,
    }
    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct LongerRow {
        a: u8,
        #[serde(default)]
        b: u8,
    }
    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    enum One {
        A,
    }
    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    enum Two {
        A,
        B,
    }
    fn difference<Old: crate::service::Message, New: crate::service::Message>() -> Option<String> {
        compare(
            &Schema::of::<Old>().unwrap(),
            &Schema::of::<New>().unwrap(),
            Rules::State,
        )
        .err()
        .map(|mismatch| mismatch.to_string())
    }

    assert_eq!(difference::<Table<One, One>, Table<Two, Two>>(), None);
    assert_eq!(
        difference::<(Row, Table<u8, u8>), (LongerRow, Table<u8, u8>)>(),
        None
    );
    assert_eq!(
        difference::<(Row, Table<u8, Row>), (LongerRow, Table<u8, LongerRow>)>(),
        None
    );

    let in_key = difference::<Table<Row, Row>, Table<LongerRow, LongerRow>>();
    assert!(
        in_key
            .unwrap()
            .contains("the keys of the table `Table<LongerRow, LongerRow>` cannot get new fields")
    );
    let merged = difference::<(Table<u8, Row>, Table<u8, LongerRow>), [Table<u8, LongerRow>; 2]>();
    assert!(
        merged
            .unwrap()
            .contains("keep a separate row type for each")
    );

    #[derive(Serialize, Deserialize)]
    struct S<T>(T);
    let wider = difference::<S<Table<u8, u32>>, S<Table<u8, u64>>>();
    assert_eq!(
        wider.unwrap(),
        "in the rows of the table `S`, `u32` has become `u64`"
    );
    let stored = difference::<S<BTreeMap<u8, u8>>, S<Table<u8, u8>>>();
    assert_eq!(
        stored.unwrap(),
        "`S` was a name for `Map<u8, u8>` and is now a name for `Table<u8, u8>`"
    );
    assert_eq!(
        difference::<BTreeMap<u8, u8>, Table<u8, u8>>().unwrap(),
        "`Map<u8, u8>` has become `Table<u8, u8>`"
    );
}

#[test]
fn a_migration_takes_steps_and_shows_the_new_type_throughout() {
    let mut table = MigratingTable::<u32, u8, u64>::new((0..1000).map(|key| (key, 1)).collect());
    let mut effects = Effects::default();
    let mut at = QueryContext::at(1);
    table.put(&999, &5);
    assert_eq!(table.delete(&500), Some(1));

    for remaining in [870, 742, 614, 486, 358, 230, 102, 0] {
        // The second call simulates a write, which finds the timer already pending.
        for _ in 0..2 {
            table.migrate(&mut Context::<()>::new(at, &mut effects));
        }
        assert_eq!(
            (table.remaining(), table.len(), table.get(&999)),
            (remaining, 999, Some(5))
        );
        assert!(
            table
                .range(..999)
                .eq((0..999).filter(|key| *key != 500).map(|key| (key, 1)))
        );

        let mut pairs = table.range(200..800);
        let mut expected = (200..800).filter(|key| *key != 500);
        for step in 0..600 {
            let (found, key) = if step % 3 == 0 {
                (pairs.next(), expected.next())
            } else {
                (pairs.next_back(), expected.next_back())
            };
            assert_eq!(found, key.map(|key| (key, 1)));
        }

        at = at.with_time(effects.timers.next().unwrap_or_default());
        assert_eq!(
            effects.timers.take_due(at.now()),
            (remaining > 0).then_some(crate::service::MIGRATION_TIMER)
        );
    }
    assert_eq!(table.into_table().len(), 999);
}

#[test]
fn a_view_that_outlives_its_node_releases_the_files_and_fails_its_read() {
    let disk = Disk::default();
    let replica = Replica::start(&disk, Holder::default());
    replica.table().set(b"key", b"value");
    replica.checkpoint();
    let view = replica.table().read_view().unwrap();
    assert!(view.get(b"key").is_some());

    drop(replica);
    assert_eq!(Arc::strong_count(&disk.0), 1, "the files are still open");
    assert_eq!(catch(|| view.get(b"key")).unwrap_err(), UNREADABLE);
    assert_eq!(catch(|| view.iter().count()).unwrap_err(), UNREADABLE);
}
