//! The workload of the synthetic service.

use std::sync::OnceLock;

use hovercraft::Class;
use hovercraft::service::BoxError;
use hovercraft::workload::{Part, Request, Requests, Workload, WorkloadOptions};
use hovercraft_measure::service_time::ServiceTime;
use hovercraft_platform::thread;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::synthetic;

/// Requests that define their own computing time and reply size.
pub(crate) struct SyntheticLoad;

impl Workload for SyntheticLoad {
    fn name(&self) -> &str {
        "synthetic"
    }

    fn about(&self) -> &str {
        "Requests that define their own computing time and reply size"
    }

    fn options(&self) -> &'static [&'static str] {
        &["request_size", "reply_size", "service_time", "reads"]
    }

    fn prepare(&self, options: &WorkloadOptions) -> Result<(), BoxError> {
        let least = synthetic::REQUEST_LEN;
        if options.request_size < least {
            return Err(format!("--request-size is too small: a synthetic request has at least {least} bytes").into());
        }
        // Measured now, while the machine has nothing else to do.
        units_per_us();
        Ok(())
    }

    fn requests(&self, options: &WorkloadOptions, part: Part) -> Box<dyn Requests> {
        let rng = SmallRng::seed_from_u64(part.own_seed());
        Box::new(Synthetic { rng, options: options.clone(), units_per_us: units_per_us(), label: None })
    }

    fn describe(&self, options: &WorkloadOptions) -> String {
        let time = match options.service_time {
            ServiceTime::Fixed { us } => format!("{us} µs"),
            ServiceTime::Exponential { us } => format!("{us} µs (exponential)"),
            ServiceTime::Bimodal { us, long_us, share } => {
                format!("{us} µs, {:.1} % of them {long_us} µs", share * 100.0)
            }
        };
        let request = options.request_size;
        let reply = options.reply_size;
        let reads = options.reads * 100.0;
        format!("synthetic, {time}, {request} B requests, {reply} B replies, {reads:.0} % reads")
    }
}

/// Requests to the service [`synthetic`].
struct Synthetic {
    rng: SmallRng,
    options: WorkloadOptions,
    /// Steps of computation per microsecond; see [`units_per_us`].
    units_per_us: f64,
    label: Option<&'static str>,
}

impl Requests for Synthetic {
    fn draw(&mut self) -> Request {
        let write = self.rng.random::<f64>() >= self.options.reads;
        let us = self.options.service_time.draw(&mut self.rng);
        self.label = self.options.service_time.class_of(us);
        let spin = (us * self.units_per_us) as u32;
        let partition = self.rng.random_range(0..64);
        let request = synthetic::Request { write, partition, spin, reply_len: self.options.reply_size };
        let class = if write { Class::Write } else { Class::Read };
        Request { class, body: request.encode(self.options.request_size), then: None }
    }

    fn label(&self) -> Option<&'static str> {
        self.label
    }
}

/// Number of steps of [`synthetic::spin`] that this machine executes per microsecond. The fastest
/// of several attempts counts, because other processes may interrupt the slower ones.
fn units_per_us() -> f64 {
    const UNITS: u32 = 500_000;
    static MEASURED: OnceLock<f64> = OnceLock::new();
    let time = || {
        let before = thread::own_time();
        std::hint::black_box(synthetic::spin(UNITS));
        (thread::own_time() - before).as_secs_f64() * 1e6
    };
    *MEASURED.get_or_init(|| {
        let fastest = (0..10).map(|_| time()).fold(f64::MAX, f64::min);
        f64::from(UNITS) / fastest.max(1.0)
    })
}
