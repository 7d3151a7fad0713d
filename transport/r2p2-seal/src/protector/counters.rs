r2p2::counters! {
    /// Counters of a [`PacketProtector`](crate::PacketProtector).
    pub struct ProtectorCounters;

    /// Incoming packets authenticated and delivered.
    packets_opened,
    /// Outgoing packets encrypted.
    packets_sealed,
    /// Packets refused because their header or seal is missing or malformed.
    packets_refused_unsealed,
    /// Packets refused because their key is unknown.
    packets_refused_unknown_key,
    /// Packets refused because authentication failed.
    packets_refused_forged,
    /// Packets refused as actual or possible replays.
    packets_refused_copies,
    /// Packets refused because they were sealed for another address.
    packets_refused_other_receiver,
    /// Packets refused because their key has expired.
    packets_refused_expired,
    /// Packets refused because their key is meant for another kind of packet.
    packets_refused_wrong_purpose,
    /// Packets refused because too many senders were active.
    packets_refused_full,
    /// Packets refused because their sender hasn't answered a challenge yet.
    packets_refused_unproved,
    /// Packets not sent because their key is missing or may have expired, or their header is
    /// invalid or too long.
    packets_unsealable,
    /// Decryption keys derived, one for each new salt.
    keys_derived,
    /// Challenges sent.
    challenges_sent,
    /// Challenges, proofs and retransmissions dropped because their queue was full.
    control_dropped_full,
    /// Challenges answered.
    challenges_answered,
}
