//! Whether the client of a session fits the version of the service in force: [`Compatibility`]
//! (protocol.md §3.3).
//!
//! The compatibility follows from the client's ClientHello and the descriptors in the log, never
//! from the program of a node. The table keeps no ClientHello, because one may have many kilobytes.

use bytes::{Buf, BufMut};

use super::SnapshotError;
use crate::mixing::mix;
use crate::service::{ClientHello, Descriptor, Fit};

/// The verdict on the client of a session. The default is that of a client that states nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Compatibility {
    verdict: Verdict,
    /// Fingerprint of the client's ClientHello; 0 if that states no types.
    fingerprint: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
enum Verdict {
    /// The version in force knows all requests of the client.
    #[default]
    Covered,
    /// The client has appended variants, which the service refuses one by one.
    Ahead,
    /// The client fitted an earlier version, so the service knows its session.
    Outdated,
    /// The client has never fitted, and the service does not know its session.
    Foreign,
}

/// The relation between the types of two consecutive versions, as clients see them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    /// Requests, replies and events have the same types.
    Same,
    /// The new version has appended variants.
    Extended,
    /// The new version lacks the last variants of an enum.
    Reduced,
    /// Some bytes have another meaning.
    Broken,
    /// Only one of the two versions states types.
    Unknown,
}

impl Change {
    pub(super) fn between(former: &Descriptor, new: &Descriptor) -> Self {
        let client = former.client_hello();
        match client.fit(new) {
            _ if client == new.client_hello() => Self::Same,
            _ if !former.is_typed() || !new.is_typed() => Self::Unknown,
            Fit::Covered => Self::Extended,
            Fit::Ahead => Self::Reduced,
            Fit::Foreign(_) => Self::Broken,
        }
    }
}

impl Compatibility {
    /// Judges the body of a request for a session. Also returns the difference, if the client does
    /// not fit.
    pub(crate) fn of(client_hello: &[u8], in_force: &Descriptor) -> (Self, Option<String>) {
        if client_hello.is_empty() || mutated!(ClientHelloIgnored) {
            return (Self::default(), None);
        }
        let Some(client_hello) = ClientHello::parse(client_hello) else {
            return (Self { verdict: Verdict::Foreign, fingerprint: 0 }, Some("its introduction is malformed".into()));
        };
        let fingerprint = if client_hello.is_typed() { client_hello.fingerprint() } else { 0 };
        let (verdict, difference) = match client_hello.fit(in_force) {
            Fit::Covered => (Verdict::Covered, None),
            Fit::Ahead => (Verdict::Ahead, None),
            Fit::Foreign(difference) => (Verdict::Foreign, Some(difference)),
        };
        (Self { verdict, fingerprint }, difference)
    }

    /// Returns the compatibility under the version `new`. `None` if the fingerprint is not enough
    /// to tell, so that the client must introduce itself again.
    pub(super) fn after(self, change: Change, new: &Descriptor) -> Option<Self> {
        // The name of a service never changes.
        if self.fingerprint == 0 || change == Change::Same {
            return Some(self);
        }
        let verdict = match (self.verdict, change) {
            _ if ClientHello::is_of(self.fingerprint, new) => Verdict::Covered,
            (Verdict::Covered, Change::Extended) => Verdict::Covered,
            (Verdict::Covered, Change::Reduced) => Verdict::Ahead,
            (Verdict::Covered, Change::Broken) => Verdict::Outdated,
            _ => return None,
        };
        Some(Self { verdict, ..self })
    }

    /// Whether the bytes of the client have the same meaning for the version in force.
    #[inline]
    pub(crate) fn fits(self) -> bool {
        matches!(self.verdict, Verdict::Covered | Verdict::Ahead)
    }

    /// Whether the client has requests that the version in force does not know.
    pub(crate) fn is_ahead(self) -> bool {
        self.verdict == Verdict::Ahead
    }

    /// Whether the service has not been told of the session, because its client has never fitted.
    pub(super) fn is_hidden(self) -> bool {
        self.verdict == Verdict::Foreign
    }

    /// Contribution of the session `client` to the hash of its table.
    pub(super) fn hash(self, client: u64) -> u64 {
        if self == Self::default() { 0 } else { mix(&[7, client, self.verdict as u64, self.fingerprint]) }
    }

    /// Encodes the verdict u8 and the fingerprint u64.
    pub(super) fn emit(self, to: &mut Vec<u8>) {
        to.put_u8(self.verdict as u8);
        to.put_u64(self.fingerprint);
    }

    /// Decodes what [`emit`](Self::emit) has written. Any bytes are safe.
    pub(super) fn parse(from: &mut &[u8]) -> Result<Self, SnapshotError> {
        let verdict = match from.try_get_u8()? {
            0 => Verdict::Covered,
            1 => Verdict::Ahead,
            2 => Verdict::Outdated,
            3 => Verdict::Foreign,
            _ => return Err(SnapshotError::Damaged("a session has an unknown verdict")),
        };
        Ok(Self { verdict, fingerprint: from.try_get_u64()? })
    }
}
