//! Undocumented behaviour of the `raft` crate 0.7 on which our code relies
//! (docs/internals/protocol/raft-crate.md`).
//!
//! Every test uses the crate itself, not our wrappers. When an upgrade of the crate changes its
//! behaviour, the failing test shows which rule of our code depends on it. The doc comments say
//! what the behaviour means for our code. Two properties cannot be tested here: that `prost-codec`
//! needs `protoc` to build, and the cost per entry.
//!
//! Some results contradict what one would expect:
//!
//! - `raft_log.maybe_commit(k, raft_log.term(k))` *does* panic for `k` beyond the log. An unknown
//!   index has term 0, and 0 equals 0
//!   ([`commit_by_notice_needs_a_guard_against_the_end_of_the_log`]).
//! - Only entries that are not contiguous can cause a conflict at or below the commit index
//!   ([`conflict_at_or_below_committed_panics`]). Not every gap panics: some corrupt the log
//!   silently ([`non_contiguous_entries_panic_or_corrupt_the_log`]).
//! - A cap of 0 messages in flight does not silence the crate completely. A rejection still makes
//!   it probe ([`a_rejection_at_cap_zero_still_probes`]). A cap stays in force in later terms
//!   ([`peers_start_a_term_in_probe_and_caps_survive_it`]).
//! - A leader may send messages before its Ready is persisted, *except* for a sole voter that was
//!   elected within one call ([`a_sole_voter_sends_before_its_term_is_persisted`]).
//! - `ReadOnlyOption::LeaseBased` checks the role, and that the leader has committed an entry in
//!   its term, but no quorum ([`lease_based_reads_check_only_the_role`]).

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
