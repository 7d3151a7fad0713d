use std::fmt;
use std::mem::{Discriminant, discriminant};

use crate::checkers::Violation;

/// Enough words to tell the checks apart, and too few to reach most of their details.
const CAUSE_WORDS_MAX: usize = 16;

/// The outcome of a run.
///
/// A run is judged twice: on safety and recovery, and on its bounds for speed and traffic. This is
/// the first of those verdicts unless that is clean. See docs/internals/simulation.md#two-verdicts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// No failure.
    Clean,
    /// An invariant was violated.
    Safety(Violation),
    /// The system did not recover after the faults: something stalled, leaked or never went quiet.
    Liveness(String),
    /// The run panicked.
    Panic(String),
    /// The history was too hard to check, which is neither a success nor a failure.
    Undecided(String),
    /// The system was safe and recovered, but missed a bound on speed or traffic.
    MissedBound(String),
}

/// Groups verdicts that probably share a cause: the same check, or the same panic location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VerdictKind {
    /// No failure.
    Clean,
    /// A safety violation of this variant.
    Safety(Discriminant<Violation>),
    /// A failure to recover with this [cause](Verdict::cause).
    Liveness(String),
    /// A panic at this source location.
    Panic(String),
    /// A history was too hard to check.
    Undecided,
    /// A missed bound with this [cause](Verdict::cause).
    MissedBound(String),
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
            Self::MissedBound(_) => "bound",
        }
    }

    /// Returns the verdict's kind.
    pub fn kind(&self) -> VerdictKind {
        match self {
            Self::Clean => VerdictKind::Clean,
            Self::Safety(violation) => VerdictKind::Safety(discriminant(violation)),
            Self::Liveness(_) => VerdictKind::Liveness(self.cause()),
            Self::Panic(_) => VerdictKind::Panic(self.cause()),
            Self::Undecided(_) => VerdictKind::Undecided,
            Self::MissedBound(_) => VerdictKind::MissedBound(self.cause()),
        }
    }

    /// Returns a short text that is equal for runs that failed the same check in the same way.
    ///
    /// It's the location of a panic, and otherwise the start of the message without its values,
    /// such as `after #, # operations have not ended`.
    pub fn cause(&self) -> String {
        match self {
            Self::Clean => String::new(),
            Self::Safety(violation) => without_values(&violation.to_string()),
            Self::Liveness(what) | Self::MissedBound(what) => without_values(what),
            // The source location comes last, in parentheses.
            Self::Panic(message) => {
                let location = message.rsplit('(').next().unwrap_or(message);
                location.trim_end_matches(')').to_owned()
            }
            Self::Undecided(_) => "the history is too complex to check".to_owned(),
        }
    }
}

/// Returns the first clause of `message` without anything in brackets, and with `#` for each word
/// that contains a digit.
fn without_values(message: &str) -> String {
    let mut depth = 0_usize;
    let mut clause = String::new();
    for character in message.chars() {
        match character {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            _ if depth > 0 => {}
            ';' | '\n' => break,
            _ => clause.push(character),
        }
    }

    let mask = |word: &str| {
        let value = word.trim_end_matches([',', ':']);
        if value.contains(|character: char| character.is_ascii_digit()) {
            format!("#{}", &word[value.len()..])
        } else {
            word.to_owned()
        }
    };
    let words = clause.split_whitespace().take(CAUSE_WORDS_MAX);
    words.map(mask).collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clean => write!(f, "clean"),
            Self::Safety(violation) => write!(f, "safety violation: {violation}"),
            Self::Liveness(what) => write!(f, "liveness violation: {what}"),
            Self::Panic(message) => write!(f, "panic: {message}"),
            Self::Undecided(what) => write!(f, "undecided: {what}"),
            Self::MissedBound(what) => write!(f, "missed bound: {what}"),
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
    fn stalls_are_of_one_kind_if_only_their_values_differ() {
        let stall = |what: &str| Verdict::Liveness(what.to_owned());
        let behind = stall("after 60s, n1 has applied only 3 (log [1; 4]) entries; n2 is ready");
        assert_eq!(behind.cause(), "after #, # has applied only # entries");
        assert_eq!(
            behind.kind(),
            stall("after 60s, n3 has applied only 70 (none) entries").kind()
        );
        assert_ne!(behind.kind(), stall("after 60s, there is no leader").kind());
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
