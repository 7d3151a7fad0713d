//! Attackers that spoof, modify or replay packets.

mod encryption;
mod replay_attacks;
mod spoofing;
mod tampering;
