//! An operator that changes cluster settings during faults. See
//! docs/internals/protocol/upgrades.md#settings.
//!
//! An accepted command must change its own setting and nothing else. Some commands must be refused.

use hovercraft_core::Settings;
use hovercraft_core::session::SessionLimits;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::World;
use crate::checkers::Violation;
use crate::streams::scramble;
use crate::swarm::options::Options;
use crate::swarm::options::service::FEW_KEYS_BYTES;

/// `limits.reply_max` values around the size of the test service's largest reply. None exceeds the
/// default, so the service's largest event is always over the limit.
const REPLY_LIMITS: [u64; 4] = [16_384, 51_999, 52_000, 65_536];

/// `limits.reply_cache_bytes_max` values that fit one large reply, a few, or all.
const CACHE_LIMITS: [u64; 3] = [70_000, 200_000, 64 << 20];

/// `limits.idempotency_bytes_max` values that fit a few keys, dozens, or all.
const KEY_BUDGETS: [u64; 4] = [FEW_KEYS_BYTES, 12_000, 16_000, 0];

/// Issues a random settings command and checks its effect. Also gives a random host's next process
/// session limits that differ from the log's.
pub(crate) fn change_random_setting(
    options: &Options,
    world: &mut World,
    rng: &mut SmallRng,
) -> Option<()> {
    // Until the initial settings are committed, any node's configuration could still win.
    let id = world.leader()?;
    let leader = world.node(id).filter(|node| node.cluster().is_complete())?;
    let mut expected = leader.consensus().log().settings().clone();
    let applied = leader.applied();

    let limits = SessionLimits {
        sessions_max: 1,
        seq_window: 3,
        ..SessionLimits::default()
    };
    world
        .host_mut(rng.random_range(1..=world.hosts()))
        .settings_mut()
        .sessions = Some(limits);

    let (command, result) = if rng.random_bool(0.1) {
        // An applied entry can't be skipped, unless it already was.
        let index = rng.random_range(1..=applied.max(1));
        if index > applied {
            return None;
        }
        let result = world
            .cluster_mut()
            .command(|node, now| node.skip_entry(now, index, 0));
        (format!("skip {index}"), result)
    } else {
        let (name, value) = pick_setting(options, &mut expected, rng);
        let result = world
            .cluster_mut()
            .command(|node, now| node.change_setting(now, name, value));
        (format!("set {name} {value}"), result)
    };

    // The leader may refuse, for example during a leader transfer.
    result.ok()?;

    // The command may crash the leader, and a deposed one won't have seen it.
    let actual = world.node(id)?.consensus().log().settings();
    if *actual != expected {
        let what = format!("after `{command}` the leader has {actual:?} instead of {expected:?}");
        world.report(Violation::WrongSettings { what });
    }
    Some(())
}

/// Appends a settings entry that affects no limit.
pub(crate) fn change_seed(world: &mut World) {
    let Some(leader) = world.leader().and_then(|id| world.node(id)) else {
        return;
    };
    if leader.cluster().is_complete() {
        let seed = scramble(leader.consensus().log().last());
        _ = world
            .cluster_mut()
            .command(|node, now| node.change_setting(now, "seed", seed));
    }
}

/// Also updates `settings` to the expected result.
fn pick_setting(
    options: &Options,
    settings: &mut Settings,
    rng: &mut SmallRng,
) -> (&'static str, u64) {
    let names = settings.values().map(|(name, _)| name);
    // Favor the session limit, because evictions need a low one.
    let name = if rng.random_bool(0.4) {
        "limits.sessions_max"
    } else if options.service.schemas.is_some() && rng.random_bool(0.5) {
        // Only these services use idempotency keys.
        "limits.idempotency_bytes_max"
    } else {
        names[rng.random_range(0..names.len())]
    };

    let mut pick = |values: &[u64]| *values.choose(rng).expect("the list is not empty");
    let value = match name {
        "limits.request_max" => pick(&[1_000, 100_000]),
        "limits.reply_max" => pick(&REPLY_LIMITS),
        "limits.sessions_max" => options.clients.with_sessions as u64 + pick(&[0, 1, 2]),
        "limits.reply_cache_bytes_max" => pick(&CACHE_LIMITS),
        "limits.idempotency_bytes_max" => pick(&KEY_BUDGETS),
        "timing.session_expiry_s" => pick(&[120, 600, 3_600]),
        "timing.lease_wait_s" => pick(&[0, 1, 60]),
        _ => rng.random(),
    };

    match name {
        // Fixed when the cluster is created.
        "limits.request_max" => {}
        "limits.reply_max" => settings.reply_max = value as usize,
        "limits.sessions_max" => settings.sessions.sessions_max = value as usize,
        "limits.reply_cache_bytes_max" => settings.sessions.cache_bytes_max = value as usize,
        "limits.idempotency_bytes_max" => settings.keys.explicit = value,
        "timing.session_expiry_s" => {
            settings.sessions.session_expiry = std::time::Duration::from_secs(value)
        }
        "timing.lease_wait_s" => settings.timeline = settings.timeline.with_lease_wait_s(value),
        "seed" => settings.seed = value,
        _ => panic!("the swarm does not know the setting {name}; add its values here"),
    }
    (name, value)
}
