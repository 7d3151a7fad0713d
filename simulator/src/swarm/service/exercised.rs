use history::subject::Exercised;

use super::executed::{Logs, Record, lock};
use super::plan::Plan;
use crate::probe::{Action, CallResult};

/// Returns the parts of the new build that the calls in `logs` have executed.
pub(crate) fn exercised_by(plan: &Plan, logs: &Logs) -> Exercised {
    let methods = plan.new.methods();
    let mut exercised = Exercised::new(methods);
    // After an interface change, the variants of earlier requests mean something else.
    let first_version = if plan.changes_interface() {
        plan.new.version()
    } else {
        0
    };

    for log in logs.all() {
        let log = lock(&log);
        if log.has_set_timer {
            exercised.on_timer_set();
        }
        for Record { call, output, .. } in log.calls.values().chain(log.reads.values().flatten()) {
            match &call.action {
                Action::Upgrade => {}
                Action::Timer(_) => exercised.on_timer(),
                Action::SessionOpened(_) => exercised.on_session_opened(),
                Action::SessionClosed(_, reason) => exercised.on_session_closed(*reason),
                Action::Write(request) | Action::Read(request) => {
                    let reply = match &output.result {
                        CallResult::Reply(reply) => Some(&reply[..]),
                        _ => None,
                    };
                    if call.context.version() >= first_version {
                        exercised.on_request(methods, request, reply);
                    }
                }
            }
        }
    }
    exercised
}
