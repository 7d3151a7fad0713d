//! Tests SQLite as a single instance, in simulated clusters and in a real durable cluster.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;

use hovercraft::config::{Durability, FanOut, LocalPorts, ReplierChoice};
use hovercraft::node::{Node, NodeErrorKind};
use hovercraft::rand::Rng;
use hovercraft::service::encode;
use hovercraft::testing::Harness;
use hovercraft::{
    CallError, Client, ClusterConfig, NodeId, QueryContext, Service, UnixTime, simulator,
};
use hovercraft_control::admin::status;
use hovercraft_sqlite::Value::{Blob, Integer, Null, Real, Text};
use hovercraft_sqlite::{Database, RESULT_BYTES_MAX, Request, VALUE_BYTES_MAX, Value, name, vfs};

type Rows = Result<Vec<Vec<Value>>, String>;

const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

fn call(database: &mut Harness<Database>, request: &Request) -> Rows {
    database.call(request).unwrap().map(|result| result.rows)
}

fn write(database: &mut Harness<Database>, sql: &str) -> Rows {
    call(database, &Request::Write(sql.to_owned(), Vec::new()))
}

fn read(database: &mut Harness<Database>, sql: &str) -> Rows {
    call(database, &Request::Read(sql.to_owned(), Vec::new()))
}

fn with_one_row() -> Harness<Database> {
    let mut database = Harness::new(Database::default);
    write(
        &mut database,
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'one')",
    )
    .unwrap();
    database
}

/// Asserts that `sql` fails with `message` and rolls back the statement before it.
#[track_caller]
fn assert_fails(sql: &str, message: &str) {
    let mut database = with_one_row();
    let error = write(
        &mut database,
        &format!("INSERT INTO t VALUES (2, 'two'); {sql}"),
    )
    .expect_err(sql);
    assert!(error.contains(message), "{sql}: {error}");
    assert_eq!(database.state(), with_one_row().state(), "{sql}");
}

#[test]
fn values_of_all_types_come_back() {
    let values = vec![
        Null,
        Integer(-1),
        Real(0.5),
        Text("a\0ä".to_owned()),
        Blob(vec![7; 10_000]),
    ];
    let sql =
        "CREATE TABLE t (a, b, c, d, e); INSERT INTO t VALUES (?1, ?2, ?3, ?4, ?5); SELECT ?1";
    let mut database = Harness::new(Database::default);
    call(
        &mut database,
        &Request::Write(sql.to_owned(), values.clone()),
    )
    .unwrap();
    assert_eq!(read(&mut database, "SELECT * FROM t"), Ok(vec![values]));
}

#[test]
fn schema_changes_savepoints_and_temporary_files_work() {
    let mut database = with_one_row();
    let fill = format!("{ENDLESS} INSERT INTO t (v) SELECT randomblob(2000) FROM n LIMIT 2000");
    for sql in [
        &fill,
        "CREATE INDEX by_v ON t (v); ANALYZE",
        "SAVEPOINT s; DELETE FROM t; ROLLBACK TO s; RELEASE s",
        "ALTER TABLE t ADD COLUMN w CHECK (w > 0); ALTER TABLE t RENAME TO u",
    ] {
        write(&mut database, sql).expect(sql);
    }

    assert_eq!(
        read(&mut database, "SELECT count(DISTINCT v || 'x') FROM u"),
        Ok(vec![vec![Integer(2001)]])
    );
    assert_eq!(
        read(&mut database, "PRAGMA integrity_check"),
        Ok(vec![vec![Text("ok".to_owned())]])
    );
}

#[test]
fn a_failed_request_changes_nothing() {
    assert_fails("INSERT OR FAIL INTO t VALUES (3, 3), (1, 1)", "UNIQUE");
    assert_fails("SELEC", "syntax");
    assert_fails("SELECT ?1", "parameters");
    assert_fails("\0", "zero byte");
    assert_fails(
        "CREATE TABLE c (p REFERENCES t DEFERRABLE INITIALLY DEFERRED); INSERT INTO c VALUES (9)",
        "FOREIGN",
    );
}

#[test]
fn statements_that_escape_the_transaction_or_differ_between_nodes_are_refused() {
    for sql in [
        "BEGIN",
        "COMMIT",
        "ROLLBACK",
        "ATTACH 'other' AS other",
        "PRAGMA writable_schema = ON",
        "SELECT * FROM pragma_database_list",
        "SELECT load_extension('x')",
        "CREATE VIRTUAL TABLE f USING fts5(a)",
    ] {
        assert_fails(sql, "not authorized");
    }

    // Some SQLite builds omit these two, so the message varies.
    assert_fails("SELECT fts3_tokenizer('simple')", "fts3_tokenizer");
    assert_fails("SELECT mem FROM SQLITE_STMT", "");
    assert_fails("VACUUM INTO 'copy'", "cannot VACUUM");
    assert_fails("EXPLAIN SELECT * FROM json_each('[]')", "EXPLAIN");
    assert_fails("SELECT datetime('now', 'localtime')", "local time");
    assert_fails("SELECT datetime('now', 'utc')", "local time");
}

#[test]
fn endless_requests_end_at_a_limit() {
    assert_fails(&format!("{ENDLESS} SELECT count(*) FROM n"), "steps");
    assert_fails(&format!("{ENDLESS} SELECT i FROM n"), "the result exceeds");
    assert_fails(
        &format!("{ENDLESS} INSERT INTO t (v) SELECT zeroblob(100000) FROM n"),
        "may write",
    );
    assert_fails(
        &format!("{ENDLESS} SELECT zeroblob(100000) || i FROM n ORDER BY 1"),
        "may write",
    );
}

#[test]
fn results_and_values_may_reach_their_limits() {
    // Encoding adds 3 bytes for the column name and 5 for the row.
    let result = |length: usize| format!("SELECT zeroblob({}) AS b", length - 8);
    let mut database = Harness::new(Database::default);
    database.set_reply_max(ClusterConfig::default().limits.reply_max);
    read(&mut database, &result(RESULT_BYTES_MAX)).unwrap();
    assert_fails(&result(RESULT_BYTES_MAX + 1), "the result exceeds");

    let value = |length: i32| format!("SELECT length(randomblob({length}))");
    read(&mut database, &value(VALUE_BYTES_MAX)).unwrap();
    assert_fails(&value(VALUE_BYTES_MAX + 1), "too big");
}

#[test]
fn a_read_cannot_write() {
    let error = read(&mut with_one_row(), "DELETE FROM t").unwrap_err();
    assert!(error.contains("readonly"), "{error}");
}

#[test]
fn no_state_of_the_connection_outlives_a_request() {
    let mut database = with_one_row();
    write(
        &mut database,
        "CREATE TEMP TABLE gone (a); INSERT INTO t VALUES (2, 2)",
    )
    .unwrap();

    let error = write(&mut database, "SELECT * FROM gone").unwrap_err();
    assert!(error.contains("no such table"), "{error}");
    assert_eq!(
        write(&mut database, "SELECT last_insert_rowid(), total_changes()"),
        Ok(vec![vec![Integer(0); 2]])
    );
}

#[test]
fn the_time_comes_from_the_context() {
    let mut database = Harness::new(Database::default);
    database.set_wall_clock(UnixTime::from_nanos(1_000_000_000_250_000_000));
    let sql = "SELECT CURRENT_TIMESTAMP, strftime('%f', 'now')";
    let expected = vec![
        Text("2001-09-09 01:46:40".to_owned()),
        Text("40.250".to_owned()),
    ];
    assert_eq!(write(&mut database, sql), Ok(vec![expected]));
}

#[test]
fn random_numbers_depend_only_on_the_seed_also_beside_other_threads() {
    // Once the maximum rowid is taken, SQLite picks new ones at random.
    let sql = "INSERT INTO t VALUES (9223372036854775807, 0);
        INSERT INTO t (v) VALUES (random()) RETURNING id, v, randomblob(8)";
    let run = |seed| {
        let mut database = with_one_row();
        database.set_seed(seed);
        let rows = write(&mut database, sql);
        (rows.unwrap().concat(), encode(database.state()))
    };

    let expected = [run(0), run(1)];
    assert!(
        expected[0]
            .0
            .iter()
            .zip(&expected[1].0)
            .all(|(first, second)| first != second)
    );

    std::thread::scope(|scope| {
        for (seed, expected) in (0..).zip(&expected) {
            scope.spawn(move || {
                for _ in 0..50 {
                    assert_eq!(run(seed), *expected);
                }
            });
        }
    });
}

#[test]
fn a_failed_read_of_the_disk_unwinds_only_after_sqlite_has_returned() {
    let mut seen = None;
    let select = || {
        seen = rusqlite::Connection::open("main")
            .and_then(|open| open.execute_batch("SELECT * FROM t"))
            .err()
    };
    let unreadable = |_| resume_unwind(Box::new("unreadable"));
    let panic = catch_unwind(AssertUnwindSafe(|| {
        vfs::run(&unreadable, 8192, &QueryContext::at(1), select)
    }));

    assert_eq!(panic.unwrap_err().downcast_ref(), Some(&"unreadable"));
    assert_eq!(
        seen.unwrap().sqlite_error_code(),
        Some(rusqlite::ErrorCode::SystemIoFailure)
    );
    read(&mut with_one_row(), "SELECT * FROM t").unwrap();
}

#[test]
fn a_copy_from_a_snapshot_continues_like_the_original() {
    let mut original = with_one_row();
    let mut copy = with_one_row();
    copy.restart();
    let sql = "INSERT INTO t (v) VALUES (random()) RETURNING *";
    let inserted = write(&mut original, sql).unwrap();
    assert_eq!(write(&mut copy, sql), Ok(inserted));
    assert_eq!(copy.state(), original.state());
}

#[test]
fn transfers_keep_the_sum_under_faults() {
    const TRANSFER: &str = "
        CREATE TABLE IF NOT EXISTS a (id INTEGER PRIMARY KEY, balance CHECK (balance > -20), note);
        INSERT OR IGNORE INTO a VALUES (?1, 0, ''), (?2, 0, '');
        UPDATE a SET balance = balance + ?3 WHERE id = ?1;
        UPDATE a SET balance = balance - ?3, note = random() || datetime() WHERE id = ?2
        RETURNING *";
    const SUM: &str = "SELECT sum(balance) FROM a";

    simulator::check(Database::default)
        .requests(|rng, _| {
            if rng.random() {
                return Request::Read(SUM.to_owned(), Vec::new());
            }
            let parameters = (0..3).map(|_| Integer(rng.random_range(0..9))).collect();
            Request::Write(TRANSFER.to_owned(), parameters)
        })
        .invariant(|database| {
            let request = Request::Read(SUM.to_owned(), Vec::new());
            let sum = database.query(request, &QueryContext::at(1));
            *database == Database::default() || sum.is_ok_and(|sum| sum.rows == [[Integer(0)]])
        })
        .runs(3);
}

/// Three durable nodes in this process.
struct Cluster {
    config: ClusterConfig,
    nodes: Vec<Node<Database>>,
    directory: PathBuf,
    is_initialized: bool,
}

impl Cluster {
    fn new(test: &str) -> Self {
        let directory =
            std::env::temp_dir().join(format!("hovercraft-sqlite-{test}-{}", std::process::id()));
        let mut config = ClusterConfig::local(3, &LocalPorts::free(3).unwrap());
        config.fan_out = FanOut::Unicast;
        config.durability = Some(Durability::Sync);
        config.data_dir = Some(directory.join("data"));
        config.runtime_dir = Some(directory.join("run"));
        config.replier_choice = ReplierChoice::Random;
        config.client.direct_reads = false;
        config.limits.snapshot_bytes = 64 << 10;
        config.faults.duplicate = 0.2;
        config.client.operation_timeout_ms = 60_000;
        Self {
            config,
            nodes: Vec::new(),
            directory,
            is_initialized: false,
        }
    }

    fn start(&mut self, ids: impl IntoIterator<Item = u16>) {
        let start = |id| Node::spawn(&self.config, NodeId(id), &name(), Database::default).unwrap();
        self.nodes.extend(ids.into_iter().map(start));
        if !self.is_initialized {
            self.is_initialized = true;
            hovercraft::init(&self.config, std::time::Duration::from_secs(60)).unwrap();
        }
    }

    fn client(&self) -> Client<Database> {
        Client::connect(&self.config.client_options()).unwrap()
    }

    /// Repeats a read, checking its result, until `counter` exceeds `before` on every node.
    fn read_until(&self, counter: &str, before: [u64; 3], sql: &str, expected: &[Vec<Value>]) {
        let mut client = self.client();
        for _ in 0..10_000 {
            let request = Request::Read(sql.to_owned(), Vec::new());
            assert_eq!(rows(client.call(&request)), expected);

            let counters = self.counters(counter);
            if counters
                .iter()
                .zip(before)
                .all(|(now, before)| *now > before)
            {
                return;
            }
        }
        panic!(
            "{counter} has not risen on every node: {:?}",
            self.counters(counter)
        );
    }

    fn counters(&self, name: &str) -> [u64; 3] {
        [1, 2, 3].map(|id| {
            let report = status(&self.config.client_options(), NodeId(id)).unwrap();
            report
                .counters
                .iter()
                .find(|counter| counter.name == name)
                .map_or(0, |counter| counter.value)
        })
    }

    fn assert_every_node_reads(&self, sql: &str, expected: &[Vec<Value>]) {
        self.read_until(
            "applier.reads_executed",
            self.counters("applier.reads_executed"),
            sql,
            expected,
        );
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        _ = std::fs::remove_dir_all(&self.directory);
    }
}

fn rows(reply: Result<<Database as Service>::Reply, CallError>) -> Vec<Vec<Value>> {
    match reply {
        Ok(Ok(result)) => result.rows,
        other => panic!("request failed: {other:?}"),
    }
}

#[test]
fn three_rows_stay_the_same_on_all_nodes_after_restarts() {
    const INSERT: &str = "CREATE TABLE IF NOT EXISTS t (dice, at);
        INSERT INTO t VALUES (random(), julianday()) RETURNING *";
    const SELECT: &str = "SELECT * FROM t";
    let insert = |cluster: &Cluster| {
        let request = Request::Write(INSERT.to_owned(), Vec::new());
        rows(cluster.client().call(&request))
    };

    let mut cluster = Cluster::new("restart");
    cluster.start(1..=3);
    let mut expected = insert(&cluster);
    cluster.read_until("node.checkpoints_saved", [0; 3], SELECT, &expected);

    // With no more checkpoints, every restart loads one row and replays the other two inserts.
    cluster.nodes.clear();
    cluster.config.limits.snapshot_bytes = 1 << 30;
    cluster.start(1..=3);
    expected.extend([insert(&cluster), insert(&cluster)].concat());
    assert!(
        expected.len() == 3 && expected[1][0] != expected[2][0],
        "{expected:?}"
    );
    cluster.assert_every_node_reads(SELECT, &expected);

    for _ in 0..2 {
        cluster.nodes.clear();
        cluster.start(1..=3);
        cluster.assert_every_node_reads(SELECT, &expected);
    }
}

#[test]
fn a_node_with_another_sqlite_is_refused() {
    assert!(name().starts_with(&format!("sqlite-{}-", rusqlite::version())));
    let other = "sqlite-3.0.0-00000000";
    let assert_refused = |cluster: &Cluster, id| {
        let started = Node::spawn(&cluster.config, NodeId(id), other, Database::default);
        let error = started
            .and_then(|node| node.blocking_stopped())
            .expect_err("it ran");
        assert!(
            error.kind() == NodeErrorKind::Incompatible && error.to_string().contains(&name()),
            "{error}"
        );
    };

    let mut cluster = Cluster::new("versions");
    cluster.start(1..=3);
    let create = Request::Write("CREATE TABLE t (a)".to_owned(), Vec::new());
    rows(cluster.client().call(&create));
    cluster.assert_every_node_reads("SELECT * FROM t", &[]);

    // A node without data is rejected by the running cluster.
    cluster.nodes.pop();
    std::fs::remove_dir_all(cluster.config.node_dir(NodeId(3)).unwrap()).unwrap();
    assert_refused(&cluster, 3);
    // With no cluster running, the node detects the mismatch from its own data.
    cluster.nodes.clear();
    assert_refused(&cluster, 1);
}
