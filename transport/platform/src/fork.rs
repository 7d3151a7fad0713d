//! Detects, without a system call, that a value was inherited through `fork`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The current process's generation, or 0 until it has needed one. A fork resets it in the child.
static GENERATION: LazyLock<&AtomicU64> = LazyLock::new(|| {
    extern "C" fn reset() {
        // Not through `GENERATION`, which another thread may have been initializing.
        PLAIN_WORD.store(0, Ordering::Relaxed);
    }

    word_wiped_on_fork().unwrap_or_else(|| {
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        let result = unsafe { libc::pthread_atfork(None, None, Some(reset)) };
        assert!(
            result == 0,
            "cannot register a fork handler: error {result}"
        );
        &PLAIN_WORD
    })
});

static PLAIN_WORD: AtomicU64 = AtomicU64::new(0);

/// A child inherits this counter, so its generation is higher than those of all its ancestors.
/// Pids wouldn't do, because they are reused, and repeat across namespaces.
static LAST_GENERATION: AtomicU64 = AtomicU64::new(0);

/// Unlike a fork handler, this also catches forks that bypass the C library.
fn word_wiped_on_fork() -> Option<&'static AtomicU64> {
    prefer_linux!(process::word_wiped_on_fork());
    None
}

/// The process in which a value was created.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    current: &'static AtomicU64,
    generation: u64,
}

impl Origin {
    /// Returns the current process.
    pub fn here() -> Self {
        let current = *GENERATION;
        let unused = LAST_GENERATION.fetch_add(1, Ordering::Relaxed) + 1;
        let generation = current
            .compare_exchange(0, unused, Ordering::Relaxed, Ordering::Relaxed)
            .err()
            .unwrap_or(unused);
        Self {
            current,
            generation,
        }
    }

    /// Returns whether the current process is a forked descendant of this one.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.current.load(Ordering::Relaxed) != self.generation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds_in_child(check: impl FnOnce() -> bool) -> bool {
        let mut status = -1;
        // SAFETY: the child only uses atomics and makes system calls before it exits.
        unsafe {
            match libc::fork() {
                0 => libc::_exit((!check()).into()),
                child => libc::waitpid(child, &raw mut status, 0),
            };
        }
        status == 0
    }

    #[test]
    fn children_and_grandchildren_know_what_they_have_inherited() {
        let parent = Origin::here();
        assert!(holds_in_child(|| {
            let was_inherited = parent.is_inherited();
            let child = Origin::here();
            let in_grandchild = || {
                let own = Origin::here();
                parent.is_inherited() && child.is_inherited() && !own.is_inherited()
            };
            was_inherited && holds_in_child(in_grandchild) && !child.is_inherited()
        }));
        assert!(!Origin::here().is_inherited() && !parent.is_inherited());
    }
}
