//! Attackers that spoof, change or replay packets.

mod encryption;
mod replay_attacks;
mod spoofing;
mod tampering;
