//! Upgrades a job queue from its first build to the variants in `src/bin/jobs`. Every change must
//! either work or be rejected before it does any harm.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hovercraft::config::ReplierChoice;
use hovercraft_config::{ClusterConfig, Durability};
use serde_json::{Value, json};
use system_tests::nodes::Nodes;
use system_tests::{
    Finished, Scratch, book, counter, finish, items, program, unicast_config, until,
};

/// The error for builds that insert a variant.
const MOVED: &str =
    "`Request::Drop` was variant 2 and is now variant 3; mark new methods with `#[since(…)]`";

/// Where a restarted node finds its state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stored {
    InLog,
    InSnapshots,
}

#[test]
fn an_appended_variant_is_refused_until_the_version_changes() {
    append_a_variant(Stored::InLog);
}

#[test]
#[ignore = "second tier"]
fn an_appended_variant_with_snapshots() {
    append_a_variant(Stored::InSnapshots);
}

fn append_a_variant(stored: Stored) {
    let mut cluster = roll("appended", "Clear", stored);
    cluster.add("first");
    cluster.jobs.clear();
    assert_eq!(cluster.call("appended", "Clear").json(), json!([]));
    cluster.add("appended");
    cluster.restart_all("appended");
    cluster.assert_jobs_on_all_nodes("first");
}

#[test]
#[ignore = "second tier"]
fn new_fields_get_their_defaults_when_the_version_changes() {
    add_fields(Stored::InSnapshots);
}

#[test]
#[ignore = "second tier"]
fn new_fields_without_snapshots() {
    add_fields(Stored::InLog);
}

fn add_fields(stored: Stored) {
    let mut cluster = roll("fields", "Audit", stored);
    // Each node counted different writes before the version changed.
    let mut audit = vec!["unknown"; cluster.jobs.len()];
    audit.extend(["client", "1 writes"]);
    cluster.add("first");
    assert_eq!(cluster.call("fields", "Audit").json(), json!(audit));
    cluster.assert_replicas_agree();
    cluster.restart_all("fields");
    assert_eq!(cluster.call("fields", "Audit").json(), json!(audit));
}

#[test]
fn a_migration_runs_once_and_the_next_build_can_drop_it() {
    migrate(Stored::InSnapshots);
}

#[test]
#[ignore = "second tier"]
fn a_migration_without_snapshots() {
    migrate(Stored::InLog);
}

fn migrate(stored: Stored) {
    let urgent = r#"{"Add": {"priority": 1, "id": "99", "text": "urgent"}}"#;
    let mut cluster = roll("migrated", urgent, stored);
    let mut jobs: Vec<String> = cluster
        .jobs
        .values()
        .map(|text| format!("5 {text}"))
        .collect();
    jobs.insert(0, "1 urgent".to_owned());
    assert_eq!(cluster.call("migrated", urgent).json(), json!(jobs));
    cluster.refusal("first", "List");

    until("no node needs version 1", || {
        cluster.upgrade(&[]).json()["needs_previous_version"] == false
    });
    cluster.check("third", &[]).good();
    cluster.restart(1, "third");
    cluster.nodes.stop(2);
    fs::remove_dir_all(cluster.data(2)).expect("the directory can be removed");
    cluster.start(2, "third", &[]);
    cluster.wait(2);
    cluster.restart(3, "third");
    cluster.wait_for_version(3);
    cluster.assert_on_all_nodes("third", &json!(jobs));
    cluster.assert_replicas_agree();
}

#[test]
#[ignore = "second tier"]
fn the_rows_of_a_large_table_get_two_fields_under_load() {
    const ROWS: u64 = 30_000;
    const BATCH: u64 = 500;
    let mut cluster = Cluster::stopped(Durability::Os);
    cluster.start_all("rows-1");
    let path = cluster.nodes.path();
    let raise = |first: u64, count: u64| {
        let mut command = command("rows-1");
        command
            .args([
                "call",
                &json!({ "Raise": [first, count] }).to_string(),
                "--timeout=30",
                "--config",
            ])
            .arg(&path);
        finish(command, b"").good();
    };

    for part in 0..ROWS / 2000 {
        raise(part * 2000, 2000);
    }
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let batches = std::thread::scope(|scope| {
        // Half of the rows are never written again.
        let load = scope.spawn(move || {
            let runs =
                |_: &u64| stopped.try_recv() != Err(std::sync::mpsc::TryRecvError::Disconnected);
            (0..)
                .take_while(runs)
                .inspect(|batch| raise(batch * BATCH % (ROWS / 2), BATCH))
                .count() as u64
        });

        let _stop = stop;
        cluster.upgrade(&["hold"]).good();
        for program in ["rows-2", "rows-1", "rows-2"] {
            for id in 1..=3 {
                cluster.restart(id, program);
            }
            cluster.nodes.cluster(&["snapshot"]).good();
            cluster.assert_replicas_agree();
        }

        cluster.upgrade(&["release"]).good();
        cluster.wait_for_version(2);
        until("no node needs version 1", || {
            cluster.upgrade(&[]).json()["needs_previous_version"] == false
        });

        for id in 1..=3 {
            cluster.restart(id, "rows-3");
        }
        cluster.wait_for_version(3);

        cluster.nodes.stop(2);
        fs::remove_dir_all(cluster.data(2)).expect("the directory can be removed");
        cluster.start(2, "rows-3", &[]);
        cluster.wait(2);
        drop(_stop);
        load.join().expect("every write succeeds")
    });

    cluster.restart_all("rows-3");
    let sums: [u64; 5] = serde_json::from_value(cluster.call("rows-3", "Sums").json()).unwrap();
    assert_eq!(
        sums[..4],
        [ROWS, ROWS + batches * BATCH, 7 * ROWS, 7 * ROWS]
    );
    // A version 1 row takes 69 bytes including its key, and each new field adds one.
    assert!((69 * ROWS..=70 * ROWS).contains(&sums[4]), "{sums:?}");
    cluster.assert_replicas_agree();
}

/// Performs a rolling upgrade to `new`, with one rollback, and returns once version 2 is active.
/// `request` exists only in that version.
fn roll(new: &str, request: &str, stored: Stored) -> Cluster {
    let mut cluster = Cluster::new(Durability::Os);
    cluster.store(stored);
    cluster.check(new, &[]).good();
    for id in [1, 2] {
        cluster.restart(id, new);
        cluster.add("first");
    }

    // Node 3 runs the old build and node 1 the new one.
    let refusals = [3, 1].map(|leader| {
        cluster.lead(leader);
        cluster.add("first");
        // A client that retransmits its ClientHello may not learn what the difference is.
        [(); 3].map(|()| {
            cluster
                .refusal(new, request)
                .split(['.', '\n'])
                .next()
                .map(str::to_owned)
        })
    });
    assert!(
        refusals
            .as_flattened()
            .iter()
            .all(|refusal| *refusal == refusals[0][0]),
        "{refusals:#?}"
    );

    cluster.assert_jobs_on_all_nodes("first");
    let status = cluster.nodes.status();
    let versions = |name: &str| [0, 1, 2].map(|node| status["nodes"][node][name].as_u64());
    assert_eq!(
        (versions("build_version"), versions("active_version")),
        ([2, 2, 1].map(Some), [Some(1); 3])
    );

    // The old build must be able to continue from the files that the new one wrote.
    cluster.store(stored);
    cluster.restart(1, "first");
    cluster.add("first");
    cluster.assert_jobs_on_all_nodes("first");

    cluster.restart(1, new);
    cluster.add("first");
    cluster.restart(3, new);
    cluster.wait_for_version(2);

    cluster.nodes.stop(3);
    cluster.assert_refused_start(3, "first", "this build has only version 1");
    cluster.start(3, new, &[]);
    cluster.wait(3);
    cluster
}

#[test]
#[ignore = "second tier"]
fn incompatible_builds_change_no_file_and_their_clients_no_state() {
    let mut cluster = Cluster::new(Durability::Os);
    let incompatibilities = [
        ("inserted", MOVED),
        ("inserted-raised", MOVED),
        ("third", "give the service a `migration` from version 1"),
        ("other", "is incompatible with the requests"),
        (
            "book",
            "the cluster runs the service `jobs`, but this build has `book`",
        ),
        ("tagged", "the requests of the service cannot be encoded"),
    ];
    for stored in [Stored::InLog, Stored::InSnapshots] {
        cluster.store(stored);
        cluster.nodes.stop(1);
        for (program, why) in incompatibilities {
            cluster.assert_refused_start(1, program, why);
        }
        cluster.start(1, "first", &[]);
        cluster.wait(1);
    }

    let scratch = Scratch::new();
    let backup = scratch.path("backup");
    cluster.nodes.cluster(&["backup", &backup]).good();
    for source in [&[][..], &["--backup", &backup]] {
        for (program, why) in incompatibilities {
            let check = cluster.check(program, source);
            assert!(check.bad(1).contains(why), "{program}: {check:?}");
        }
        for program in ["first", "fields", "migrated"] {
            cluster.check(program, source).good();
        }
    }

    // The cluster could decode the first two of these requests. The first one encodes like `Drop`.
    until("a refusal names the difference", || {
        cluster
            .refusal("inserted", r#"{"Peek": "1"}"#)
            .contains("Request::")
    });
    cluster.refusal("other", "0");
    assert!(
        cluster
            .refusal("book", r#"{"Take": {"item": "bolt", "count": 0}}"#)
            .contains("jobs")
    );
    cluster.assert_jobs_on_all_nodes("first");
}

#[test]
fn a_type_that_the_encoding_cannot_carry_stops_the_first_start() {
    let mut cluster = Cluster::stopped(Durability::Os);
    cluster.assert_refused_start(1, "tagged", "serde(tag");
}

#[test]
fn in_memory_an_incompatible_build_stops_and_a_compatible_one_joins() {
    let mut cluster = Cluster::new(Durability::Memory);
    cluster.nodes.stop(1);
    let log = cluster.failed_start(1, "inserted-raised");
    assert!(log.contains(MOVED), "{log}");
    cluster.add("first");

    cluster.start(1, "fields", &[]);
    cluster.wait(1);
    cluster.assert_jobs_on_all_nodes("first");

    for id in [2, 3] {
        cluster.restart(id, "fields");
    }
    cluster.wait_for_version(2);
    cluster.assert_jobs_on_all_nodes("fields");
}

#[test]
fn changed_replies_stop_the_replay_until_an_operator_accepts_them() {
    let mut cluster = Cluster::new(Durability::Os);
    cluster.assert_replicas_agree();
    cluster.nodes.stop(1);
    let log = cluster.failed_start(1, "forgotten");
    assert!(
        log.contains("has changed the behaviour of the service without a higher `VERSION`"),
        "{log}"
    );

    cluster.start(1, "first", &[]);
    cluster.wait(1);
    cluster.assert_jobs_on_all_nodes("first");

    // If all nodes switch builds together, there is no replica left to compare with.
    for id in 1..=3 {
        cluster.nodes.stop(id);
    }
    let logs = [1, 2, 3].map(|id| cluster.failed_start(id, "forgotten"));
    for (id, log) in (1..).zip(logs) {
        let (_, rest) = log
            .split_once("`accept_changed_replies = ")
            .unwrap_or_else(|| panic!("{log}"));
        let index = rest.split('`').next().expect("`split` returns a part");
        cluster.start(id, "forgotten", &["--accept-changed-replies", index]);
    }

    // The changed build accepts only jobs 1 to 3, of which job 2 was dropped.
    cluster.jobs.retain(|id, _| *id <= 3);
    for id in 1..=3 {
        cluster.wait(id);
    }
    cluster.assert_jobs_on_all_nodes("first");
    cluster.assert_replicas_agree();
    cluster.restart_all("forgotten");
    cluster.assert_jobs_on_all_nodes("first");
}

#[test]
#[ignore = "second tier"]
fn changed_replies_of_a_follower_are_blamed_on_the_upgrade() {
    diverge_after_a_snapshot(2);
}

#[test]
#[ignore = "second tier"]
fn changed_replies_of_the_leader_are_blamed_on_the_upgrade() {
    diverge_after_a_snapshot(1);
}

/// Node 1 starts from a snapshot, so no replay reveals that its `apply` has changed.
fn diverge_after_a_snapshot(leader: u16) {
    let mut cluster = Cluster::new(Durability::Os);
    cluster.store(Stored::InSnapshots);
    cluster.restart(1, "forgotten");
    cluster.lead(leader);
    let before = cluster.assert_replicas_agree();

    // The reply may come from the changed build, so don't check it.
    cluster.call("first", r#"{"Add": ["9", "job 9"]}"#).good();
    cluster.jobs.insert(9, "job 9".to_owned());
    let after = (1..=3).filter_map(|id| cluster.nodes.applied(id)).max();
    let blame = "the upgrade changes the behaviour of the service without a higher `VERSION`. \
                 Replies from entry ";
    until("node 1 blames the upgrade", || {
        cluster.nodes.log(1).contains(blame)
    });

    let log = cluster.nodes.log(1);
    let affected = log
        .split(blame)
        .nth(1)
        .and_then(|rest| rest.split(' ').next()?.parse::<u64>().ok());
    assert!(
        before < affected && affected <= after,
        "the write is between entries {before:?} and {after:?}: {log}"
    );

    cluster.restart(1, "first");
    cluster.assert_jobs_on_all_nodes("first");
}

#[test]
#[ignore = "second tier"]
fn an_operator_holds_the_change_and_releases_it_without_a_dead_member() {
    let mut cluster = Cluster::new(Durability::Os);
    cluster.upgrade(&["hold"]).good();
    cluster.restart_all("fields");
    cluster.add("fields");
    cluster.refusal("fields", "Audit");

    let shown = cluster.upgrade(&[]).json();
    assert_eq!(
        (&shown["held"], &shown["active_version"]),
        (&json!(true), &json!(1)),
        "{shown}"
    );

    // After the trial, all nodes can still go back.
    cluster.store(Stored::InSnapshots);
    cluster.restart_all("first");
    cluster.assert_jobs_on_all_nodes("first");
    cluster.restart_all("fields");
    cluster.upgrade(&["release"]).good();
    cluster.wait_for_version(2);
    cluster.call("fields", "Audit").good();

    let mut cluster = Cluster::new(Durability::Os);
    for id in [1, 2] {
        cluster.restart(id, "appended");
    }
    cluster.nodes.stop(3);
    cluster.refusal("appended", "Clear");
    assert!(
        cluster.upgrade(&[]).json()["waits"]
            .as_str()
            .is_some_and(|waits| waits.contains("n3"))
    );

    cluster.upgrade(&["release", "--without", "3"]).good();
    cluster.jobs.clear();
    assert_eq!(cluster.call("appended", "Clear").json(), json!([]));

    let log = cluster.failed_start(3, "first");
    assert!(log.contains("this build has only version 1"), "{log}");
    cluster.start(3, "appended", &[]);
    cluster.wait(3);
    cluster.assert_jobs_on_all_nodes("appended");
}

#[test]
fn the_recorded_first_version_tells_the_same_builds_apart() {
    let scratch = Scratch::new();
    let record = |program: &str| {
        let mut command = command(program);
        command.args(["record", &scratch.path("versions")]);
        finish(command, b"")
    };
    let first = record("first");
    assert!(
        ["Add", "Drop", "List"]
            .iter()
            .all(|request| first.good().contains(request)),
        "{first:?}"
    );
    assert!(record("forgotten").bad(1).contains("raise `VERSION` to 2"));
    assert!(record("inserted").bad(1).contains(MOVED));
    assert!(record("tagged").bad(1).contains("cannot be encoded"));
}

/// Returns a command for a variant of the job queue, or for `book`.
fn command(name: &str) -> Command {
    let mut command = Command::new(match name {
        "book" => book(),
        "forgotten" => program().with_file_name("jobs-forgotten"),
        _ => program().with_file_name("jobs"),
    });
    command.env("JOBS_PROGRAM", name);
    command
}

/// Three nodes, and the jobs they are expected to have.
struct Cluster {
    nodes: Nodes,
    /// Job texts by id.
    jobs: BTreeMap<u32, String>,
    last_id: u32,
}

impl Cluster {
    fn stopped(durability: Durability) -> Self {
        let mut config = ClusterConfig {
            durability: Some(durability),
            ..unicast_config(3)
        };
        // Otherwise the leader of an idle cluster would send every reply.
        config.replier_choice = ReplierChoice::Random;
        config.client.direct_reads = false;
        Self {
            nodes: Nodes::new(config),
            jobs: BTreeMap::new(),
            last_id: 0,
        }
    }

    /// Starts the `first` build, adds six jobs and drops two of them.
    fn new(durability: Durability) -> Self {
        let mut cluster = Self::stopped(durability);
        cluster.start_all("first");
        for _ in 0..6 {
            cluster.add("first");
        }
        for id in [2, 5] {
            cluster.jobs.remove(&id);
            assert_eq!(
                cluster
                    .call("first", &json!({ "Drop": id.to_string() }).to_string())
                    .json(),
                cluster.texts()
            );
        }
        cluster.nodes.cluster(&["wait"]).good();
        cluster
    }

    fn texts(&self) -> Value {
        self.jobs.values().cloned().collect()
    }

    fn data(&self, id: u16) -> PathBuf {
        self.nodes.directory().join(format!("data/node-{id}"))
    }

    fn start(&mut self, id: u16, program: &str, options: &[&str]) {
        self.nodes.start_program(id, command(program), options);
    }

    fn start_all(&mut self, program: &str) {
        for id in 1..=3 {
            self.start(id, program, &[]);
        }
    }

    /// Waits until a node is ready.
    #[track_caller]
    fn wait(&self, id: u16) {
        self.nodes.cluster(&["wait", &id.to_string()]).good();
    }

    #[track_caller]
    fn restart(&mut self, id: u16, program: &str) {
        self.nodes.stop(id);
        self.start(id, program, &[]);
        self.wait(id);
    }

    /// Kills all nodes, and starts them together.
    #[track_caller]
    fn restart_all(&mut self, program: &str) {
        self.nodes.kill_all();
        self.start_all(program);
        self.nodes.cluster(&["wait"]).good();
    }

    /// Starts a node that must exit because its build is incompatible. Returns what it logged.
    #[track_caller]
    fn failed_start(&mut self, id: u16, program: &str) -> String {
        let earlier = self.nodes.log(id).len();
        self.start(id, program, &[]);
        let code = self.nodes.wait_for_exit(id);
        let log = self.nodes.log(id).split_off(earlier);
        assert!(
            code == Some(78) && !log.contains("panicked"),
            "{program} exited with {code:?}: {log}"
        );
        log
    }

    /// Asserts that a build refuses to start, logs `why`, and leaves the node's files untouched.
    #[track_caller]
    fn assert_refused_start(&mut self, id: u16, program: &str, why: &str) {
        let before = files(&self.data(id));
        let log = self.failed_start(id, program);
        assert!(log.contains(why), "{program}: {log}");
        let after = files(&self.data(id));
        let changed = before
            .keys()
            .chain(after.keys())
            .find(|path| before.get(*path) != after.get(*path));
        assert_eq!(changed, None, "{program} has changed a file");
    }

    #[track_caller]
    fn lead(&self, id: u16) {
        self.nodes.cluster(&["transfer", &id.to_string()]).good();
    }

    /// With [`Stored::InSnapshots`], makes every node take a snapshot and waits for that.
    #[track_caller]
    fn store(&self, stored: Stored) {
        if stored == Stored::InLog {
            return;
        }
        self.nodes.cluster(&["wait"]).good();
        let before = self.nodes.status();
        let taken = "node.snapshots_taken";
        self.nodes.cluster(&["snapshot"]).good();
        until("all nodes have a snapshot", || {
            let now = self.nodes.status();
            (1..=3).all(|id| counter(&now, id, taken) > counter(&before, id, taken))
        });
    }

    /// Runs one of a build's commands against this cluster.
    fn run(&self, program: &str, arguments: &[&str]) -> Finished {
        let mut command = command(program);
        command
            .args(arguments)
            .args(["--timeout=30", "--config"])
            .arg(self.nodes.path());
        finish(command, b"")
    }

    fn call(&self, program: &str, request: &str) -> Finished {
        self.run(program, &["call", request])
    }

    fn check(&self, program: &str, options: &[&str]) -> Finished {
        self.run(
            program,
            &[&["cluster", "upgrade", "check"], options].concat(),
        )
    }

    fn upgrade(&self, arguments: &[&str]) -> Finished {
        self.nodes
            .cluster(&[&["upgrade"], arguments, &["--json"]].concat())
    }

    #[track_caller]
    fn wait_for_version(&self, version: u32) {
        until("the version is active on all nodes", || {
            let status = self.nodes.status();
            (0..3).all(|node| status["nodes"][node]["active_version"] == version)
        });
    }

    /// Adds a job using a build's client, and checks the reply.
    #[track_caller]
    fn add(&mut self, program: &str) {
        self.last_id += 1;
        let id = self.last_id;
        let text = format!("job {}", self.last_id);
        let reply = self.call(
            program,
            &json!({ "Add": [id.to_string(), text] }).to_string(),
        );
        self.jobs.insert(id, text);
        assert_eq!(reply.json(), self.texts());
    }

    /// Sends a request that must be refused. Returns the message.
    #[track_caller]
    fn refusal(&self, program: &str, request: &str) -> String {
        let refused = self.call(program, request);
        assert!(
            refused.bad(1).contains("refused") && refused.stderr.contains("was not executed"),
            "{refused:?}"
        );
        refused.stderr
    }

    #[track_caller]
    fn assert_jobs_on_all_nodes(&self, program: &str) {
        self.assert_on_all_nodes(program, &self.texts());
    }

    /// Lists the jobs until every node has replied.
    #[track_caller]
    fn assert_on_all_nodes(&self, program: &str, jobs: &Value) {
        let before = self.nodes.status();
        let reads = "applier.reads_executed";
        until("every node has executed a read", || {
            for _ in 0..3 {
                assert_eq!(self.call(program, "List").json(), *jobs);
            }
            let now = self.nodes.status();
            (1..=3).all(|id| counter(&now, id, reads) > counter(&before, id, reads))
        });
    }

    /// Waits until the replicas have compared their replies to all writes so far. Returns the index
    /// up to which they agree.
    #[track_caller]
    fn assert_replicas_agree(&self) -> Option<u64> {
        let applied = (1..=3).filter_map(|id| self.nodes.applied(id)).max();
        until("all replicas are confirmed", || {
            let status = self.nodes.members();
            let members = items(&status["members"]);
            assert!(
                members
                    .iter()
                    .all(|member| member["affected_from"].is_null()),
                "{status}"
            );
            members
                .iter()
                .all(|member| member["confirmed"].as_u64() >= applied)
        });
        applied
    }
}

/// Reads all files under `directory`.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten() {
        let path = entry.expect("the directory can be read").path();
        if path.is_dir() {
            all.append(&mut files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).expect("the file can be read"));
        }
    }
    all
}
