//! Log time never decreases, even across leader changes (see docs/internals/protocol/sessions.md).

use hovercraft_core::LogIndex;
use hovercraft_core::log::entry::{Entry, EntryKind};
use r2p2::Instant;

use super::violation::{Result, Violation};

/// Time of the last entry that any node has executed.
#[derive(Debug, Default)]
pub struct LogTime {
    last_checked: LogIndex,
    time: Option<Instant>,
}

impl LogTime {
    /// Checks that an entry's time isn't earlier than that of any previous entry.
    pub fn check_applied(&mut self, index: LogIndex, entry: &Entry) -> Result {
        // The first entry of a term has no time.
        if index <= self.last_checked || entry.kind == EntryKind::TermStart {
            return Ok(());
        }
        self.last_checked = index;

        let known = *self.time.get_or_insert(entry.time);
        self.time = Some(entry.time.max(known));
        if entry.time < known {
            Err(Violation::LogTimeDecreases {
                index,
                found: entry.time,
                known,
            })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::write;
    use super::*;

    fn at(time: u64) -> Entry {
        Entry {
            time: Instant::from_nanos(time),
            ..write(1)
        }
    }

    #[test]
    fn equal_times_and_a_new_term_are_accepted() {
        let mut checker = LogTime::default();
        assert_eq!(checker.check_applied(1, &at(5)), Ok(()));
        assert_eq!(checker.check_applied(2, &Entry::term_start()), Ok(()));
        assert_eq!(checker.check_applied(3, &at(5)), Ok(()));
        assert_eq!(checker.check_applied(1, &at(4)), Ok(()), "a slower node");
    }

    #[test]
    fn a_decreasing_time_is_found() {
        let mut checker = LogTime::default();
        assert_eq!(checker.check_applied(1, &at(5)), Ok(()));
        let back = Violation::LogTimeDecreases {
            index: 2,
            found: Instant::from_nanos(4),
            known: Instant::from_nanos(5),
        };
        assert_eq!(checker.check_applied(2, &at(4)), Err(back));
    }
}
