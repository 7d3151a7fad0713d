//! Everything between two processes: encryption, NATs, the faulty network and attackers.

mod eavesdropper;
pub(super) mod handle;
pub(super) mod imposter;
pub(super) mod nat;
mod outside;
pub(super) mod path;
pub(super) mod seals;
mod strays;
pub(super) mod traffic;
pub(super) mod transit;
