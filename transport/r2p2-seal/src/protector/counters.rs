//! Counters of a protector.

r2p2::counters! {
    /// Counters of a protector, in packets unless stated otherwise.
    pub struct ProtectorCounters;

    /// Packets opened.
    packets_opened,
    /// Packets sealed.
    packets_sealed,
    /// Packets without a seal, or with an incomplete one.
    packets_refused_unsealed,
    /// Packets under a key that this process does not accept.
    packets_refused_unknown_key,
    /// Packets whose sender does not own the key that they name.
    packets_refused_forged,
    /// Copies of packets that were opened before.
    packets_refused_copies,
    /// Packets that were sent to another address than one of this process.
    packets_refused_other_receiver,
    /// Packets under an expired key.
    packets_refused_expired,
    /// Packets under a key that is for other packets.
    packets_refused_wrong_purpose,
    /// Packets refused because too many senders were active.
    packets_refused_full,
    /// Packets whose sender has to prove that it is active, or that it receives packets at its
    /// address.
    packets_refused_unproved,
    /// Packets not sent, because this process has no key for them.
    packets_unsealable,
    /// Keys derived for the salts of other senders.
    keys_derived,
    /// Challenges sent.
    challenges_sent,
    /// Challenges, proofs and retransmitted requests dropped because too many were waiting.
    control_dropped_full,
    /// Challenges answered.
    challenges_answered,
}
