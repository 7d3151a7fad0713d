//! Requests that overtake an overdue timer, against a real server.

use std::time::Duration;

use hovercraft::service::{Reply, StateMachine, encode};
use hovercraft::{ClientId, Context, Instant, QueryContext};
use hovercraft_core::service::Effects;

use super::Redis;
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

    fn fire_timers(&mut self) {
        while let Some(id) = self.effects.timers.take_due(self.now) {
            let at = self.next_context();
            self.redis
                .timer(id, &mut Context::new(at, &mut self.effects));
        }
    }

    fn notices(&self, front_end: u64) -> impl Iterator<Item = (Notice, &[u8])> {
        self.effects
            .messages
            .iter()
            .filter(move |(client, _)| client.0 == front_end)
            .flat_map(|(_, message)| Notice::parse_all(&message[1..]))
    }

    fn is_woken(&self, front_end: u64) -> bool {
        self.notices(front_end)
            .any(|(notice, _)| matches!(notice, Notice::WakeUp))
    }

    fn published(&self, front_end: u64) -> Vec<&str> {
        self.notices(front_end)
            .filter(|(notice, _)| matches!(notice, Notice::Published(_)))
            .filter_map(|(_, message)| str::from_utf8(message).unwrap().lines().next_back())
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
