use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::id::{ClusterId, LogIndex};

/// A position in a cluster's log.
///
/// A client's `position()` is that of its latest reply. A replica that has reached it has applied
/// every write acknowledged to that client, so reading from it gives read-your-writes consistency.
///
/// Restoring, recovering or reinitializing creates a new cluster, which may have lost those writes
/// and reuses their log indexes. Positions therefore include their cluster, and aren't comparable
/// across clusters. The default position precedes all others.
///
/// The text form, also used by human-readable serde formats, is at most 37 characters from `0-9`,
/// `a-f` and `-`, so it fits in a cookie, header or URL. It isn't signed: users who tamper with it
/// can make their own reads stale, or make them wait and fail.
///
/// ```
/// # use hovercraft_core as hovercraft;
/// use hovercraft::Position;
///
/// let cookie: Position = "5f0c9d6e2b7a41c3-1042".parse()?;
/// assert_eq!(cookie.to_string(), "5f0c9d6e2b7a41c3-1042");
/// assert!(Position::default() < cookie);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Position {
    cluster: ClusterId,
    index: LogIndex,
}

impl Position {
    #[doc(hidden)]
    pub const fn new(cluster: ClusterId, index: LogIndex) -> Self {
        Self { cluster, index }
    }

    #[doc(hidden)]
    pub const fn cluster(self) -> ClusterId {
        self.cluster
    }

    /// The last entry that a replica must have fully executed.
    #[doc(hidden)]
    pub const fn index(self) -> LogIndex {
        self.index
    }
}

impl PartialOrd for Position {
    /// Returns `None` for positions of different clusters, unless one is the default.
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        if self.cluster == other.cluster {
            Some(self.index.cmp(&other.index))
        } else if *self == Self::default() {
            Some(Ordering::Less)
        } else if *other == Self::default() {
            Some(Ordering::Greater)
        } else {
            None
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster, self.index)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Position({self})")
    }
}

/// An error parsing a [`Position`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid position: expected a value like 5f0c9d6e2b7a41c3-1042")]
#[non_exhaustive]
pub struct ParsePositionError;

impl FromStr for Position {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, ParsePositionError> {
        let (cluster, index) = text.split_once('-').ok_or(ParsePositionError)?;
        let cluster = u64::from_str_radix(cluster, 16).map_err(|_| ParsePositionError)?;
        let index = index.parse().map_err(|_| ParsePositionError)?;
        Ok(Self::new(ClusterId(cluster), index))
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Position")]
struct BinaryPosition {
    cluster: u64,
    index: u64,
}

impl Serialize for Position {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.collect_str(self);
        }

        let binary = BinaryPosition {
            cluster: self.cluster.0,
            index: self.index,
        };
        binary.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Position {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            return text.parse().map_err(de::Error::custom);
        }

        let binary = BinaryPosition::deserialize(deserializer)?;
        Ok(Self::new(ClusterId(binary.cluster), binary.index))
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{self, StrDeserializer};

    use super::*;
    use crate::service::{decode, encode};

    #[test]
    fn only_positions_of_one_cluster_are_comparable() {
        let early = Position::new(ClusterId(7), 9);
        let late = Position::new(ClusterId(7), 10);
        let restored = Position::new(ClusterId(8), 11);
        assert!(early < late);
        assert_eq!(late.partial_cmp(&restored), None);
        assert!(Position::default() < early);
        assert!(restored > Position::default());
    }

    #[test]
    fn a_position_survives_its_text_and_its_encoding() {
        for position in [
            Position::default(),
            Position::new(ClusterId(u64::MAX), u64::MAX),
        ] {
            let text = position.to_string();
            assert!(text.len() <= 37, "{text}");
            assert_eq!(text.parse(), Ok(position));
            assert_eq!(
                Position::deserialize(StrDeserializer::<value::Error>::new(&text)),
                Ok(position)
            );
            assert_eq!(decode(&encode(&position)), Ok(position));
        }

        for invalid in [
            "",
            "-",
            "7",
            "7-",
            "x-1",
            "7-a",
            "7-1-2",
            "10000000000000000-1",
        ] {
            assert_eq!(
                invalid.parse::<Position>(),
                Err(ParsePositionError),
                "{invalid}"
            );
        }
    }
}
