//! A service with methods and access checks.

use std::collections::BTreeSet;

use hovercraft::{ClientId, Context, SessionEnd, Table, client_key_of};
use serde::{Deserialize, Serialize};
use simulator::check::{Check, Valuewise};
use simulator::rand::RngExt;
use simulator::swarm::Report;
use simulator::{Simulation, check};

#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
enum Mistake {
    #[default]
    None,
    PanicsForTenant,
    PanicsAtExpiry,
    CountsBeforeFailing,
    ReplacesTableBeforeFailing,
}

#[derive(Default, Serialize, Deserialize)]
struct Jobs {
    mistake: Mistake,
    tenants: BTreeSet<u64>,
    sizes: Table<u64, u64>,
    submitted: u64,
}

#[hovercraft::service]
impl Jobs {
    pub fn grant(&mut self, tenant: u64, context: &mut Context<'_>) -> Result<(), String> {
        if !context.is_operator() {
            return Err("forbidden".to_owned());
        }
        self.tenants.insert(tenant);
        Ok(())
    }

    pub fn submit(&mut self, size: u64, context: &mut Context<'_>) -> Result<u64, String> {
        match self.mistake {
            Mistake::CountsBeforeFailing => self.submitted += 1,
            Mistake::ReplacesTableBeforeFailing => self.sizes = Table::new(),
            _ => {}
        }
        let key = context.client_key().expect("every client has a key");
        if !self.tenants.contains(&key) {
            return Err("forbidden".to_owned());
        }

        assert!(self.mistake != Mistake::PanicsForTenant, "planted");
        self.sizes.put(&(self.submitted % 8), &size);
        assert!(size < 100, "a key's number was passed as a size");
        self.submitted += size;
        Ok(self.submitted)
    }

    pub fn assert_caller(&mut self, name: &str, is_operator: bool, context: &mut Context<'_>) {
        // The default generator's arguments are random.
        if let Some(name) = name.strip_prefix("key ") {
            assert_eq!(context.client_key(), Some(client_key_of(name)));
            assert_eq!(context.is_operator(), is_operator);
        }
    }

    fn session_closed(&mut self, _: ClientId, reason: SessionEnd, _: &mut Context<'_>) {
        assert!(self.mistake != Mistake::PanicsAtExpiry || reason != SessionEnd::Expired);
    }
}

fn new_jobs(mistake: Mistake) -> Jobs {
    Jobs {
        mistake,
        ..Jobs::default()
    }
}

fn jobs(mistake: Mistake) -> Check<Jobs, Valuewise> {
    check(move || new_jobs(mistake))
}

/// Runs a cluster whose options have neither faults nor seals.
fn quiet_run(check: Check<Jobs, Valuewise>) -> Report {
    let simulation = Simulation::from(check);
    let case =
        "--seed 1 --mode hovercraft --without all --faults none --with clients=5,operations=60";
    simulation.run(&simulation.parse(case).unwrap())
}

#[test]
fn the_service_sees_the_keys_that_generators_see() {
    let check = || {
        jobs(Mistake::None)
            .key_names(&["mailer", "billing"])
            .requests(|rng, client| {
                let name = client.key_name();
                assert_eq!(name, ["admin", "mailer", "billing"][client.number() % 3]);
                assert_eq!(client.key(), client_key_of(name));
                assert_eq!(client.is_operator(), name == "admin");
                match rng.random_range(0..3) {
                    0 => JobsRequest::grant(client.random_key(rng)),
                    1 => JobsRequest::submit(1),
                    _ => JobsRequest::assert_caller(&format!("key {name}"), client.is_operator()),
                }
            })
    };
    check().runs(prerequisites::sample_size(30, 3));

    let report = quiet_run(check());
    assert!(!report.has_failed(), "{}", report.verdict);
    assert!(!report.exercised.has_gaps(), "{}", report.exercised);
}

#[test]
fn default_requests_get_past_an_access_check_in_a_walk() {
    let failure = jobs(Mistake::PanicsForTenant).find(5).expect("it panics");
    let calls = failure.calls.iter();
    let calls: Vec<_> = calls.filter(|line| line.contains(" -> ")).collect();
    let [grant, submit] = calls[..] else {
        panic!("{failure}")
    };

    assert!(
        failure.runs == 0 && failure.to_string().contains("planted"),
        "{failure}"
    );
    assert!(
        grant.starts_with("grant(tenant: client_key_of(") && grant.ends_with("(admin) -> Ok(())"),
        "{failure}"
    );
    assert!(
        submit.starts_with("submit(size: ") && submit.ends_with("-> panics"),
        "{failure}"
    );
}

#[test]
fn default_requests_get_past_an_access_check_in_a_cluster() {
    let report = quiet_run(jobs(Mistake::PanicsForTenant));
    assert!(
        report.verdict.to_string().contains("planted"),
        "{}",
        report.verdict
    );
}

#[test]
fn default_requests_pass_no_key_as_a_quantity() {
    jobs(Mistake::None).walks(100).runs(0);
}

#[test]
fn a_walk_lets_sessions_expire() {
    let failure = jobs(Mistake::PanicsAtExpiry)
        .walks(100)
        .find(0)
        .expect("it panics");
    let last = failure.calls.last().expect("there are calls");
    assert!(last.ends_with("closed: Expired -> panics"), "{failure}");
}

#[test]
fn the_summary_names_a_method_that_never_succeeded() {
    let report = quiet_run(jobs(Mistake::PanicsForTenant).requests(|rng, _| {
        if rng.random() {
            JobsRequest::grant(7)
        } else {
            JobsRequest::submit(1)
        }
    }));

    let summary = report.exercised.to_string();
    assert!(
        !report.has_failed() && report.exercised.has_gaps(),
        "{}",
        report.verdict
    );
    assert!(
        summary.starts_with("never succeeded: submit; never ran: assert_caller"),
        "{summary}"
    );
}

#[test]
fn a_method_may_change_a_field_or_replace_a_table_before_it_returns_err() {
    for mistake in [
        Mistake::CountsBeforeFailing,
        Mistake::ReplacesTableBeforeFailing,
    ] {
        assert!(jobs(mistake).walks(20).find(0).is_none());
    }
}
