//! The fingerprint with which replicas compare their initial states
//! (docs/internals/protocol/divergence.md#replicas-that-differ).

use std::io::{self, Write};

use crate::mixing::mix;
use crate::panics::catch;
use crate::service::Machine;
use crate::service::table::scope;

/// Returns the fingerprint of a typed service's state, in the layout of the version that it
/// follows. Returns `None` if serializing the state fails or panics.
///
/// The rows of tables are left out, because the tables have a hash of their own. Stored hashes and
/// those of other releases include this value, so it must never change for a given state.
pub(super) fn fingerprint(service: &dyn Machine) -> Option<u64> {
    let mut histogram = ByteHistogram([0; 256]);
    catch(|| scope::inspect(|| service.view().write(&mut histogram))).ok()??;
    Some(mix(&histogram.0))
}

/// Counts how often each byte value is written.
///
/// The order of the bytes must not matter, because every process serializes a `HashMap` or a
/// `HashSet` in another order. Serde presents a `HashSet` like a `Vec`, so the order cannot be
/// ignored for those types alone.
struct ByteHistogram([u64; 256]);

impl Write for ByteHistogram {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            self.0[usize::from(*byte)] += 1;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
