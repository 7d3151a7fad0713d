//! A service that works only with the resource that its `prepare` hook acquires.

use std::process::ExitCode;

use bytes::Bytes;
use hovercraft::service::{BoxError, Reply, StateMachine};
use hovercraft::{App, Class, Context, QueryContext};

#[derive(Default)]
struct Meter {
    total: u64,
    /// Stands for an external engine.
    measure: Option<fn(&[u8]) -> usize>,
}

impl StateMachine for Meter {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.total += self.measure.expect("`prepare` has run")(request) as u64;
        self.query(request, context, reply);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(&self.snapshot());
    }

    fn snapshot(&self) -> Vec<u8> {
        self.total.to_le_bytes().into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.total = u64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
}

pub(super) fn main() -> ExitCode {
    App::new("jobs", Meter::default)
        .prepare(|meter, _| {
            if std::env::var_os("JOBS_WITHOUT_ENGINE").is_some() {
                return Err("the engine isn't installed".into());
            }
            meter.measure = Some(<[u8]>::len);
            Ok(())
        })
        .run()
}
