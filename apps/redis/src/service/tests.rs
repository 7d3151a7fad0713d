//! Requests that overtake an overdue timer, against a real server.

use std::time::Duration;

use hovercraft::service::{Reply, StateMachine, encode};
use hovercraft::{ClientId, Context, Instant, QueryContext};
use hovercraft_core::service::Effects;

use super::Redis;
use super::expiries::BATCH_MAX;
use crate::notice::Notice;
use crate::request::{Job, LEN_MAX, Mode, Part, Request};
use crate::resp::{Command, Pipeline};
use crate::server::Server;

const SECOND: Duration = Duration::from_secs(1);

/// The service, with front ends that are known by numbers and have one connection each.
struct Replica {
    redis: Redis,
    effects: Effects,
    index: u64,
    /// Both the log time and the wall clock.
    now: Instant,
}

impl Replica {
    fn start() -> Option<Self> {
        let trial = prerequisites::runs("valkey-server --version")
            .or_else(|_| prerequisites::runs("redis-server --version"));
        prerequisites::check("redis", trial)?;

        Some(Self {
            redis: Redis {
                server: Some(Server::start(0).unwrap().into()),
                ..Redis::default()
            },
            effects: Effects::default(),
            index: 0,
            now: Instant::ZERO + 1_900_000_000 * SECOND,
        })
    }

    fn next_context(&mut self) -> QueryContext {
        self.index += 1;
        QueryContext::at(self.index)
            .with_time(self.now)
            .with_operator_rights()
    }

    fn submit(&mut self, front_end: u64, job: Job) {
        let part = Part {
            connection: 1,
            mode: Mode::default(),
            job,
            output_len: 0,
        };
        let request = Request {
            is_write: true,
            parts: vec![part],
            origin: None,
        };
        let at = self.next_context().with_client(ClientId(front_end));
        let mut context = Context::new(at, &mut self.effects);
        let mut reply = Reply::new(LEN_MAX);
        self.redis
            .apply(&encode(&request), &mut context, &mut reply);
        assert!(!reply.refused(), "{request:?}");
    }

    fn run(&mut self, front_end: u64, command: &str) {
        let arguments: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        let command = Command::from_arguments(&arguments);
        self.submit(front_end, Job::Commands(Pipeline::One(command)));
    }

    /// Sets the keys `{prefix}1` to `{prefix}{count}`, which expire together in 100 ms.
    fn set_expiring(&mut self, prefix: &str, count: usize) {
        let script = format!("for i=1,{count} do redis.call('set','{prefix}'..i,1,'px',100) end");
        let command = Command::from_arguments(&[b"eval", script.as_bytes(), b"0"]);
        self.submit(1, Job::Commands(Pipeline::One(command)));
    }

    /// Executes one tick entry.
    fn fire_timers(&mut self) {
        self.now += Duration::from_micros(1);
        while let Some(id) = self.effects.timers.take_due(self.now) {
            let at = self.next_context();
            self.redis
                .timer(id, &mut Context::new(at, &mut self.effects));
        }
    }

    /// Returns the encoded notices that a front end has received.
    fn inbox(&self, front_end: u64) -> Vec<u8> {
        self.effects
            .messages
            .iter()
            .filter(|(client, _)| client.0 == front_end)
            .flat_map(|(_, message)| message[1..].iter().copied())
            .collect()
    }

    fn is_woken(&self, front_end: u64) -> bool {
        Notice::parse_all(&self.inbox(front_end))
            .any(|(notice, _)| matches!(notice, Notice::WakeUp))
    }

    fn published(&self, front_end: u64) -> Vec<String> {
        Notice::parse_all(&self.inbox(front_end))
            .filter(|(notice, _)| matches!(notice, Notice::Published(_)))
            .filter_map(|(_, message)| str::from_utf8(message).unwrap().lines().next_back())
            .map(str::to_owned)
            .collect()
    }
}

#[test]
fn a_write_that_overtakes_the_timer_loses_no_expiry_notification() {
    for (write, expected) in [
        ("set key new", &["expired", "set"][..]),
        ("set other new", &["expired"][..]),
        ("flushall", &["expired"][..]),
        ("config set notify-keyspace-events K", &["expired"][..]),
    ] {
        let Some(mut replica) = Replica::start() else {
            return;
        };
        replica.run(1, "config set notify-keyspace-events K$x");
        replica.run(1, "set key old px 100");
        replica.run(2, "subscribe __keyspace@0__:key");

        replica.now += SECOND;
        replica.run(1, write);
        replica.fire_timers();
        assert_eq!(replica.published(2), expected, "{write}");
    }
}

#[test]
fn keys_that_expire_together_are_announced_in_batches_that_keep_up_with_writes() {
    let Some(mut replica) = Replica::start() else {
        return;
    };
    replica.run(1, "config set notify-keyspace-events Ex");
    replica.run(2, "subscribe __keyevent@0__:expired");
    replica.set_expiring("old", 6 * BATCH_MAX + 1);

    replica.now += SECOND;
    replica.fire_timers();
    assert_eq!(replica.published(2).len(), BATCH_MAX);
    replica.set_expiring("new", 2 * BATCH_MAX);
    assert_eq!(replica.published(2).len(), 4 * BATCH_MAX);

    for _ in 0..4 {
        replica.fire_timers();
    }
    let published = replica.published(2);
    assert_eq!(published.len(), 6 * BATCH_MAX + 1);
    assert!(published.is_sorted_by(|one, next| one < next));
}

#[test]
fn a_key_at_the_end_of_a_backlog_is_announced_once_and_before_its_new_value() {
    for (write, expected) in [
        ("set key new", &["expired", "new", "set"][..]),
        ("del key", &["expired"][..]),
        ("flushall", &["expired"][..]),
        ("swapdb 0 1", &["expired"][..]),
        ("config set notify-keyspace-events K", &["expired"][..]),
    ] {
        let Some(mut replica) = Replica::start() else {
            return;
        };
        replica.run(1, "config set notify-keyspace-events K$xn");
        replica.set_expiring("earlier", 2 * BATCH_MAX);
        replica.run(1, "set key old px 200");
        replica.run(2, "subscribe __keyspace@0__:key");

        replica.now += SECOND;
        replica.run(1, write);
        for _ in 0..3 {
            replica.fire_timers();
        }
        assert_eq!(replica.published(2), expected, "{write}");
    }
}

#[test]
fn a_write_that_overtakes_the_timer_loses_no_wake_up() {
    for has_later_wake_up in [false, true] {
        let Some(mut replica) = Replica::start() else {
            return;
        };
        replica.run(1, "blpop jobs 0");
        replica.run(2, "blpop jobs 0");
        replica.run(3, "blpop other 0");
        replica.run(4, "rpush jobs a");
        assert_eq!((replica.is_woken(1), replica.is_woken(2)), (true, false));

        // Front end 1 never collects its element. Without a later wake-up, a write would cancel
        // the timer, and with one it would move it.
        replica.now += SECOND;
        if has_later_wake_up {
            replica.run(4, "rpush other a");
        } else {
            replica.submit(4, Job::Collect);
        }
        replica.fire_timers();
        assert!(replica.is_woken(2), "later wake-up: {has_later_wake_up}");
    }
}
