//! The snapshot of a typed service, which is only written if it can be read back.
//!
//! A node drops its log once it has a snapshot. After that, nothing could rebuild a state that
//! turns out not to decode, so we find that out first.

use std::io::{self, Write};
use std::sync::Arc;

use super::codec::{Encoding, Fault, Rules, decode};
use super::idempotency::{FrozenKeys, IdempotencyKeys};
use super::schema::{NEW_VARIANT, NewVariants, decode_older, encode_older};
use super::table::scope;
use super::version::{OlderVersion, Schemas};
use super::{Service, SnapshotView};

pub(super) struct StateView {
    keys: FrozenKeys,
    state: Result<Vec<u8>, String>,
    /// Runs on the thread that writes the view, so that requests don't wait for it.
    check: Option<Check>,
}

type Check = Box<dyn FnOnce(&[u8]) -> Result<(), String> + Send>;

impl StateView {
    /// `older` is set if an older version's layout is active.
    pub(super) fn of<S: Service>(
        service: &S,
        older: Option<&Arc<OlderVersion>>,
        keys: &IdempotencyKeys,
    ) -> Self {
        Self {
            // The service's tables come first, so that they keep their numbers when the keys gain
            // or lose one, and a checkpoint needn't rewrite the fields around them.
            state: encode_state(service, older),
            check: decoding_check::<S>(older.cloned()),
            keys: keys.freeze(),
        }
    }
}

fn encode_state<S: Service>(
    service: &S,
    older: Option<&Arc<OlderVersion>>,
) -> Result<Vec<u8>, String> {
    // Our schema doesn't describe an older layout.
    let schemas = Schemas::of::<S>().ok().filter(|_| older.is_none());
    let encoding = if Rules::are_of_format_1() {
        Encoding::VERBATIM
    } else {
        Encoding::guarded(schemas.as_deref().map(Schemas::state))
    };

    let encoded = match older {
        Some(older) => encode_older(service, &older.state, NewVariants::Refused, encoding),
        None => encoding.encode_with_capacity(service, 4096),
    };
    encoded.map_err(|why| match why.fault() {
        Fault::Custom(text) if text.starts_with(NEW_VARIANT) => format!(
            "the previous binary could not read this state: {why}. The service must store new \
             variants only when `Context::version` is its own"
        ),
        _ => why.to_string(),
    })
}

/// See [`StateMachine::plain_fields`](super::StateMachine::plain_fields).
///
/// Stored hashes and other releases depend on these bytes, so they must never change.
pub(super) fn encode_plain_fields<S: Service>(
    service: &S,
    older: Option<&Arc<OlderVersion>>,
) -> Option<Vec<u8>> {
    // With a flaw, such as a hash map, equal states may have different bytes.
    let traced = Schemas::traced::<S>().ok()?;
    if traced.flaw.is_some() || service.state_hash().is_some() {
        return None;
    }

    // A state that loses a value in its encoding has no hash, or the build that fixes the type would
    // stop at its replay.
    let encoding = Encoding::guarded(older.is_none().then(|| traced.schemas.state()));

    // In this scope, every table is written as the same number.
    let mut encoded = None;
    scope::inspect(|| {
        let result = match older {
            Some(it) => encode_older(service, &it.state, NewVariants::Kept, encoding),
            None => encoding.encode_with_capacity(service, 4096),
        };
        result.map(|bytes| encoded = Some(bytes))
    });
    encoded
}

/// Does exactly what a restore would, because a type may validate its fields against its tables.
fn decoding_check<S: Service>(older: Option<Arc<OlderVersion>>) -> Option<Check> {
    let tables = scope::tables_to_provide()?;
    Some(Box::new(move |state| {
        scope::provide(tables, || decode_state::<S>(state, older.as_ref())).map(drop)
    }))
}

pub(super) fn decode_state<S: Service>(
    state: &[u8],
    older: Option<&Arc<OlderVersion>>,
) -> Result<S, String> {
    let _layouts = older.map(|older| older.tables.enter());
    let decoded = match older {
        Some(older) => decode_older(state, &older.state),
        None => decode(state),
    };
    decoded.map_err(scope::take_saved_error)
}

impl SnapshotView for StateView {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        let state = self.state.map_err(io::Error::other)?;
        if let Some(check) = self.check {
            check(&state).map_err(|why| {
                io::Error::other(format!(
                    "the state could not be read back: {why}. A service must store only values \
                     that their own `Deserialize` accepts"
                ))
            })?;
        }

        self.keys.write(to)?;
        to.write_all(&state)
    }
}
