use std::fs;
use std::sync::mpsc;

use hovercraft_core::applier::{CallId, FINISHED_CALLS_MAX, GivenUp};
use hovercraft_core::id::Incarnation;
use hovercraft_platform::file::{TempDir, private_directory};

use super::*;

/// Turns a hang into a failure. No passing test comes close to it.
const GUARD: Duration = Duration::from_secs(60);

#[test]
fn a_second_death_in_a_call_is_a_promise_that_outlasts_a_reboot_but_not_the_build() {
    let mut disk = Disk::new(false);
    for _ in 0..2 {
        let (page, _, verdicts) = disk.start();
        assert_eq!(verdicts.given_up, []);
        on_thread(|| {
            finish(&page, 4);
            page.enter(write(5), 1);
        });
    }

    let (_, history, verdicts) = disk.start();
    assert_eq!(verdicts.given_up, [droppable(5)]);
    assert!(!history.has_time_limit(call(4)));

    disk.kernel_boot_id = "second";
    let (_, history, verdicts) = disk.start();
    assert_eq!(verdicts.given_up, [droppable(5)]);
    assert!(history.has_time_limit(call(4)));

    for build in [2, 1] {
        disk.build = build;
        assert_eq!(disk.start().2.given_up, []);
    }
    assert_eq!(disk.names(), [".calls"]);
}

#[test]
fn a_stop_inside_a_call_is_no_death() {
    let disk = Disk::new(false);
    for _ in 0..3 {
        let (page, _, verdicts) = disk.start();
        assert_eq!(verdicts.given_up, []);
        on_thread(|| page.enter(write(5), 1));
        page.mark_stopping();
    }
}

#[test]
fn a_call_that_was_given_up_never_returns_and_one_that_has_returned_is_not_given_up() {
    let disk = Disk::new(false);
    let page = Arc::new(disk.start().0);
    let (resume, resumed) = mpsc::channel();
    let shared = Arc::clone(&page);
    let caller = thread::spawn(move || {
        shared.enter(write(5), 1);
        resumed.recv().unwrap();
        shared.leave();
    });
    let steps = || page.unfinished().next().map(|call| call.steps);
    assert!(wait_until(Clock::new(), GUARD, || steps() == Some(1)));
    page.give_up(&page.unfinished().next().unwrap());
    resume.send(()).unwrap();
    assert!(wait_until(Clock::new(), GUARD, || steps() == Some(2)));

    let (page, _, verdicts) = disk.start();
    assert_eq!(verdicts.given_up, [droppable(5)]);
    assert!(!caller.is_finished());

    on_thread(|| {
        page.enter(write(6), 1);
        let seen = page.unfinished().next().unwrap();
        page.leave();
        page.give_up(&seen);
    });
    let (_, history, verdicts) = disk.start();
    assert_eq!(verdicts.given_up, [droppable(5)]);
    assert!(!history.has_time_limit(call(6)));
}

#[test]
fn a_replay_within_a_run_does_not_forget_what_has_finished() {
    for repeated in [3, 9] {
        let disk = Disk::new(false);
        let (page, ..) = disk.start();
        on_thread(|| {
            finish(&page, 9);
            page.enter(write(repeated), 1);
        });
        let (_, history, _) = disk.start();
        assert!(!history.has_time_limit(call(9)) && history.has_time_limit(call(10)));
    }
}

#[test]
fn with_partitions_an_overtaken_call_keeps_its_limit() {
    let disk = Disk::new(true);
    let (page, ..) = disk.start();
    let hung = 3 * FINISHED_CALLS_MAX as u64;
    on_thread(|| {
        (1..hung)
            .chain(hung + 2..hung + 200)
            .for_each(|index| finish(&page, index))
    });
    on_thread(|| page.enter(write(hung), 1));

    disk.start();
    let (_, history, _) = disk.start();
    let limited = (1..hung + 200).filter(|index| history.has_time_limit(call(*index)));
    assert_eq!(Vec::from_iter(limited), [hung, hung + 1]);
}

#[test]
fn only_two_deaths_in_a_row_in_the_same_read_blame_its_method() {
    let disk = Disk::new(false);
    let mut blamed = Vec::new();
    for method in [0, 1, 1, 0] {
        let (page, _, verdicts) = disk.start();
        blamed.push(verdicts.fatal_read);
        page.name_methods(vec!["get".to_owned(), "report".to_owned()]);
        on_thread(|| page.enter(Running::Read, method));
    }
    assert_eq!(blamed, [None, None, None, Some("report".to_owned())]);
}

#[test]
fn a_damaged_page_counts_as_missing() {
    let mut disk = Disk::new(false);
    disk.stored.log.extend_to(7, 1);
    disk.start();
    let path = disk.directory.path().join(".calls");
    let intact = fs::read(&path).unwrap();
    disk.stored.log.extend_to(8, 1);
    for len in 0..intact.len() {
        fs::write(&path, &intact[..len]).unwrap();
        assert_eq!(disk.start().1.forgotten_through, 8);
    }
}

#[test]
fn only_a_durable_node_gives_up_and_only_on_a_write_that_was_busy_for_the_whole_limit() {
    let looks = CALL_LIMIT.div_duration_f64(GAP_MAX) as u32;
    for (is_durable, running, is_given_up) in [
        (true, write(5), true),
        (true, Running::Unlimited(5), false),
        (false, write(5), false),
    ] {
        let disk = Disk::new(false);
        let (me, clock) = (MemberId::new(NodeId(1), Incarnation(1)), Clock::new());
        let threads = Threads {
            workers: 0,
            has_partitions: false,
            is_pipelined: false,
        };
        let files = is_durable.then_some((disk.directory.path(), 1, &disk.stored));
        let (mut watchdog, _) = Watchdog::start(me, clock, threads, files, None).unwrap();
        watchdog.stop_deadline = Some(Instant::ZERO);
        on_thread(|| watchdog.page.enter(running, 0));

        // The process is paused for an hour between any two looks.
        for hour in 0..=looks {
            assert_eq!(watchdog.give_up_writes(), None);
            watchdog.measure(clock.now() + Duration::from_secs(3600) * hour);
        }
        assert_eq!(watchdog.give_up_writes().is_some(), is_given_up);
    }
}

struct Disk {
    directory: TempDir,
    stored: Stored,
    has_partitions: bool,
    kernel_boot_id: &'static str,
    build: u64,
}

impl Disk {
    fn new(has_partitions: bool) -> Self {
        Self {
            directory: private_directory("hovercraft-calls-").unwrap(),
            stored: Stored::default(),
            has_partitions,
            kernel_boot_id: "first",
            build: 1,
        }
    }

    fn start(&self) -> (Page, CallHistory, Verdicts) {
        let owner = Owner {
            node: NodeId(1),
            directory: self.directory.path(),
            store: 1,
            kernel_boot_id: Some(self.kernel_boot_id),
            build: self.build,
        };
        let layout = Layout::new(2, self.has_partitions);
        let (page, history, verdicts) = files::open(owner, layout, &self.stored).unwrap();
        (page.unwrap(), history, verdicts)
    }

    fn names(&self) -> Vec<std::ffi::OsString> {
        let entries = fs::read_dir(self.directory.path()).unwrap();
        entries.map(|entry| entry.unwrap().file_name()).collect()
    }
}

/// A thread can only use one page.
fn on_thread(work: impl FnOnce() + Send) {
    thread::scope(|scope| _ = scope.spawn(work));
}

fn finish(page: &Page, index: LogIndex) {
    page.enter(write(index), 1);
    page.leave();
}

fn call(index: LogIndex) -> CallId {
    CallId { index, call: 0 }
}

fn write(index: LogIndex) -> Running {
    Running::Write(call(index))
}

fn droppable(index: LogIndex) -> GivenUp {
    GivenUp {
        call: call(index),
        may_have_finished: false,
    }
}
