use std::time::{Instant, SystemTime};

#[derive(serde::Serialize, serde::Deserialize)]
struct Orders(String);

#[hovercraft::service]
impl Orders {
    pub fn place(&mut self) {
        self.0 = format!("{:?}", SystemTime::now());
    }

    fn timer(&mut self, _: u64, _: &mut hovercraft::Context<'_>) {
        #[allow(clippy::disallowed_methods)]
        let _for_the_log = Instant::now();
        let _ = std::time::Instant::now();
    }

    pub fn age(&self) -> String {
        format!("{:?}", SystemTime::now())
    }
}

fn main() {}
