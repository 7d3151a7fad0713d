/// Returns a random number that differs between machines resumed from the same snapshot. RDRAND
/// saves a system call, but the kernel's generator also works, because Linux reseeds it on resume.
pub(crate) fn random_u64() -> u64 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("rdrand") {
        let mut number = 0;
        // SAFETY: we just checked for the feature.
        let succeeded = unsafe { std::arch::x86_64::_rdrand64_step(&mut number) } == 1;
        // After a suspend, some AMD CPUs report success but return all ones.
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
        assert_ne!(super::random_u64(), super::random_u64());
    }
}
