//! Random numbers that are the same on all replicas.

use std::cell::Cell;
use std::sync::LazyLock;

use crate::{api, files};

thread_local!(static STATE: Cell<u64> = const { Cell::new(0) });

static SEED_LUA: LazyLock<Option<extern "C" fn(i32)>> = LazyLock::new(|| {
    // SAFETY: the function has this type in Redis and in Valkey.
    [c"redisSrand48", c"serverSrand48"]
        .iter()
        .find_map(|name| unsafe { api::symbol(api::RTLD_DEFAULT, name) })
});

pub(crate) fn check_support() -> Result<(), &'static str> {
    SEED_LUA.ok_or("a way to seed the random numbers of Lua")?;
    if !files::is_seeded() {
        return Err("a way to seed its hash tables through LD_PRELOAD");
    }
    Ok(())
}

pub(crate) fn seed(seed: u64) {
    STATE.set(seed);
}

/// SplitMix64.
pub(crate) fn next() -> u64 {
    STATE.set(STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15));

    let mut bits = STATE.get();
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

pub(crate) fn below(bound: usize) -> usize {
    (next() % bound as u64) as usize
}

/// Seeds `math.random`, whose state isn't part of a snapshot.
pub(crate) fn seed_lua() {
    if let Some(seed) = *SEED_LUA {
        seed(next() as i32);
    }
}
