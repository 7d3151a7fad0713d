//! Hashes a row with SipHash-1-3, keyed by the length of its key.
//!
//! This is handwritten because every replica runs it on every write. A library hasher buffers input
//! between calls, which takes 50% more instructions for a small row.

/// Hashes the concatenation of `key` and `value`.
///
/// Replicas compare this hash and backups store it, so it must never change.
pub(super) fn pair_hash(key: &[u8], value: &[u8]) -> u64 {
    // SipHash's initialization constants, with the second half of its key set to zero.
    let k0 = key.len() as u64;
    let mut state = [
        k0 ^ 0x736f_6d65_7073_6575,
        0x646f_7261_6e64_6f6d,
        k0 ^ 0x6c79_6765_6e65_7261,
        0x7465_6462_7974_6573,
    ];
    // The last word holds the total length in its top byte, and any leftover input below.
    let mut last_word = ((key.len() + value.len()) as u64) << 56;

    let key_tail = absorb_words(&mut state, key);
    let mut value = value;
    if !key_tail.is_empty() {
        // Fill up the key's last word from the value.
        let (value_head, rest) = value.split_at(value.len().min(8 - key_tail.len()));
        value = rest;
        let word =
            read_partial_word(key_tail) | read_partial_word(value_head) << (8 * key_tail.len());
        if key_tail.len() + value_head.len() == 8 {
            absorb(&mut state, word)
        } else {
            last_word |= word
        }
    }
    last_word |= read_partial_word(absorb_words(&mut state, value));

    absorb(&mut state, last_word);
    state[2] ^= 0xff;
    for _ in 0..3 {
        sip_round(&mut state);
    }
    state.into_iter().fold(0, |hash, word| hash ^ word)
}

#[inline(always)]
fn absorb_words<'a>(state: &mut [u64; 4], bytes: &'a [u8]) -> &'a [u8] {
    let (words, rest) = bytes.as_chunks();
    for word in words {
        absorb(state, u64::from_le_bytes(*word));
    }
    rest
}

#[inline(always)]
fn absorb(state: &mut [u64; 4], word: u64) {
    state[3] ^= word;
    sip_round(state);
    state[0] ^= word;
}

#[inline(always)]
fn sip_round([a, b, c, d]: &mut [u64; 4]) {
    *a = a.wrapping_add(*b);
    *c = c.wrapping_add(*d);
    *b = b.rotate_left(13) ^ *a;
    *d = d.rotate_left(16) ^ *c;

    *a = a.rotate_left(32).wrapping_add(*d);
    *c = c.wrapping_add(*b);
    *b = b.rotate_left(17) ^ *c;
    *d = d.rotate_left(21) ^ *a;
    *c = c.rotate_left(32);
}

#[inline(always)]
fn read_partial_word(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .rfold(0, |word, byte| word << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use siphasher::sip::SipHasher13;

    use super::*;

    #[test]
    fn it_is_the_siphash_of_the_bytes() {
        let bytes: Vec<u8> = (0..=255).chain(0..20).collect();
        for (key_len, len) in
            (0..20).flat_map(|key_len| (key_len..bytes.len()).map(move |len| (key_len, len)))
        {
            let expected = SipHasher13::new_with_keys(key_len as u64, 0).hash(&bytes[..len]);
            assert_eq!(pair_hash(&bytes[..key_len], &bytes[key_len..len]), expected);
        }
    }
}
