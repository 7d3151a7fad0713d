//! Counters of a protector.

r2p2::counters! {
    /// Counters of the layer that encrypts and authenticates packets. They count packets unless
    /// stated otherwise.
    pub struct ProtectorCounters;

    /// Incoming packets that were authenticated and passed on to the caller.
    packets_opened,
    /// Outgoing packets that were encrypted and authenticated.
    packets_sealed,
    /// Packets refused because their header is invalid, or their authentication data (the seal) is
    /// missing or malformed.
    packets_refused_unsealed,
    /// Packets refused because they name a cryptographic key that this process does not accept.
    packets_refused_unknown_key,
    /// Packets refused because their authentication tag is not valid under the key that they name.
    packets_refused_forged,
    /// Packets refused as duplicates or replays, or because this process cannot rule out that they
    /// are.
    packets_refused_copies,
    /// Packets refused because they were meant for an address that does not belong to this process.
    packets_refused_other_receiver,
    /// Packets under an expired key.
    packets_refused_expired,
    /// Packets refused because their key is meant for another kind of packet.
    packets_refused_wrong_purpose,
    /// Packets refused because too many senders were active.
    packets_refused_full,
    /// Packets refused because their sender has not answered a challenge correctly yet. The
    /// challenge proves that the sender is active, or that it receives packets at its address.
    packets_refused_unproved,
    /// Packets not sent, because this process has no key for them, or their header is invalid or
    /// too long.
    packets_unsealable,
    /// Decryption keys derived for other senders. A sender's packets carry a salt, and each new
    /// salt needs a new key.
    keys_derived,
    /// Challenges sent.
    challenges_sent,
    /// Challenges, responses to them, and retransmitted requests or announcements that were dropped
    /// because their send queue was full.
    control_dropped_full,
    /// Challenges answered.
    challenges_answered,
}
