//! Lets replicas compare their initial states
//! (docs/internals/protocol/divergence.md#replicas-that-differ).

use std::io::{self, Write};

use crate::Format;
use crate::mixing::mix;
use crate::panics::catch;
use crate::service::table::scope;
use crate::service::{Machine, Rules};

/// Hashes a typed service's state, except for table rows, in the active version's layout. Returns
/// `None` if serialization fails.
///
/// Stored hashes and other releases depend on this value, so it must never change.
pub(super) fn fingerprint(service: &dyn Machine) -> Option<u64> {
    let _rules = Rules::enter(Format::FIRST);
    let mut histogram = ByteHistogram([0; 256]);
    catch(|| scope::inspect(|| service.view().write(&mut histogram))).ok()??;
    Some(mix(&histogram.0))
}

/// Counts bytes regardless of their order, because each process serializes a `HashMap` or `HashSet`
/// differently, and serde can't tell a `HashSet` from a `Vec`.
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
