use std::fmt;
use std::mem::{Discriminant, discriminant};

use crate::checkers::Violation;

/// The outcome of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// No failure.
    Clean,
    /// An invariant was violated.
    Safety(Violation),
    /// The system did not recover after the faults.
    Liveness(String),
    /// The run panicked.
    Panic(String),
    /// The history was too hard to check, which is neither a success nor a failure.
    Undecided(String),
}

/// Groups verdicts that probably share a cause: the same checker, or the same panic location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VerdictKind {
    /// No failure.
    Clean,
    /// A safety violation of this variant.
    Safety(Discriminant<Violation>),
    /// Any failure to recover.
    Liveness,
    /// A panic at this source location.
    Panic(String),
    /// A history was too hard to check.
    Undecided,
}

impl Verdict {
    /// Returns a one-word name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Clean => "clean",
            Self::Safety(_) => "safety",
            Self::Liveness(_) => "liveness",
            Self::Panic(_) => "panic",
            Self::Undecided(_) => "undecided",
        }
    }

    /// Returns the verdict's kind.
    pub fn kind(&self) -> VerdictKind {
        match self {
            Self::Clean => VerdictKind::Clean,
            Self::Safety(violation) => VerdictKind::Safety(discriminant(violation)),
            Self::Liveness(_) => VerdictKind::Liveness,
            // The source location comes last, in parentheses.
            Self::Panic(message) => {
                VerdictKind::Panic(message.rsplit('(').next().unwrap_or(message).to_owned())
            }
            Self::Undecided(_) => VerdictKind::Undecided,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clean => write!(f, "clean"),
            Self::Safety(violation) => write!(f, "safety violation: {violation}"),
            Self::Liveness(what) => write!(f, "liveness violation: {what}"),
            Self::Panic(message) => write!(f, "panic: {message}"),
            Self::Undecided(what) => write!(f, "undecided: {what}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_at_one_location_are_of_one_kind() {
        let kind_of = |message: &str| Verdict::Panic(message.to_owned()).kind();
        assert_eq!(
            kind_of("index 7 (of 3) (a.rs:12)"),
            kind_of("index 8 (of 3) (a.rs:12)")
        );
        assert_ne!(kind_of("index 7 (a.rs:12)"), kind_of("index 7 (a.rs:13)"));
    }

    #[test]
    fn violations_of_one_checker_are_of_one_kind() {
        let kind_of = |what: &str| {
            Verdict::Safety(Violation::InvalidReply {
                what: what.to_owned(),
            })
            .kind()
        };
        assert_eq!(kind_of("a"), kind_of("b"));
        assert_ne!(
            kind_of("a"),
            Verdict::Safety(Violation::ErrorLogged {
                what: "a".to_owned()
            })
            .kind()
        );
        assert_ne!(kind_of("a"), Verdict::Liveness("a".to_owned()).kind());
    }
}
