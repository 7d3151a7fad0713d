//! The errors with which the framework answers in place of a service.
//!
//! From format 2 on, replicas cache and hash an error's code and arguments, and word it only when
//! they send it. So a build may reword a text without diverging, as long as it keeps the part that
//! [clients recognize](crate::reasons). Format 1 caches the texts themselves.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Descriptor;
use super::codec::{Fault, NESTING_MAX};
use crate::Format;
use crate::reasons::{
    KEY_REUSED, KEYS_FULL, LOST_IN_UPGRADE, OVER_QUOTA, READ_ONLY_KEY, REPLY_TOO_LARGE, SKIPPED,
    WRITE_FAILED, WRITE_PRESUMED_FAILED,
};

/// Starts a cached code. No UTF-8 text contains this byte, so no service's error looks like one.
const MARK: u8 = 0xff;

/// A variant's position is its code, so the order is part of the format. Arguments must depend only
/// on replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum ErrorCode {
    #[error("{READ_ONLY_KEY}, and the service does not classify this request as a read")]
    ReadOnlyKey,
    /// The same, for a client that is newer than the service.
    #[error(
        "{0}, which does not know this request as a read; if it is a newer read, repeat it after \
         the upgrade, and if it is a write, use a key that permits more than reads"
    )]
    UnknownRead(ActiveService),
    #[error(
        "{OVER_QUOTA} of {bytes} bytes; delete data, or raise the quota with larger disks or \
         `cluster quota`"
    )]
    OverQuota { bytes: u64 },
    #[error("{0}; use a client built for it")]
    IncompatibleClient(ActiveService),
    #[error(
        "the service panicked while decoding or classifying this request; see the leader's log"
    )]
    ClassifyPanicked,
    /// Old and new binaries must agree, so this doesn't say whether the request is undecodable or
    /// just too new.
    #[error(
        "the active service version, {version}, does not know this request. If an upgrade is in \
         progress, retry when it completes"
    )]
    UnknownRequest { version: u32 },
    #[error("{KEY_REUSED}")]
    KeyReused,
    #[error("{KEYS_FULL}")]
    KeysFull,
    #[error("{SKIPPED}")]
    Skipped,
    #[error("{WRITE_FAILED}")]
    WriteFailed,
    #[error("{WRITE_PRESUMED_FAILED}")]
    WritePresumedFailed,
    #[error("{LOST_IN_UPGRADE}")]
    LostInUpgrade,
    #[error("{REPLY_TOO_LARGE}is longer than the limit of {limit} bytes")]
    ReplyTooLong { limit: usize },
    /// The same, when the write is repeated under its idempotency key.
    #[error("{REPLY_TOO_LARGE}was too long")]
    ReplyWasTooLong,
    #[error("{REPLY_TOO_LARGE}is nested deeper than {NESTING_MAX} levels")]
    ReplyTooDeep,
    #[error("{REPLY_TOO_LARGE}cannot be encoded: {0}")]
    ReplyUnencodable(Fault),
}

impl ErrorCode {
    /// Whether the request wasn't executed, and never will be.
    pub(super) fn is_refusal(&self) -> bool {
        !matches!(
            self,
            Self::WritePresumedFailed
                | Self::LostInUpgrade
                | Self::ReplyTooLong { .. }
                | Self::ReplyWasTooLong
                | Self::ReplyTooDeep
                | Self::ReplyUnencodable(_)
        )
    }

    /// Returns what replicas cache for a reply of at most `limit` bytes. It includes the limit, so
    /// that every copy of the text is cut at the same place.
    pub(super) fn to_cached(&self, limit: usize) -> Vec<u8> {
        postcard::to_vec(&(MARK, self, limit)).expect("a code has no field that can fail")
    }

    /// Returns what replicas cache in `format` if no limit applies.
    pub(super) fn to_cached_whole(&self, format: Format) -> Vec<u8> {
        match format {
            Format::FIRST => self.to_string().into_bytes(),
            _ => self.to_cached(usize::MAX),
        }
    }

    /// Undoes [`to_cached`](Self::to_cached). Returns `None` for an error that is cached as text.
    pub(super) fn from_cached(cached: &[u8]) -> Option<(Self, usize)> {
        let parsed = postcard::take_from_bytes(cached.strip_prefix(&[MARK])?);
        Some(parsed.ok()?.0)
    }

    /// Returns the text for a cached error, or `None` if it is cached as text.
    pub(crate) fn text_of(cached: &[u8]) -> Option<Vec<u8>> {
        let (code, limit) = Self::from_cached(cached)?;
        let mut text = code.to_string().into_bytes();
        text.truncate(limit);
        Some(text)
    }
}

/// The service that a refused client should have been built for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ActiveService {
    name: String,
    version: u32,
}

impl From<&Descriptor> for ActiveService {
    fn from(active: &Descriptor) -> Self {
        Self {
            name: active.name().to_owned(),
            version: active.version(),
        }
    }
}

impl fmt::Display for ActiveService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.version {
            // In `unreplicated` mode there is no log to set a version.
            0 => write!(f, "the node runs the service `{name}`"),
            version => write!(
                f,
                "the cluster runs version {version} of the service `{name}`"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mixing::mix_bytes;
    use crate::reasons::{CallErrorKind as Kind, classify_failure};

    /// Each code in order, the kind that clients see, and whether format 1 has it.
    fn all() -> [(ErrorCode, Kind, bool); 16] {
        use ErrorCode::*;
        let active = || ActiveService {
            name: "shop".into(),
            version: 3,
        };
        [
            (ReadOnlyKey, Kind::PermissionDenied, true),
            (UnknownRead(active()), Kind::Refused, true),
            (OverQuota { bytes: 7 }, Kind::OverQuota, true),
            (IncompatibleClient(active()), Kind::Refused, true),
            (ClassifyPanicked, Kind::Refused, true),
            (UnknownRequest { version: 3 }, Kind::Refused, true),
            (KeyReused, Kind::IdempotencyKeyReused, true),
            (KeysFull, Kind::Overloaded, false),
            (Skipped, Kind::Skipped, true),
            (WriteFailed, Kind::WriteFailed, false),
            (WritePresumedFailed, Kind::WriteFailed, false),
            (LostInUpgrade, Kind::ReplyLost, true),
            (ReplyTooLong { limit: 9 }, Kind::ReplyTooLarge, true),
            (ReplyWasTooLong, Kind::ReplyTooLarge, true),
            (ReplyTooDeep, Kind::ReplyTooLarge, true),
            (
                ReplyUnencodable(Fault::UnknownLength),
                Kind::ReplyTooLarge,
                false,
            ),
        ]
    }

    #[test]
    fn codes_keep_their_numbers_and_clients_tell_their_kinds_apart() {
        for (number, (code, kind, _)) in (0..).zip(all()) {
            let cached = code.to_cached(1000);
            assert_eq!(cached[..2], [MARK, number]);
            let text = String::from_utf8(ErrorCode::text_of(&cached).unwrap()).unwrap();
            let seen = if code.is_refusal() {
                Kind::from_refusal(&text)
            } else {
                classify_failure(&text).0
            };
            assert_eq!(seen, kind, "{text}");
        }
    }

    /// A node of release 0.1 hashes these very words, so rewording one breaks rolling upgrades.
    #[test]
    fn the_texts_of_format_1_never_change() {
        let old = all().into_iter().filter(|(.., is_old)| *is_old);
        let texts = String::from_iter(old.map(|(code, ..)| code.to_string()));
        assert_eq!(mix_bytes(texts.as_bytes()), 8_155_254_288_970_752_992);
    }

    #[test]
    fn a_text_is_cut_at_the_limit_that_applied_and_is_no_code() {
        let cached = ErrorCode::Skipped.to_cached(11);
        assert_eq!(ErrorCode::text_of(&cached).unwrap(), b"the request");
        assert_eq!(ErrorCode::text_of(SKIPPED.as_bytes()), None);
    }
}
