//! Random numbers that do not come from the memory of this process. So they differ on two machines
//! that are resumed from one snapshot.

/// Returns a random number from the processor's generator, which saves a system call, or else from
/// the kernel's. Linux reseeds its generator when the hypervisor reports a resumed snapshot.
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
    u64::from_ne_bytes(hovercraft_platform::machine::random_bytes())
}

#[cfg(test)]
mod tests {
    #[test]
    fn draws_differ() {
        assert_ne!(super::draw(), super::draw());
    }
}
