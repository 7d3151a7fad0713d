use r2p2::Instant;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    pub(crate) reason: &'static str,
}

impl Deadline {
    pub(crate) const NEVER: Self = Self {
        at: Instant::FAR_FUTURE,
        reason: "nothing",
    };

    #[must_use]
    pub(crate) fn or_earlier(self, timer: Option<Instant>, reason: &'static str) -> Self {
        match timer {
            Some(at) if at < self.at => Self { at, reason },
            _ => self,
        }
    }
}
