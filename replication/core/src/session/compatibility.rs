//! Whether a session's client is compatible with the active service version.
//!
//! A client describes its message types in a ClientHello, and the log holds a descriptor of each
//! service version. Compatibility depends only on these two, never on a node's build. A ClientHello
//! can be many kilobytes, so only its fingerprint is kept.

use std::io::{self, Write};

use super::SnapshotError;
use super::fields::{FieldReader, write_u64s};
use crate::mixing::mix;
use crate::service::{ClientHello, Descriptor, Fit};

const HASH_TAG: u64 = 7;

/// Stored in the verdict's byte.
const READS_TRAILERS: u8 = 0x80;

/// The default is that of a client that declares neither a service name nor types.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Compatibility {
    verdict: Verdict,
    /// Hash of the client's service name and schemas, or 0 if it sent no schemas.
    fingerprint: u64,
    /// Whether the client is known to skip fields that later versions add. Format 1 can't store
    /// this.
    reads_trailers: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
enum Verdict {
    /// The active version understands every request that the client can send.
    #[default]
    Covered,
    /// The client has newer variants or fields. Only requests that use them are refused.
    Ahead,
    /// Incompatible now, but the service saw the session under an earlier version.
    Outdated,
    /// Has never been compatible, so the service is unaware of the session.
    Foreign,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Same,
    /// Variants or marked fields were added.
    Extended,
    /// The last variants or marked fields were removed.
    Reduced,
    /// The same bytes may now mean something else.
    Broken,
    /// Only one of the versions has schemas.
    Unknown,
}

impl Change {
    pub(super) fn between(previous: &Descriptor, new: &Descriptor) -> Self {
        let client = previous.client_hello();
        match client.fit(new) {
            _ if client == new.client_hello() => Self::Same,
            _ if !previous.is_typed() || !new.is_typed() => Self::Unknown,
            Fit::Covered => Self::Extended,
            Fit::Ahead => Self::Reduced,
            Fit::Foreign(_) => Self::Broken,
        }
    }
}

impl Compatibility {
    /// Checks an encoded ClientHello against the `active` version, describing any incompatibility.
    pub(crate) fn from_client_hello(
        client_hello: &[u8],
        active: &Descriptor,
    ) -> (Self, Option<String>) {
        if client_hello.is_empty() || mutated!(ClientHelloIgnored) {
            return (Self::default(), None);
        }
        let Some(client_hello) = ClientHello::parse(client_hello) else {
            let foreign = Self {
                verdict: Verdict::Foreign,
                ..Self::default()
            };
            return (foreign, Some("its ClientHello is malformed".into()));
        };

        let fingerprint = if client_hello.is_typed() {
            client_hello.fingerprint()
        } else {
            0
        };
        let (verdict, difference) = match client_hello.fit_of_session(active) {
            Fit::Covered => (Verdict::Covered, None),
            Fit::Ahead => (Verdict::Ahead, None),
            Fit::Foreign(difference) => (Verdict::Foreign, Some(difference)),
        };
        let compatibility = Self {
            verdict,
            fingerprint,
            reads_trailers: client_hello.reads_trailers() && !active.may_run_on_release_0_1(),
        };
        (compatibility, difference)
    }

    /// The compatibility after an upgrade to `new`, or `None` if the fingerprint isn't enough to
    /// tell and the client must open a new session.
    pub(super) fn after_upgrade(
        self,
        change: Change,
        [previous, new]: [&Descriptor; 2],
    ) -> Option<Self> {
        // A client without schemas was only checked by service name, which never changes.
        if self.fingerprint == 0 || change == Change::Same {
            return Some(self);
        }

        let is_exact = ClientHello::is_of(self.fingerprint, new);
        let needs_trailers = new.field_in_trailer().is_some();
        // A session from format 1 can only be recognized by its fingerprint.
        let reads_trailers = self.reads_trailers
            || (needs_trailers
                && (is_exact || previous.client_hello().has_fingerprint(self.fingerprint)));

        let verdict = match (self.verdict, change) {
            // If the client is from release 0.1, its next session tells it why it is refused.
            _ if needs_trailers && !reads_trailers => return None,
            _ if is_exact => Verdict::Covered,
            (Verdict::Covered, Change::Extended) => Verdict::Covered,
            (Verdict::Covered, Change::Reduced) => Verdict::Ahead,
            (Verdict::Covered, Change::Broken) => Verdict::Outdated,
            _ => return None,
        };
        Some(Self {
            verdict,
            reads_trailers,
            ..self
        })
    }

    #[inline]
    pub(crate) fn is_compatible(self) -> bool {
        matches!(self.verdict, Verdict::Covered | Verdict::Ahead)
    }

    pub(crate) fn is_ahead(self) -> bool {
        self.verdict == Verdict::Ahead
    }

    pub(super) fn is_hidden(self) -> bool {
        self.verdict == Verdict::Foreign
    }

    pub(super) fn hash(self, client: u64) -> u64 {
        if self == Self::default() {
            0
        } else {
            mix(&[HASH_TAG, client, self.flags().into(), self.fingerprint])
        }
    }

    fn flags(self) -> u8 {
        self.verdict as u8
            | if self.reads_trailers {
                READS_TRAILERS
            } else {
                0
            }
    }

    pub(super) fn write(self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&[self.flags()])?;
        write_u64s(to, [self.fingerprint])
    }

    /// The inverse of [`write`](Self::write).
    ///
    /// Safe to call on untrusted input.
    pub(super) fn parse(from: &mut FieldReader<'_>) -> Result<Self, SnapshotError> {
        let flags = from.u8()?;
        let verdict = match flags & !READS_TRAILERS {
            0 => Verdict::Covered,
            1 => Verdict::Ahead,
            2 => Verdict::Outdated,
            3 => Verdict::Foreign,
            _ => return Err(SnapshotError::Damaged("a session has an unknown verdict")),
        };
        Ok(Self {
            verdict,
            fingerprint: from.u64()?,
            reads_trailers: flags & READS_TRAILERS != 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::marker::PhantomData;

    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::Format;
    use crate::service::{
        Class, Context, Message, QueryContext, Service, Since, StateMachine, Typed,
    };

    #[derive(Serialize, Deserialize)]
    #[serde(bound = "")]
    struct Sender<E>(PhantomData<fn(E)>);

    impl<E: Message> Service for Sender<E> {
        type Request = ();
        type Reply = ();
        type Event = E;
        const VERSION: u32 = 3;

        fn classify((): &()) -> Class {
            Class::Write
        }

        fn apply(&mut self, (): (), _: &mut Context<'_, E>) {}

        fn query(&self, (): (), _: &QueryContext) {}
    }

    #[derive(Serialize, Deserialize)]
    enum First {
        Sold {},
    }

    #[derive(Serialize, Deserialize)]
    enum Second {
        Sold {},
        Returned,
    }

    #[derive(Serialize, Deserialize)]
    enum Third {
        Sold {
            #[serde(default, with = "Since::<3>")]
            fee: u8,
        },
        Returned,
    }

    fn with_events<E: Message>() -> Descriptor {
        Descriptor::clone(Typed::<Sender<E>>::versions("shop").unwrap().own())
    }

    #[test]
    fn the_first_trailer_ends_only_the_sessions_of_release_0_1() {
        let (first, third) = (&with_events::<First>(), &with_events::<Third>());
        let survives = |hello: ClientHello, opened_in: &Descriptor, previous: &Descriptor| {
            let (session, _) = Compatibility::from_client_hello(&hello.emit(), opened_in);
            let after = session.after_upgrade(Change::between(previous, third), [previous, third]);
            after.is_some_and(Compatibility::is_compatible)
        };
        for active in [first, &first.with_format(Format::FIRST)] {
            assert!(survives(first.client_hello(), active, active));
            assert!(!survives(
                ClientHello::of_release_0_1(first),
                active,
                active
            ));
        }
        assert!(survives(
            first.client_hello(),
            first,
            &with_events::<Second>()
        ));
    }
}
