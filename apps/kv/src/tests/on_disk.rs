//! Runs the store in a real applier, on an engine that records its reads.

use std::sync::{Arc, Mutex};

use hovercraft_core::applier::{
    Applier, ApplierConfig, Committed, LocalAnswer, LocalQuery, LocalReadId, Part, SlowRead, Work,
};
use hovercraft_core::checkpoint;
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::service::table::{
    Batch, Engine, EngineFiles, MemoryVersion, Scan, TableId, Version, Visit,
};
use hovercraft_core::snapshot::{SnapshotRequest, SnapshotStoreEvent};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{Instant, NodeId};

use super::*;

const NODE: NodeId = NodeId(1);

#[test]
fn a_scan_seeks_once_and_reads_no_further_than_its_reply_needs() {
    // The last reply is full after 16 rows. The other row is `next`, and one more is peeked at.
    for (value_len, limit, rows, rows_read) in [
        (10, 10, 10, 11),
        (10, 100, 100, 101),
        (6000, 9, 9, 10),
        (4000, 200, 16, 18),
    ] {
        let mut node = Node::new();
        for n in 0..300 {
            node.write(set(&format!("{n:03}"), &"v".repeat(value_len)));
        }
        node.checkpoint();

        node.start_scan(limit);
        assert_eq!(node.pages()[0].pairs.len(), rows);
        assert_eq!(node.disk.take_reads(), [Read::Scan { rows: rows_read }]);
    }
}

#[test]
fn expiry_prefetches_the_rows_of_its_batch_before_it_reads_any() {
    let mut node = Node::new();
    for n in 0..2 * TIMER_BATCH_MAX {
        node.write(set_for(&format!("{n:03}"), "v", 1));
    }
    node.checkpoint();

    node.fire_timer(Instant::ZERO + Duration::from_secs(1));
    let reads = node.disk.take_reads();
    let rows = TIMER_BATCH_MAX + 1;
    assert_eq!(reads[0], Read::Scan { rows });

    let (prefetches, gets) = reads[1..].split_at(2 * TIMER_BATCH_MAX);
    let mut prefetched_gets = 0;
    for get in gets {
        let Read::Get(table, key) = get else {
            panic!("{get:?}")
        };
        // The scan has just read the queue's rows, whose keys start with a deadline.
        if key.len() < size_of::<u64>() {
            assert!(prefetches.contains(&Read::Prefetch(*table, key.clone())));
            prefetched_gets += 1;
        }
    }
    assert_eq!(prefetched_gets, prefetches.len());
}

#[test]
fn a_large_scan_that_is_refused_a_view_waits_while_writes_continue() {
    // More changes than a view copies, so that each view adds a layer to the table.
    const ROWS: usize = 200;
    let mut node = Node::new();
    let write_all = |node: &mut Node, value: &str| {
        for n in 0..ROWS {
            node.write(set(&format!("{n:03}"), value));
        }
    };

    let mut running = Vec::new();
    loop {
        write_all(&mut node, &running.len().to_string());
        node.start_scan(1000);
        match node.applier.take_slow_read() {
            Some(read) => running.push(read),
            None => break,
        }
    }
    assert_eq!(running.len(), 3, "the table refuses, not the workers");
    assert_eq!(node.applier.counters().waits_for_views, 1);
    assert_eq!(node.pages(), [], "the applier has run no scan itself");

    write_all(&mut node, "last");
    node.start_scan(1);
    assert_eq!(node.pages()[0].pairs[0].1, "last");

    for read in running {
        node.run_on_worker(*read);
    }
    let retry = node.applier.take_waiting_read().expect("one scan waits");
    node.handle(retry);
    let read = node.applier.take_slow_read().expect("it gets a view");
    node.run_on_worker(*read);

    let pages = node.pages();
    assert_eq!(pages.len(), 4);
    for (page, expected) in pages.iter().zip(["0", "1", "2", "last"]) {
        assert_eq!(page.pairs.len(), ROWS);
        assert!(page.pairs.iter().all(|(_, value)| value == expected));
    }
}

#[test]
fn a_scan_on_a_view_hides_expired_values() {
    let mut node = Node::new();
    node.write(set("kept", "v"));
    for n in 0..2 * TIMER_BATCH_MAX {
        node.write(set_for(&format!("{n:03}"), "v", 1));
    }
    node.fire_timer(Instant::ZERO + Duration::from_secs(1));

    node.start_scan(1000);
    let read = node.applier.take_slow_read().expect("it gets a view");
    node.run_on_worker(*read);
    assert_eq!(node.pages()[0].pairs, [("kept".into(), "v".into())]);
}

struct Node {
    applier: Applier,
    disk: Disk,
}

impl Node {
    fn new() -> Self {
        let disk = Disk::default();
        let store = checkpoint::Store::open(Box::new(disk.clone()), 1).unwrap();
        let config = ApplierConfig {
            workers: 2,
            ..ApplierConfig::new(NODE)
        };
        let applier = Applier::new(Kv::default(), config).with_store(store);
        Self { applier, disk }
    }

    fn handle(&mut self, work: Work) {
        _ = self.applier.handle(work, &mut |_, _| {}).unwrap();
    }

    fn apply(&mut self, entry: Entry, body: Bytes) {
        self.handle(Work::Apply(Committed {
            index: self.applier.applied() + 1,
            entry,
            body,
            received: entry.time,
            replayed: false,
            part: Part::WHOLE,
        }));
    }

    fn write(&mut self, request: Request) {
        let body = request.encode();
        let entry = Entry {
            kind: EntryKind::Request,
            replier: NODE,
            request: RequestHead {
                body_len: body.len() as u32,
                ..RequestHead::NONE
            },
            ..Entry::term_start()
        };
        self.apply(entry, body);
    }

    fn fire_timer(&mut self, now: Instant) {
        let tick = TickEntry {
            timers_max: 1,
            ..TickEntry::default()
        };
        let body = tick.emit();
        self.apply(Entry::tick(NODE, body.len(), now), body);
    }

    /// Moves all rows to the disk, and forgets the reads so far.
    fn checkpoint(&mut self) {
        let request = SnapshotRequest {
            index: self.applier.applied(),
            term: 1,
            meta: Bytes::new(),
        };
        let store = self.applier.store().unwrap();
        let event = self.applier.freeze().save(store, &request).unwrap();
        assert!(matches!(event, SnapshotStoreEvent::Saved { .. }));
        self.disk.take_reads();
    }

    fn start_scan(&mut self, limit: u64) {
        let scan = Request::Scan {
            start: Bytes::new(),
            end: None,
            limit,
        };
        self.handle(Work::LocalRead {
            id: LocalReadId(self.applier.applied()),
            query: LocalQuery::Request(scan.encode()),
        });
    }

    fn run_on_worker(&mut self, mut read: SlowRead) {
        read.run();
        self.applier.finish_slow_read(read, &mut |_, _| {});
    }

    /// Takes the replies to the scans that have finished.
    fn pages(&mut self) -> Vec<Page> {
        let replies = self.applier.take_local_replies();
        Vec::from_iter(replies.map(|reply| {
            let Ok(LocalAnswer::Reply(bytes)) = &reply.result else {
                panic!("{reply:?}")
            };
            match Response::decode(bytes) {
                Ok(Response::Page(page)) => page,
                other => panic!("{other:?}"),
            }
        }))
    }
}

#[derive(PartialEq, Debug)]
enum Read {
    Prefetch(TableId, Vec<u8>),
    Get(TableId, Vec<u8>),
    Scan { rows: usize },
}

/// A directory with a single file. Views don't keep its old versions, which no test here needs.
#[derive(Clone, Debug, Default)]
struct Disk {
    contents: Arc<Mutex<MemoryVersion>>,
    reads: Arc<Mutex<Vec<Read>>>,
}

impl Disk {
    fn contents(&self) -> MemoryVersion {
        self.contents.lock().unwrap().clone()
    }

    fn record(&self, read: Read) {
        self.reads.lock().unwrap().push(read);
    }

    fn take_reads(&self) -> Vec<Read> {
        std::mem::take(&mut self.reads.lock().unwrap())
    }
}

impl EngineFiles for Disk {
    fn list(&self) -> Result<Vec<u64>, StorageError> {
        Ok(Vec::new())
    }

    fn open(&self, _: u64) -> Result<Arc<dyn Engine>, StorageError> {
        Ok(Arc::new(self.clone()))
    }

    fn remove(&self, _: u64) -> Result<(), StorageError> {
        Ok(())
    }

    fn set_aside(&self, _: u64) -> Result<String, StorageError> {
        unreachable!("no read fails")
    }

    fn remove_set_aside(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

impl Engine for Disk {
    fn version(&self) -> Arc<dyn Version> {
        Arc::new(self.clone())
    }

    fn commit(
        &self,
        write: &mut dyn FnMut(&mut dyn Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut contents = self.contents();
        write(&mut contents)?;
        *self.contents.lock().unwrap() = contents;
        Ok(())
    }

    fn scrub(&self) -> Result<bool, StorageError> {
        Ok(true)
    }

    fn is_cold(&self) -> bool {
        true
    }

    fn prefetch(&self, table: TableId, key: &[u8]) {
        self.record(Read::Prefetch(table, key.to_vec()));
    }
}

impl Version for Disk {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.record(Read::Get(table, key.to_vec()));
        self.contents().get(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        scan: Scan<'_>,
        each: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let mut rows = 0;
        self.contents().scan(table, scan, &mut |key, value| {
            rows += 1;
            each(key, value)
        })?;
        self.record(Read::Scan { rows });
        Ok(())
    }
}
