//! Random bytes that do not come from the memory of this process. So they differ on two machines
//! that are resumed from one snapshot.

/// Returns unpredictable bytes of the kernel.
///
/// # Panics
/// If the system call `getrandom` is forbidden.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let (mut bytes, mut filled) = ([0_u8; N], 0);
    while filled < N {
        let rest = &mut bytes[filled..];
        // SAFETY: the pointer and the length describe `rest`, which the call may overwrite.
        let written = unsafe { libc::getrandom(rest.as_mut_ptr().cast(), rest.len(), 0) };
        filled += usize::try_from(written).unwrap_or_else(|_| {
            let error = std::io::Error::last_os_error();
            assert!(error.kind() == std::io::ErrorKind::Interrupted, "keys need the system call getrandom: {error}");
            0
        });
    }
    bytes
}

/// Returns a number of the processor's generator, which saves a system call, or else of the kernel.
/// Linux reseeds its generator when the hypervisor reports a resumed snapshot.
pub(crate) fn draw() -> u64 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("rdrand") {
        let mut number = 0;
        // SAFETY: the processor has the instruction.
        let succeeded = unsafe { std::arch::x86_64::_rdrand64_step(&mut number) } == 1;
        // After a suspend, some processors of AMD report success and return only ones.
        if succeeded && number != u64::MAX {
            return number;
        }
    }
    u64::from_ne_bytes(random_bytes())
}

#[cfg(test)]
mod tests {
    #[test]
    fn draws_differ() {
        assert_ne!(super::draw(), super::draw());
        assert_ne!(super::random_bytes::<32>(), super::random_bytes::<32>());
    }
}
