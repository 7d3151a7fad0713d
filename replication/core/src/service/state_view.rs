//! The snapshot of a typed service, which is only written if it can be read back.
//!
//! A node drops its log once it has a snapshot. After that, nothing could rebuild a state that
//! turns out not to decode, so we find that out first.

use std::io::{self, Write};

use super::codec::{DecodeError, Encoding, Fault, Rules, check_decodes};
use super::idempotency::{FrozenKeys, IdempotencyKeys};
use super::schema::{Mapping, NEW_VARIANT, NewVariants, Schema, decode_older, encode_older};
use super::table::scope;
use super::version::Schemas;
use super::{Service, SnapshotView};

pub(super) struct StateView {
    keys: FrozenKeys,
    state: Result<Vec<u8>, String>,
    /// Runs on the thread that writes the view, so that requests don't wait for it.
    check: Option<Check>,
}

type Check = Box<dyn FnOnce(&[u8]) -> Result<(), DecodeError> + Send>;

impl StateView {
    /// `older` is set if an older version's layout is active.
    pub(super) fn of<S: Service>(
        service: &S,
        older: Option<&Mapping>,
        keys: &IdempotencyKeys,
    ) -> Self {
        let is_guarded = !Rules::are_of_format_1();
        Self {
            // The service's tables come first, so that they keep their numbers when the keys gain
            // or lose one, and a checkpoint needn't rewrite the fields around them.
            state: encode_state(service, older, is_guarded),
            keys: keys.freeze(),
            check: is_guarded.then(|| decoding_check::<S>(older.cloned())),
        }
    }
}

fn encode_state<S: Service>(
    service: &S,
    older: Option<&Mapping>,
    is_guarded: bool,
) -> Result<Vec<u8>, String> {
    let encoding = |schema| -> Encoding<'_> {
        if is_guarded {
            Encoding::guarded(schema)
        } else {
            Encoding::VERBATIM
        }
    };
    let Some(older) = older else {
        let schemas = Schemas::of::<S>().ok();
        let encoded = encoding(schemas.as_deref().map(Schemas::state)).encode(service);
        return encoded.map_err(|why| why.to_string());
    };

    // Our schema doesn't describe that layout.
    let encoding = encoding(None::<&Schema>);
    encode_older(service, older, NewVariants::Refused, encoding).map_err(|why| match why.fault() {
        Fault::Custom(text) if text.starts_with(NEW_VARIANT) => format!(
            "the previous binary could not read this state: {why}. The service must store new \
             variants only when `Context::version` is its own"
        ),
        _ => why.to_string(),
    })
}

fn decoding_check<S: Service>(older: Option<Mapping>) -> Check {
    let has_table_numbers = scope::is_collecting();
    Box::new(move |state| {
        let decode = || match &older {
            Some(older) => decode_older::<S>(state, older).map(drop),
            None => check_decodes::<S>(state),
        };
        if has_table_numbers {
            scope::pretend(decode)
        } else {
            scope::provide(Vec::new(), decode)
        }
    })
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
