//! Undocumented behaviour of `raft` 0.7 that we rely on. See docs/internals/protocol/raft-crate.md.
//!
//! The tests use the crate directly, without our wrappers, and each comment explains the
//! consequence for our code, so a failure after an upgrade points to what needs revisiting. Two
//! properties can't be tested here: that `prost-codec` needs `protoc` to build, and the cost per
//! entry.
//!
//! Some results are surprising:
//!
//! - `raft_log.maybe_commit(k, raft_log.term(k))` *does* panic for `k` past the end of the log,
//!   because an unknown index has term 0, which matches
//!   ([`commit_by_notice_needs_a_guard_against_the_end_of_the_log`]).
//! - Only non-contiguous entries can conflict at or below the commit index
//!   ([`conflict_at_or_below_committed_panics`]). Some gaps silently corrupt the log instead of
//!   panicking ([`non_contiguous_entries_panic_or_corrupt_the_log`]).
//! - An in-flight cap of 0 doesn't silence the crate completely, since a rejection still triggers a
//!   probe ([`a_rejection_at_cap_zero_still_probes`]). Caps persist across terms
//!   ([`peers_start_a_term_in_probe_and_caps_survive_it`]).
//! - A leader may send messages before its Ready is persisted, *except* for a sole voter elected
//!   within one call ([`a_sole_voter_sends_before_its_term_is_persisted`]).
//! - `ReadOnlyOption::LeaseBased` checks the role and that the leader has committed an entry in its
//!   term, but not the quorum ([`lease_based_reads_check_only_the_role`]).

mod acknowledgements;
mod codec;
mod commit;
mod elections;
mod helpers;
mod membership;
mod persistence;
mod proposals;
mod shared_append;
mod step;
