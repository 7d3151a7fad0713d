//! Checks that a scan's cost is proportional to its result, by counting the entries read.

use super::*;

const JOBS: u32 = 2000;

fn job(queue: u8, number: u32) -> Vec<u8> {
    [&[queue][..], &number.to_be_bytes()].concat()
}

/// Returns a replica with [`JOBS`] checkpointed jobs in each of queues 0 and 1.
fn with_backlog(value_len: usize) -> Replica {
    let replica = Replica::start(&Disk::default(), Holder::default());
    for number in 0..JOBS {
        for queue in [0, 1] {
            replica
                .table()
                .set(&job(queue, number), &vec![0; value_len]);
        }
    }
    replica.checkpoint();
    VISITED.set(0);
    replica
}

#[test]
fn a_queue_visits_each_deleted_job_only_a_few_times_from_either_end() {
    for is_reversed in [false, true] {
        let replica = with_backlog(1);
        let mut table = replica.table();
        for number in 0..JOBS {
            let mut jobs = table.with_prefix(&[1]);
            let (next, expected) = if is_reversed {
                (jobs.next_back(), JOBS - 1 - number)
            } else {
                (jobs.next(), number)
            };
            let (key, _) = next.unwrap();
            assert_eq!(key, job(1, expected));
            table.delete(&key);
        }

        let per_job = VISITED.get() / u64::from(JOBS);
        assert!(per_job <= 16, "{per_job} entries for each job");
    }
}

#[test]
fn urgent_jobs_among_the_deleted_ones_do_not_bring_those_back() {
    let replica = with_backlog(1);
    let mut table = replica.table();
    for number in 0..JOBS {
        table.delete(&job(0, number));
    }
    for number in 0..JOBS / 2 {
        table.set(&job(0, JOBS + number), b"urgent");
        for expected in [job(0, JOBS + number), job(1, number)] {
            assert_eq!(table.iter().next().unwrap().0, expected);
            table.delete(&expected);
        }
    }

    let per_job = VISITED.get() / u64::from(JOBS);
    assert!(per_job <= 20, "{per_job} entries for each job");
}

#[test]
fn long_reads_on_views_also_learn_where_the_queue_starts() {
    let replica = with_backlog(1);
    let mut table = replica.table();
    for _ in 0..JOBS / 20 {
        let jobs = Vec::from_iter(table.read_view().unwrap().iter().take(20));
        for (key, _) in &jobs {
            assert!(table.delete(key).is_some());
        }
    }

    let per_job = VISITED.get() / u64::from(JOBS);
    assert!(per_job <= 8, "{per_job} entries for each job");
}

#[test]
fn a_scan_reads_neither_beyond_its_end_nor_far_beyond_what_is_taken() {
    let replica = with_backlog(20_000);
    let mut table = replica.table();
    for number in 1..JOBS {
        table.delete(&job(1, number));
    }
    assert_eq!(
        table.range(&job(0, JOBS - 1)[..]..&job(1, 0)[..]).count(),
        1
    );
    assert_eq!(VISITED.replace(0), 1);

    assert!(table.iter().next().is_some());
    assert_eq!(VISITED.replace(0), 1, "large rows are not read ahead");

    table.set(&job(1, 0), b"small");
    assert!(table.with_prefix(&[1]).next().is_some());
    assert!(VISITED.get() <= 17, "deleted rows are not read ahead");
}

/// Returns the rows that `scan` yields, and the seeks and entries that they cost.
fn cost(scan: impl Iterator) -> (usize, u64, u64) {
    SEEKS.set(0);
    VISITED.set(0);
    (scan.count(), SEEKS.get(), VISITED.get())
}

#[test]
fn a_scan_with_a_limit_seeks_once_per_full_page_and_reads_only_its_rows() {
    let replica = with_backlog(1);
    let table = replica.table();
    for (rows, seeks) in [(0, 0), (1, 1), (10, 1), (100, 1), (256, 1), (257, 2)] {
        let expected = (rows, seeks, rows as u64);
        assert_eq!(cost(table.iter().take(rows)), expected);
        let reversed = table.iter().read_ahead(rows).rev();
        assert_eq!(cost(reversed.take(rows)), expected);
    }

    let all = JOBS as usize;
    assert_eq!(table.with_prefix(&[1]).take(usize::MAX).count(), all);
    assert_eq!(table.with_prefix(&[1]).read_ahead(3).count(), all);
}

#[test]
fn large_rows_end_an_expected_page_only_at_a_mebibyte() {
    let replica = with_backlog(16 << 10);
    let table = replica.table();
    assert_eq!(cost(table.iter().take(64)), (64, 1, 64));
    assert_eq!(cost(table.iter().take(65)), (65, 2, 65));
}

#[test]
fn a_typed_range_passes_its_limit_down() {
    #[derive(Serialize, Deserialize)]
    struct Orders(Table<u32, u32>);

    impl Service for Orders {
        unit_requests!();
    }

    let orders = Orders((0..JOBS).map(|number| (number, number)).collect());
    let store = Store::open(Box::new(Disk::default()), 7).unwrap();
    let applier = Applier::new(orders.into_state_machine(), ApplierConfig::new(NodeId(1)))
        .with_store(Arc::clone(&store));
    let replica = Replica { applier, store };
    replica.checkpoint();

    let service = replica.applier.service();
    let Orders(table) = &service.downcast::<Typed<Orders>>().service;
    assert_eq!(cost(table.iter().after(5).take(100)), (100, 1, 100));
    let newest = table.iter().before(500).read_ahead(10).rev();
    assert_eq!(cost(newest.take(10)), (10, 1, 10));
}

#[test]
fn a_row_that_never_reached_the_file_leaves_no_tombstone() {
    let replica = with_backlog(1);
    let mut table = replica.table();
    for key in [job(0, 0), job(0, JOBS)] {
        table.set(&key, b"changed");
        table.delete(&key);
    }
    assert_eq!(Vec::from_iter(table.read().changes()), [(job(0, 0), None)]);
}

#[derive(Clone, Debug)]
enum Step {
    Set(u8, u8),
    Delete(u8, u8),
    Scan {
        start: Bound<Vec<u8>>,
        end: Bound<Vec<u8>>,
        is_reversed: bool,
        count: usize,
    },
    Copy,
    Checkpoint,
}

fn any_step() -> impl Strategy<Value = Step> {
    let key = || {
        (any::<u8>(), any::<bool>())
            .prop_map(|(key, is_between)| vec![key; 1 + usize::from(is_between)])
    };
    let bound = || {
        prop_oneof![
            Just(Bound::Unbounded),
            key().prop_map(Bound::Included),
            key().prop_map(Bound::Excluded)
        ]
    };
    let scan = (
        bound(),
        bound(),
        any::<bool>(),
        prop_oneof![0..4_usize, Just(usize::MAX)],
    );
    prop_oneof![
        4 => (any::<u8>(), prop_oneof![0..2_u8, any::<u8>()])
            .prop_map(|(first, count)| Step::Set(first, count)),
        4 => any::<(u8, u8)>().prop_map(|(first, count)| Step::Delete(first, count)),
        8 => scan.prop_map(|(start, end, is_reversed, count)| {
            Step::Scan { start, end, is_reversed, count }
        }),
        1 => Just(Step::Copy),
        2 => Just(Step::Checkpoint),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(256, 32)))]

    #[test]
    fn remembered_gaps_hide_no_row(steps in prop::collection::vec(any_step(), 0..60)) {
        let replica = Replica::start(&Disk::default(), Holder::default());
        let mut table = replica.table();
        let mut map = Map::new();
        let mut copy = (table.clone(), map.clone());

        for step in [Step::Set(0, 255), Step::Checkpoint].into_iter().chain(steps) {
            match step {
                Step::Set(first, count) => {
                    for key in first..=first.saturating_add(count) {
                        table.set(&[key], &[count]);
                        map.insert(vec![key], vec![count]);
                    }
                }
                Step::Delete(first, count) => {
                    for key in first..=first.saturating_add(count) {
                        table.delete(&[key]);
                        map.remove(&vec![key]);
                    }
                }
                Step::Scan { start, end, is_reversed, count } => {
                    let keys = (start, end);
                    for (table, map) in [(&table, &map), (&copy.0, &copy.1)] {
                        let direction = Scan {
                            keys: (Bound::Unbounded, Bound::Unbounded),
                            is_reversed,
                        };
                        let found = direction.in_scan_order(table.range_between(keys.0.clone(), keys.1.clone()));
                        let expected = map
                            .clone()
                            .into_iter()
                            .filter(|(key, _)| std::ops::RangeBounds::contains(&keys, key));
                        prop_assert_eq!(
                            map_of(found.take(count)),
                            Vec::from_iter(direction.in_scan_order(expected).take(count))
                        );
                    }
                }
                Step::Copy => {
                    copy = (table.read_view().unwrap_or_else(|| table.clone()), map.clone());
                }
                Step::Checkpoint => replica.checkpoint(),
            }
        }
    }
}
