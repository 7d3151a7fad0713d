//! An operator who changes the settings of the cluster while faults happen
//! (docs/internals/protocol/upgrades.md#settings).
//!
//! A command that the leader accepts must change exactly its own setting. The operator also gives
//! commands that the leader must refuse.

use hovercraft_core::Settings;
use hovercraft_core::session::SessionLimits;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::World;
use crate::checkers::Violation;
use crate::streams::scramble;
use crate::swarm::options::Options;

/// Values to try for `limits.reply_max`, around the length of the test service's longest reply.
/// None exceeds the default, so that the service's longest message always exceeds the limit.
const REPLY_LIMITS: [u64; 4] = [16_384, 51_999, 52_000, 65_536];

/// Values of `limits.reply_cache_bytes_max`: room for one long reply, for a few, and for all.
const CACHE_LIMITS: [u64; 3] = [70_000, 200_000, 64 << 20];

/// Gives a random command that concerns the settings, and checks its effect. Also configures the
/// next process on a random host with session limits that differ from those in the log.
pub(crate) fn change(options: &Options, world: &mut World, rng: &mut SmallRng) -> Option<()> {
    // Until the first settings are committed, any configuration may still become that of the
    // cluster.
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
        // An entry that the leader has executed cannot be skipped, unless it is skipped already.
        let index = rng.random_range(1..=applied.max(1));
        let result = (index <= applied).then(|| {
            world
                .cluster_mut()
                .command(|node, now| node.skip_entry(now, index, 0))
        })?;
        (format!("skip {index}"), result)
    } else {
        let (name, value) = draw(options, &mut expected, rng);
        (
            format!("set {name} {value}"),
            world
                .cluster_mut()
                .command(|node, now| node.change_setting(now, name, value)),
        )
    };
    // The leader may refuse, for example during a leader transfer.
    result.ok()?;
    // The command may crash its leader, and a deposed one knows nothing of it.
    let found = world.node(id)?.consensus().log().settings();
    if *found != expected {
        let what = format!("after `{command}` the leader has {found:?} instead of {expected:?}");
        world.report(Violation::WrongSettings { what });
    }
    Some(())
}

/// Asks the leader to change the `seed` setting, which adds a settings entry to its log and affects
/// no limit. The leader may refuse.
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

/// Draws the name of a setting and a value. Also updates `settings` to what the leader must have
/// after that command.
fn draw(options: &Options, settings: &mut Settings, rng: &mut SmallRng) -> (&'static str, u64) {
    let names = settings.values().map(|(name, _)| name);
    // Evictions need a low limit of sessions, so that setting changes most often.
    let name = if rng.random_bool(0.4) {
        "limits.sessions_max"
    } else {
        names[rng.random_range(0..names.len())]
    };
    let mut pick = |values: &[u64]| *values.choose(rng).expect("the list is not empty");
    let value = match name {
        "limits.request_max" => pick(&[1_000, 100_000]),
        "limits.reply_max" => pick(&REPLY_LIMITS),
        "limits.sessions_max" => options.clients.with_sessions as u64 + pick(&[0, 1, 2]),
        "limits.reply_cache_bytes_max" => pick(&CACHE_LIMITS),
        "timing.session_expiry_s" => pick(&[120, 600, 3_600]),
        "timing.lease_wait_s" => pick(&[0, 1, 60]),
        _ => rng.random(),
    };
    match name {
        // This limit is fixed when the cluster starts.
        "limits.request_max" => {}
        "limits.reply_max" => settings.reply_max = value as usize,
        "limits.sessions_max" => settings.sessions.sessions_max = value as usize,
        "limits.reply_cache_bytes_max" => settings.sessions.cache_bytes_max = value as usize,
        "timing.session_expiry_s" => {
            settings.sessions.session_expiry = std::time::Duration::from_secs(value)
        }
        "timing.lease_wait_s" => settings.timeline = settings.timeline.with_lease_wait_s(value),
        "seed" => settings.seed = value,
        _ => panic!("the swarm does not know the setting {name}; add its values here"),
    }
    (name, value)
}
