//! Prints replayed writes, callbacks and changes as lines of JSON.

use std::fmt::Display;
use std::io::Write as _;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use hovercraft_archive::{Executed, Observer};
use hovercraft_config::text;
use hovercraft_core::applier::{Committed, Effect};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::service::trail::{Callback, Trigger};
use hovercraft_core::service::{Descriptor, Reply, is_alarm_timer};
use hovercraft_core::{ClientId, ClusterId, LogIndex, Membership, Revocation, Settings, UnixTime};
use serde_json::{Value, json};

use super::Filter;
use crate::any_app::AnyApp;
use crate::audit::Auditor;
use crate::output::{has_stdout_failed, say_bytes};

/// Writes a one-line JSON object, keeping the field order and accepting preformatted values.
struct JsonLine<'a>(&'a mut Vec<u8>);

impl<'a> JsonLine<'a> {
    fn start(buffer: &'a mut Vec<u8>, cluster: ClusterId, executed: &Executed<'_>) -> Self {
        _ = write!(buffer, r#"{{"cluster":"{cluster}""#);
        let mut line = Self(buffer);
        line.json_field("entry", executed.operation.index);
        line.json_field("time", json!(executed.time));
        line
    }

    fn json_field(&mut self, name: &str, json: impl Display) {
        _ = write!(self.0, r#","{name}":{json}"#);
    }

    fn string_field(&mut self, name: &str, text: &str) {
        self.json_field(name, Value::from(text));
    }

    fn end_with_events(mut self, events: &[(ClientId, Bytes)], auditor: &Auditor) {
        if !events.is_empty() {
            self.json_field("events", auditor.format_events(events));
        }
        self.0.extend_from_slice(b"}\n");
    }
}

pub(super) struct Printer<'a> {
    app: &'a AnyApp,
    /// Replaced whenever the replay reaches a settings entry, which may change the active version.
    auditor: Auditor,
    cluster: ClusterId,
    filter: &'a Filter,
    lines: Vec<u8>,
    stop: &'a AtomicBool,
}

impl<'a> Printer<'a> {
    pub(super) fn new(
        (app, active): (&'a AnyApp, &Descriptor),
        cluster: ClusterId,
        filter: &'a Filter,
        stop: &'a AtomicBool,
    ) -> Self {
        Self {
            app,
            auditor: app.auditor(active),
            cluster,
            filter,
            lines: Vec::new(),
            stop,
        }
    }

    fn print_write(&mut self, executed: &Executed<'_>) {
        let Executed {
            operation,
            effect,
            reply,
            ..
        } = *executed;
        let request = self.auditor.format_request(&operation.body);

        let mut line = JsonLine::start(&mut self.lines, self.cluster, executed);
        line.json_field("key", operation.entry.request.key);
        line.string_field("from", &operation.entry.request.client.to_string());
        line.string_field("effect", effect_name(effect, reply));
        if let Some(key) = &request.idempotency_key {
            line.string_field("idempotency_key", key);
        }
        line.json_field("request", request.json);

        // For any other effect, `reply` is left over from an earlier operation.
        if matches!(effect, Effect::Wrote | Effect::Refused | Effect::Skipped) {
            if reply.failed() || reply.refused() {
                line.string_field("error", &String::from_utf8_lossy(reply.as_bytes()));
            } else {
                line.json_field("reply", self.auditor.format_reply(reply.as_bytes()));
            }
        }
        if let Some(session) = operation
            .entry
            .request
            .session
            .filter(|_| self.filter.has_effects)
        {
            line.json_field("client", session.client);
        }
        line.end_with_events(&executed.trail.events, &self.auditor);
    }

    fn print_callback(&mut self, executed: &Executed<'_>, callback: &Callback) {
        let Callback {
            alarms,
            failed_alarm,
            events,
            has_failed,
            ..
        } = callback;
        let effect = match callback.trigger {
            // The timer behind the alarms also fires for one that was moved or cancelled.
            Trigger::Timer(id, _) if is_alarm_timer(id) => {
                if alarms.is_empty() && failed_alarm.is_none() && events.is_empty() && !has_failed {
                    return;
                }
                "alarms"
            }
            Trigger::Timer(..) => "timer",
            Trigger::SessionOpened(_) => "session_opened",
            Trigger::SessionClosed(..) => "session_closed",
        };

        let mut line = JsonLine::start(&mut self.lines, self.cluster, executed);
        line.string_field("effect", effect);
        match callback.trigger {
            Trigger::Timer(id, partition) => {
                if is_alarm_timer(id) {
                    let format = |(key, at): &(String, UnixTime)| {
                        format!(r#"{{"key":{key},"at":{}}}"#, json!(at))
                    };
                    let alarms = Vec::from_iter(alarms.iter().map(format));
                    line.json_field("alarms", format_args!("[{}]", alarms.join(",")));
                    if let Some(alarm) = failed_alarm {
                        line.json_field("failed_alarm", format(alarm));
                    }
                } else {
                    line.json_field("timer", id);
                }
                if let Some(partition) = partition {
                    line.json_field("partition", partition);
                }
            }
            Trigger::SessionOpened(ClientId(client)) => line.json_field("client", client),
            Trigger::SessionClosed(ClientId(client), reason) => {
                line.json_field("client", client);
                line.json_field("reason", json!(reason));
            }
        }
        if *has_failed {
            line.string_field(
                "error",
                "the call failed and was undone; it runs again later",
            );
        }
        line.end_with_events(events, &self.auditor);
    }

    fn print_change(&mut self, executed: &Executed<'_>, name: &str, value: &Value) {
        let mut line = JsonLine::start(&mut self.lines, self.cluster, executed);
        line.string_field("effect", name);
        line.json_field(name, value);
        line.end_with_events(&executed.trail.events, &self.auditor);
    }

    pub(super) fn flush(&mut self) {
        if !self.lines.is_empty() {
            say_bytes(text::escape_output(&self.lines).as_bytes());
            self.lines.clear();
        }
    }
}

impl Observer for Printer<'_> {
    fn wants_trail(&self) -> bool {
        self.filter.has_effects
    }

    fn executed(&mut self, executed: &Executed<'_>) {
        const CHECKED: &str = "the replay already parsed this entry";

        let Committed { entry, body, .. } = executed.operation;
        // Callbacks have no key. Those of a request's entry are for sessions that ended before it.
        let prints_callbacks = self.filter.client_key.is_none() && self.filter.accepts(executed);
        for callback in executed.trail.callbacks.iter().filter(|_| prints_callbacks) {
            self.print_callback(executed, callback);
        }

        match entry.kind {
            EntryKind::Request if !entry.read_only && self.filter.accepts(executed) => {
                self.print_write(executed)
            }
            EntryKind::Settings => {
                let settings = Settings::parse(body).expect(CHECKED);
                self.auditor = self.app.auditor(&settings.service);
                if self.filter.accepts(executed) {
                    self.print_change(executed, "settings", &settings_json(&settings));
                }
            }
            EntryKind::Membership if self.filter.accepts(executed) => {
                let membership = Membership::parse(body).expect(CHECKED);
                self.print_change(executed, "members", &members_json(&membership));
            }
            _ => {}
        }
    }

    fn progress(&mut self, _: LogIndex) -> ControlFlow<()> {
        self.flush();
        let is_stopped = self.stop.load(Ordering::Relaxed) || has_stdout_failed();
        if is_stopped {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

fn effect_name(effect: Effect, reply: &Reply) -> &'static str {
    match effect {
        // The applier called the service, but the service didn't execute the request.
        Effect::Wrote if reply.is_repeated() => "duplicate",
        Effect::Wrote if reply.refused() => "refused",
        Effect::Wrote => "wrote",
        Effect::Duplicate => "duplicate",
        Effect::Refused => "refused",
        Effect::Expired => "expired",
        Effect::Skipped => "skipped",
        _ => "ignored",
    }
}

fn settings_json(settings: &Settings) -> Value {
    let mut object = json!({
        "version": settings.service_version(),
        "format": settings.service.format().number(),
        "upgrade_held": settings.is_upgrade_held,
        "quota": settings.table_quota().bytes(),
        "revoked": Vec::from_iter(settings.revoked.iter().map(Revocation::key)),
        "skipped": settings.skipped.keys().collect::<Vec<_>>(),
    });

    for (name, value) in settings.values() {
        // The seed would let a reader predict the service's random numbers.
        if name != "seed" {
            object[name] = value.into();
        }
    }
    object
}

fn members_json(membership: &Membership) -> Value {
    let members = membership.members.iter().map(|(id, member)| {
        json!({
            "node": id.node().0,
            "role": member.role.name(),
            "requests": member.addresses.requests.to_string(),
        })
    });
    members.collect()
}

#[cfg(test)]
mod tests {
    use hovercraft_core::service::{Effects, IntoStateMachine as _, encode, with_key};
    use hovercraft_core::{Class, Context, QueryContext, Service, StateMachine as _};
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    struct Sum(u32);

    impl Service for Sum {
        type Request = u32;
        type Reply = u32;
        type Event = ();

        fn classify(_: &u32) -> Class {
            Class::Write
        }

        fn apply(&mut self, amount: u32, _: &mut Context<'_>) -> u32 {
            self.0 += amount;
            self.0
        }

        fn query(&self, _: u32, _: &QueryContext) -> u32 {
            self.0
        }
    }

    #[test]
    fn a_write_that_the_service_has_not_executed_is_not_reported_as_written() {
        let mut sum = Sum::default().into_state_machine();
        let mut effect_of = |amount: u32, key: &str| {
            let mut effects = Effects::default();
            let mut reply = Reply::new(1000);
            let request = with_key(&encode(&amount), key);
            sum.apply(
                &request,
                &mut Context::new(QueryContext::at(1), &mut effects),
                &mut reply,
            );
            effect_name(Effect::Wrote, &reply)
        };
        assert_eq!(effect_of(3, "a"), "wrote");
        assert_eq!(effect_of(3, "a"), "duplicate");
        assert_eq!(effect_of(4, "a"), "refused");
        assert_eq!(effect_of(3, "b"), "wrote");
    }
}
