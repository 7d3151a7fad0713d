use std::collections::BTreeMap;
use std::num::NonZeroU64;

use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::format_1::KEYS_MAX;
use super::*;
use crate::ClientId;
use crate::reasons::{KEY_REUSED, KEYS_FULL, LOST_IN_UPGRADE};
use crate::service::table::Meter;

const MIB: u64 = 1 << 20;
const FORMAT_1: u64 = 0;
const BOTH_FORMATS: [u64; 2] = [FORMAT_1, MIB];
const NANOSECOND: Duration = Duration::from_nanos(1);

#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    Executed,
    Repeated(Vec<u8>),
    RepeatedError(String),
    Reused,
    Full,
}
use Outcome::{Executed, Full, Repeated, RepeatedError, Reused};

struct Replica {
    keys: IdempotencyKeys,
    context: QueryContext,
}

impl Replica {
    fn new(budget: u64) -> Self {
        let mut replica = Self {
            keys: IdempotencyKeys::default(),
            context: QueryContext::at(1),
        };
        replica.set_budget(budget);
        replica
    }

    fn set_budget(&mut self, budget: u64) {
        self.context.key_budget = NonZeroU64::new(budget);
    }

    fn wait(&mut self, duration: Duration) {
        self.context.now += duration;
    }

    /// The service echoes `request`, or fails if that is "fail".
    fn write(&mut self, owner: u64, key: &str, request: &[u8]) -> Outcome {
        let context = self.context.with_client_key(owner);
        let write = KeyedWrite::new(&context, key, request);
        let mut reply = Reply::new(KEY_BYTES_MAX);
        if self.keys.admit(&context, &write, &mut reply) {
            match request {
                b"fail" => reply.fail("sold out"),
                _ => reply.write(request),
            }
            self.keys.record(&context, &write, &reply);
            return Executed;
        }

        assert_ne!(reply.is_repeated(), reply.refused());
        let text = String::from_utf8_lossy(reply.as_bytes());
        match &*text {
            KEY_REUSED if reply.refused() => Reused,
            KEYS_FULL if reply.refused() => Full,
            _ if reply.failed() => RepeatedError(text.into_owned()),
            _ => Repeated(reply.as_bytes().to_vec()),
        }
    }

    /// Writes new keys until one is refused, and returns how many were executed.
    fn flood(&mut self, owner: u64, prefix: &str) -> usize {
        let is_refused = |number| self.write(owner, &format!("{prefix}{number}"), b"x") == Full;
        (0..1_000_000).position(is_refused).unwrap()
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.keys.freeze().write(&mut bytes).unwrap();
        bytes
    }

    fn restart(&mut self) {
        let snapshot = [&self.snapshot()[..], b"state"].concat();
        self.keys = IdempotencyKeys::default();
        assert_eq!(self.keys.restore(&snapshot).unwrap(), b"state");
    }
}

fn repeated(reply: &[u8]) -> Outcome {
    Repeated(reply.to_vec())
}

#[test]
fn a_key_stands_for_one_request_of_one_owner() {
    for mut replica in BOTH_FORMATS.map(Replica::new) {
        assert_eq!(replica.write(7, "a", b"buy"), Executed);
        assert_eq!(replica.write(7, "b", b"fail"), Executed);
        replica.restart();

        assert_eq!(replica.write(7, "a", b"buy"), repeated(b"buy"));
        assert_eq!(replica.write(7, "a", b"sell"), Reused);
        assert_eq!(
            replica.write(7, "b", b"fail"),
            RepeatedError("sold out".into())
        );
        assert_eq!(replica.write(7 | 1 << 63, "a", b"buy"), Executed);
    }
}

#[test]
fn a_key_of_a_session_is_refused_in_another() {
    let key = format!("{KEY_OF_SESSION}a");
    for mut replica in BOTH_FORMATS.map(Replica::new) {
        for (session, expected) in [(1, Executed), (1, repeated(b"claim")), (2, Reused)] {
            replica.context = replica.context.with_client(ClientId(session));
            assert_eq!(replica.write(7, &key, b"claim"), expected);
        }
        assert_eq!(replica.write(7, "a", b"claim"), Reused);
    }
}

#[test]
fn a_key_expires_after_exactly_a_day() {
    for mut replica in BOTH_FORMATS.map(Replica::new) {
        replica.write(7, "a", b"first");
        replica.wait(KEY_EXPIRY - NANOSECOND);
        replica.write(7, "keeps the generation", b"x");
        assert_eq!(replica.write(7, "a", b"first"), repeated(b"first"));

        replica.wait(NANOSECOND);
        assert_eq!(replica.write(7, "a", b"second"), Executed);
        assert_eq!(replica.write(7, "a", b"second"), repeated(b"second"));
    }
}

#[test]
fn expired_keys_of_idle_owners_free_their_room() {
    let mut fresh = Replica::new(MIB);
    fresh.write(8, "a", b"x");

    let mut replica = Replica::new(MIB);
    replica.flood(7, "");
    replica.wait(KEY_EXPIRY);
    replica.write(8, "a", b"x");
    assert_eq!(replica.keys.usage().bytes, fresh.keys.usage().bytes);
}

#[test]
fn without_room_a_new_key_is_refused_and_a_retry_is_answered() {
    let mut replica = Replica::new(MIB);
    let executed = replica.flood(7, "");
    // A row with a reply of one byte counts 66 bytes, and each of two generations 4,096.
    assert_eq!(executed as u64, (MIB / 4 * 3 - 2 * 4096).div_ceil(66));

    replica.wait(KEY_LIFETIME_MIN - NANOSECOND);
    replica.restart();
    assert_eq!(replica.write(7, "new", b"x"), Full);
    assert_eq!(replica.keys.usage().refusals, 1);
    for key in 0..executed {
        assert_eq!(replica.write(7, &key.to_string(), b"x"), repeated(b"x"));
    }

    replica.wait(NANOSECOND);
    assert_eq!(replica.write(7, "new", b"x"), Executed);
    let last = (executed - 1).to_string();
    assert_eq!(replica.write(7, &last, b"x"), repeated(b"x"));
}

#[test]
fn a_flood_costs_another_owner_neither_its_room_nor_its_keys() {
    let mut replica = Replica::new(MIB);
    for round in 0..20 {
        assert!(replica.flood(8, &format!("{round}-")) > 1000);
        for key in 0..50 {
            assert_eq!(replica.write(7, &format!("{round}-{key}"), b"x"), Executed);
        }
        replica.wait(KEY_LIFETIME_MIN);
    }
    assert_eq!(replica.write(7, "0-0", b"x"), repeated(b"x"));
}

#[test]
fn an_idle_owner_gives_up_its_old_keys_to_a_smaller_one() {
    let mut replica = Replica::new(MIB);
    let first = replica.flood(7, "");
    replica.wait(KEY_LIFETIME_MIN);
    assert!(replica.flood(8, "") > first / 3);
}

#[test]
fn the_documented_rate_is_never_refused() {
    let per_second = 3 * MIB / 8 / KEY_LIFETIME_MIN.as_secs() / 66;
    let refusals_at = |per_second: u64| {
        let mut replica = Replica::new(MIB);
        for key in 0..10 * KEY_LIFETIME_MIN.as_secs() * per_second {
            replica.write(7, &key.to_string(), b"x");
            replica.wait(Duration::from_secs(1) / per_second as u32);
        }
        replica.keys.usage().refusals
    };
    assert_eq!(refusals_at(per_second), 0);
    assert!(refusals_at(per_second * 11 / 10) > 0);
}

#[test]
fn keys_from_before_the_switch_are_answered_after_it() {
    let mut replica = Replica::new(FORMAT_1);
    replica.write(7, "old", b"x");
    let before = replica.snapshot();

    replica.set_budget(MIB);
    assert_eq!(replica.write(7, "old", b"x"), repeated(b"x"));
    assert_eq!(replica.snapshot(), before);

    replica.flood(7, "");
    replica.restart();
    assert_eq!(replica.write(7, "old", b"x"), repeated(b"x"));
}

#[test]
fn a_migration_drops_only_the_replies_from_before_it() {
    for mut replica in BOTH_FORMATS.map(Replica::new) {
        replica.write(7, "before", b"x");
        replica.keys.drop_replies();
        replica.write(7, "after", b"x");
        replica.restart();

        assert_eq!(
            replica.write(7, "before", b"encoded differently"),
            RepeatedError(LOST_IN_UPGRADE.into())
        );
        assert_eq!(replica.write(7, "after", b"x"), repeated(b"x"));
    }
}

#[test]
fn keys_do_not_count_against_the_quota() {
    let meter = Meter::default();
    let _metered = meter.enter();
    let mut replica = Replica::new(MIB);
    replica.write(7, "a", b"x");
    assert_eq!(meter.bytes(), 0);
}

#[test]
fn format_1_still_evicts_by_number_and_size_from_the_largest_owner() {
    let mut replica = Replica::new(FORMAT_1);
    replica.write(7, "0", b"x");
    for key in 0..KEYS_MAX {
        replica.write(8, &key.to_string(), b"x");
    }
    assert_eq!(replica.write(8, "1", b"x"), repeated(b"x"));
    assert_eq!(replica.write(8, "0", b"x"), Executed);

    let half = vec![0; KEY_BYTES_MAX / 2];
    for key in ["a", "b"] {
        replica.write(9, key, &half);
    }
    assert_eq!(replica.write(9, "b", &half), repeated(&half));
    assert_eq!(replica.write(9, "a", &half), Executed);
    assert_eq!(replica.write(7, "0", b"x"), repeated(b"x"));
}

/// One of the two replicas keeps restarting, which must change nothing.
#[test]
fn no_key_is_forgotten_early_under_random_loads_and_budgets() {
    const REPLY_MAX: usize = 2000;
    const BUDGETS: [u64; 3] = [20_000, 100_000, 300_000];

    let mut refusals = 0;
    let mut forgotten = 0;
    for seed in 0..12 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut replicas = [BUDGETS[0]; 2].map(Replica::new);
        let mut executed_at = BTreeMap::<(u64, usize), Instant>::new();
        let owners = rng.random_range(1..6);

        for step in 0..2000_usize {
            let pause = match rng.random_range(0..1000) {
                0 => KEY_EXPIRY / 2,
                1..10 => KEY_LIFETIME_MIN / 2,
                _ => Duration::from_millis(50),
            };
            let budget = rng.random_bool(0.003).then(|| rng.random_range(0..3));
            for replica in &mut replicas {
                replica.wait(pause);
                budget.inspect(|index| replica.set_budget(BUDGETS[*index]));
            }
            if rng.random_bool(0.01) {
                replicas[1].restart();
            }

            let owner = rng.random_range(0..owners);
            let key = rng.random_range(step.saturating_sub(300)..=step);
            let request = vec![1; key * 7919 % REPLY_MAX];
            let [outcome, other] = replicas
                .each_mut()
                .map(|replica| replica.write(owner, &key.to_string(), &request));
            assert_eq!(outcome, other, "seed {seed}, step {step}");

            let QueryContext {
                now, key_budget, ..
            } = replicas[0].context;
            let age = executed_at.get(&(owner, key)).map(|at| now.since(*at));
            match outcome {
                Repeated(reply) => assert!(reply == request && age.unwrap() < KEY_EXPIRY),
                _ if age.is_some_and(|age| age < KEY_LIFETIME_MIN) => {
                    panic!("seed {seed}, step {step}: {outcome:?} after {age:?}")
                }
                Executed => {
                    forgotten += u32::from(age.is_some_and(|age| age < KEY_EXPIRY));
                    executed_at.insert((owner, key), now);
                    let bytes_max = key_budget.unwrap().get() + 4096 + 65 + REPLY_MAX as u64;
                    assert!(replicas[0].keys.usage().bytes <= bytes_max, "seed {seed}");
                }
                _ => assert_eq!(outcome, Full),
            }
        }
        assert_eq!(replicas[0].snapshot(), replicas[1].snapshot());
        refusals += replicas[0].keys.usage().refusals;
    }
    assert!(refusals > 0 && forgotten > 0, "{refusals}, {forgotten}");
}
