//! The workload for the synthetic service.

use hovercraft::Class;
use hovercraft::service::BoxError;
use hovercraft::workload::{Part, Request, Requests, Workload, WorkloadOptions};
use hovercraft_measure::service_time::ServiceTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::synthetic;

pub(crate) struct SyntheticLoad;

impl Workload for SyntheticLoad {
    fn name(&self) -> &str {
        "synthetic"
    }

    fn about(&self) -> &str {
        "Requests that specify their own CPU time and reply size"
    }

    fn options(&self) -> &'static [&'static str] {
        &["request_size", "reply_size", "service_time", "reads"]
    }

    fn prepare(&self, options: &WorkloadOptions) -> Result<(), BoxError> {
        let min = synthetic::REQUEST_LEN;
        if options.request_size < min {
            return Err(format!(
                "--request-size is too small: a synthetic request has at least {min} bytes"
            )
            .into());
        }
        Ok(())
    }

    fn requests(&self, options: &WorkloadOptions, part: Part) -> Box<dyn Requests> {
        let rng = SmallRng::seed_from_u64(part.own_seed());
        Box::new(SyntheticRequests {
            rng,
            options: options.clone(),
            label: None,
        })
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

struct SyntheticRequests {
    rng: SmallRng,
    options: WorkloadOptions,
    label: Option<&'static str>,
}

impl Requests for SyntheticRequests {
    fn draw(&mut self) -> Request {
        let write = self.rng.random::<f64>() >= self.options.reads;
        let service_time_us = self.options.service_time.sample_us(&mut self.rng);
        self.label = self.options.service_time.class_of(service_time_us);
        let cpu_ns = (service_time_us * 1e3).round() as u32;
        let partition = self.rng.random_range(0..64);

        let request = synthetic::Request {
            write,
            partition,
            cpu_ns,
            reply_len: self.options.reply_size,
        };
        let class = if write { Class::Write } else { Class::Read };
        Request {
            class,
            body: request.encode(self.options.request_size),
            then: None,
        }
    }

    fn label(&self) -> Option<&'static str> {
        self.label
    }
}
