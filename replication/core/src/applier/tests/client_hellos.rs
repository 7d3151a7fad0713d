//! Client compatibility, at session start and across upgrades.

use serde::{Deserialize, Serialize};

use super::*;
use crate::applier::writes::control::explain_rejection;
use crate::log::entry::Credential;
use crate::reasons::READ_ONLY_KEY;
use crate::service::{ClientHello, Migration, Service, SessionEnd, Typed, decode, encode};

/// Declares a version of a service that records its sessions. `Tell` sends each of them an event,
/// and `Sessions` is the only read.
macro_rules! version {
    ($module:ident, $version:expr, [$($variant:ident),*], $migration:expr) => {
        mod $module {
            use super::*;

            /// Each session that was opened (`true`) or closed.
            #[derive(Default, Serialize, Deserialize)]
            pub(super) struct Greeter(pub(super) Vec<(u64, bool)>);

            #[derive(Serialize, Deserialize)]
            pub(super) enum Request {
                $($variant),*
            }

            impl Service for Greeter {
                type Request = Request;
                type Reply = Vec<(u64, bool)>;
                type Event = u8;

                const VERSION: u32 = $version;

                fn classify(request: &Request) -> Class {
                    match request {
                        Request::Sessions => Class::Read,
                        _ => Class::Write,
                    }
                }

                fn apply(&mut self, _: Request, context: &mut Context<'_, u8>) -> Self::Reply {
                    for (client, _) in &self.0 {
                        context.send(ClientId(*client), &7);
                    }
                    self.0.clone()
                }

                fn query(&self, _: Request, _: &QueryContext) -> Self::Reply {
                    self.0.clone()
                }

                fn session_opened(&mut self, client: ClientId, _: &mut Context<'_, u8>) {
                    self.0.push((client.0, true));
                }

                fn session_closed(
                    &mut self,
                    client: ClientId,
                    _: SessionEnd,
                    _: &mut Context<'_, u8>,
                ) {
                    self.0.push((client.0, false));
                }

                fn migration() -> Option<Migration<Self>> {
                    $migration
                }
            }
        }
    };
}

version!(first, 1, [Tell, Sessions], None);
version!(extended, 2, [Tell, Sessions, Shout], None);
version!(further, 3, [Tell, Sessions, Shout, Whisper], None);
version!(
    swapped,
    2,
    [Sessions, Tell],
    Some(Migration::new(first::Greeter::default, |old| Greeter(
        old.0
    )))
);

const NAME: &str = "greeter";

fn of<S: Service>() -> Bytes {
    ClientHello::of::<S>().unwrap().emit()
}

fn named(name: &str) -> Bytes {
    ClientHello::default().named(name).emit()
}

impl Group {
    /// Two nodes built from `S`, with version `first` active.
    fn running<S: Service + Default>() -> Self {
        let nodes = [1, 2]
            .map(|node| Applier::new(Typed::<S>::default(), config(node)))
            .into();
        let mut group = Self {
            nodes,
            ..Self::new()
        };
        group.change_to::<first::Greeter>();
        group
    }

    fn change_to<S: Service>(&mut self) {
        let service = Arc::clone(<Typed<S> as StateMachine>::versions(NAME).unwrap().own());
        let settings = Settings {
            cluster: ClusterId::UNKNOWN.complete_with(1),
            service,
            ..self.config.settings.clone()
        }
        .emit();
        self.apply((Entry::settings(settings.len(), self.time), settings));
    }

    /// Opens a session, returning its id and the reply body.
    fn introduce(&mut self, client_hello: Bytes) -> (u64, String) {
        let (mut entry, _) = self.open_entry(1, self.index);
        entry.request.body_len = client_hello.len() as u32;
        let reply = only(self.apply((entry, client_hello)).1);
        (self.index, String::from_utf8(reply.body).unwrap())
    }

    /// A one-byte operation that the leader classified as `class`.
    fn operation(
        &self,
        (session, seq): (u64, u64),
        class: Class,
        request: &impl Serialize,
    ) -> (Entry, Bytes) {
        let (entry, _) = self.request(1, Some((session, seq, 1)), "?");
        let read_only = class == Class::Read;
        (Entry { read_only, ..entry }, encode(request))
    }

    /// Sends a write and returns the status of its reply.
    fn status_of(&mut self, session: u64) -> Option<ReplyStatus> {
        let (_, packets) = self.apply(self.operation((session, self.index), Class::Write, &0_u8));
        packets
            .into_iter()
            .find(|packet| packet.kind == MessageType::Response)
            .unwrap()
            .extensions
            .status
    }

    /// The session callbacks that the service has seen.
    fn seen(&mut self, request: &impl Serialize) -> Vec<(u64, bool)> {
        let (entry, _) = self.request(1, None, "?");
        let entry = Entry {
            read_only: true,
            ..entry
        };
        let (_, packets) = self.apply((entry, encode(request)));
        decode(&only(packets).body).unwrap()
    }
}

#[test]
fn an_incompatible_client_is_refused_and_told_the_difference() {
    let mut group = Group::running::<first::Greeter>();
    for (client_hello, difference) in [
        (named("kv"), "`kv`"),
        (of::<swapped::Greeter>(), "Sessions"),
        (Bytes::from_static(b"junk"), "malformed"),
    ] {
        let (session, rejection) = group.introduce(client_hello);
        let (effects, packets) = group.apply(group.operation((session, 1), Class::Write, &0_u8));
        let reply = only(packets);
        assert_eq!(
            (effects, reply.extensions.status),
            (vec![Effect::Refused; 2], Some(ReplyStatus::Refused))
        );
        let reason = String::from_utf8(reply.body).unwrap();
        assert!(
            reason.contains("version 1 of the service `greeter`"),
            "{reason}"
        );
        assert!(
            rejection.starts_with(&reason) && rejection.contains(difference),
            "{rejection}"
        );
    }

    for client_hello in [
        Bytes::new(),
        named(NAME),
        of::<first::Greeter>(),
        of::<extended::Greeter>(),
    ] {
        let (session, rejection) = group.introduce(client_hello);
        assert_eq!((rejection.as_str(), group.status_of(session)), ("", None));
    }

    let counters = group.nodes[1].counters();
    assert_eq!(counters.sessions_of_other_services, 3);
    assert_eq!(counters.requests_refused, 3);
}

#[test]
fn the_reply_to_a_client_hello_is_not_much_longer_than_it() {
    let mut group = Group::running::<first::Greeter>();
    let active = &group.nodes[0].settings().service;
    assert_eq!(explain_rejection(4, &"d".repeat(999), active).len(), 260);
    assert!(
        [4, 5]
            .iter()
            .all(|len| { explain_rejection(*len, &"ä".repeat(999), active).ends_with('ä') })
    );
    assert!(group.introduce(named("kv")).1.ends_with("`kv`"));
}

#[test]
fn the_service_sees_a_session_only_once_its_client_is_compatible() {
    let mut group = Group::running::<swapped::Greeter>();
    let [new, foreign] =
        [of::<swapped::Greeter>(), named("kv")].map(|client| group.introduce(client).0);
    assert_eq!(group.seen(&first::Request::Sessions), []);

    // The active version decodes these bytes as a read.
    let write =
        |group: &Group, seq, class| group.operation((new, seq), class, &swapped::Request::Tell);
    let refusal = only(group.apply(write(&group, 1, Class::Read)).1);

    // The verdicts survive a snapshot.
    let snapshot = group.nodes[0].snapshot();
    group.nodes[1] = Applier::new(Typed::<swapped::Greeter>::default(), config(2));
    group.nodes[1].restore(&mut &snapshot[..]).unwrap();

    group.change_to::<swapped::Greeter>();
    assert_eq!(group.seen(&swapped::Request::Sessions), [(new, true)]);
    let (effects, packets) = group.apply(write(&group, 1, Class::Write));
    assert_eq!(
        (effects, only(packets).body),
        (vec![Effect::Duplicate; 2], refusal.body)
    );
    assert_eq!(
        group.apply(write(&group, 2, Class::Write)).0,
        [Effect::Wrote; 2]
    );
    assert_eq!(group.status_of(foreign), Some(ReplyStatus::Refused));
    assert_eq!(
        group.nodes[0].replicated.digest(),
        group.nodes[1].replicated.digest()
    );
}

#[test]
fn appended_variants_end_only_the_sessions_that_cannot_be_judged() {
    let mut group = Group::running::<extended::Greeter>();
    let clients = [
        named(NAME),
        of::<first::Greeter>(),
        of::<extended::Greeter>(),
        of::<further::Greeter>(),
    ];
    let sessions = clients.map(|client| group.introduce(client).0);
    group.change_to::<extended::Greeter>();
    assert_eq!(
        sessions.map(|session| group.status_of(session)),
        [None, None, None, Some(ReplyStatus::Expired)]
    );
    assert_eq!(
        group.seen(&extended::Request::Sessions)[4..],
        [(sessions[3], false)]
    );
}

#[test]
fn an_outdated_client_misses_events_and_ends_as_usual() {
    let mut group = Group::running::<swapped::Greeter>();
    let [old, new] =
        [of::<first::Greeter>(), of::<swapped::Greeter>()].map(|client| group.introduce(client).0);
    group.change_to::<swapped::Greeter>();
    assert_eq!(group.status_of(old), Some(ReplyStatus::Refused));

    let (_, packets) =
        group.apply(group.operation((new, 1), Class::Write, &swapped::Request::Tell));
    let messages = packets
        .iter()
        .filter(|packet| packet.kind == MessageType::Event);
    let messages: Vec<_> = messages
        .map(|event| {
            (
                event.extensions.session.unwrap().client,
                event.extensions.status,
            )
        })
        .collect();
    assert_eq!(messages, [(old, Some(ReplyStatus::ReplyGone)), (new, None)]);

    group.time += group.config.settings.sessions.session_expiry;
    assert_eq!(
        group.seen(&swapped::Request::Sessions),
        [(old, true), (new, true), (old, false), (new, false)]
    );
}

#[test]
fn a_refusal_for_a_missing_permission_is_kept_as_the_reply() {
    let mut group = Group::running::<extended::Greeter>();
    // The first client's request is a write in every version. The second's could be a newer read.
    for (client, is_certain) in [
        (of::<first::Greeter>(), true),
        (of::<extended::Greeter>(), false),
    ] {
        let session = group.introduce(client).0;
        let (write, body) = group.operation((session, 1), Class::Write, &first::Request::Tell);
        let forbidden = Entry {
            request: RequestHead {
                credential: Credential::new(1, 0),
                ..write.request
            },
            ..write
        };
        let (effects, packets) = group.apply((forbidden, body.clone()));
        let reason = only(packets).body;
        assert_eq!(
            (effects, reason.starts_with(READ_ONLY_KEY.as_bytes())),
            (vec![Effect::Refused; 2], is_certain)
        );

        // The key has since been granted write permission.
        let reply = only(group.apply((write, body)).1);
        assert_eq!(
            (reply.extensions.status, reply.body),
            (Some(ReplyStatus::Refused), reason)
        );
    }
    assert_eq!(group.nodes[1].counters().writes_forbidden, 2);
}
