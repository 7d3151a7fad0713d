//! A node acknowledges an entry only after persisting it together with its body.
//!
//! See docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body.

use bytes::Bytes;
use hovercraft_core::log::entry::{Entry, identity};
use hovercraft_core::{LogIndex, NodeId};
use r2p2::DigestKey;

use super::violation::{Result, Violation};

/// Checks that the `body` a node has stored matches the length and digest in `entry`.
pub fn check_body(
    key: &DigestKey,
    node: NodeId,
    index: LogIndex,
    entry: &Entry,
    body: &Bytes,
) -> Result {
    if !entry.is_request() {
        return Ok(());
    }

    let request = &entry.request;
    let expected = request.body_len as usize;
    let found = body.len();
    if found != expected {
        return Err(Violation::BodyMissing {
            node,
            index,
            expected,
            found,
        });
    }

    let digest = identity(
        key,
        request.client,
        request.nonce_or_rid(),
        request.session.as_ref(),
        request.key,
        body,
    );
    if digest.0 ^ request.shape() == request.identity.0 {
        Ok(())
    } else {
        Err(Violation::BodyWrong { node, index })
    }
}

/// Checks that a node acknowledges only the persisted part of its log.
pub fn check_ack(node: NodeId, matched: LogIndex, persisted: LogIndex) -> Result {
    if matched <= persisted {
        Ok(())
    } else {
        Err(Violation::AcknowledgedBeyondPersisted {
            node,
            matched,
            persisted,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{N1, write};
    use super::*;

    fn entry_for(body: &Bytes) -> Entry {
        let mut entry = write(1);
        let request = &mut entry.request;
        request.body_len = body.len() as u32;
        request.identity = identity(
            &DigestKey::default(),
            request.client,
            request.nonce_or_rid(),
            request.session.as_ref(),
            request.key,
            body,
        );
        entry
    }

    #[test]
    fn the_named_body_is_accepted() {
        let body = Bytes::from_static(b"body");
        assert_eq!(
            check_body(&DigestKey::default(), N1, 1, &entry_for(&body), &body),
            Ok(())
        );
        assert_eq!(
            check_body(
                &DigestKey::default(),
                N1,
                1,
                &Entry::term_start(),
                &Bytes::new()
            ),
            Ok(())
        );
        assert_eq!(check_ack(N1, 7, 7), Ok(()));
    }

    #[test]
    fn a_missing_and_a_different_body_are_found() {
        let entry = entry_for(&Bytes::from_static(b"body"));
        let missing = Violation::BodyMissing {
            node: N1,
            index: 1,
            expected: 4,
            found: 0,
        };
        assert_eq!(
            check_body(&DigestKey::default(), N1, 1, &entry, &Bytes::new()),
            Err(missing)
        );

        let wrong = Violation::BodyWrong { node: N1, index: 1 };
        assert_eq!(
            check_body(
                &DigestKey::default(),
                N1,
                1,
                &entry,
                &Bytes::from_static(b"ydob")
            ),
            Err(wrong)
        );
    }

    #[test]
    fn an_acknowledgement_beyond_the_persisted_log_is_found() {
        let beyond = Violation::AcknowledgedBeyondPersisted {
            node: N1,
            matched: 8,
            persisted: 7,
        };
        assert_eq!(check_ack(N1, 8, 7), Err(beyond));
    }
}
