//! Lets replicas compare their initial states
//! (docs/internals/protocol/divergence.md#replicas-that-differ).

use std::io::{self, Write};

use crate::mixing::mix;
use crate::panics::catch;
use crate::service::Machine;
use crate::service::table::scope;

/// Hashes a typed service's state in its active version's layout, or returns `None` if it can't be
/// serialized. Table rows are hashed separately.
///
/// Stored hashes and other releases depend on this value, so it must never change.
pub(super) fn fingerprint(service: &dyn Machine) -> Option<u64> {
    let mut histogram = ByteHistogram([0; 256]);
    catch(|| scope::inspect(|| service.view().write(&mut histogram))).ok()??;
    Some(mix(&histogram.0))
}

/// Ignores byte order, because each process serializes a `HashMap` or `HashSet` differently and
/// serde doesn't distinguish a `HashSet` from a `Vec`.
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
