//! A recorded version and its file format.
//!
//! ```text
//! format 2
//! descriptor {"name":"book","version":1,…}
//! 1 0.004s open 1 alice
//! 2 0.019s write 1 00016103 # Add { item: "a", count: 3 }
//!   reply 0003 # Left(3)
//!   set 7 0.519s
//! snapshot # Book({"a": 3})
//!   state 0001016103
//!   pending 7 0.519s
//! end
//! ```
//!
//! Each step has a log index, a log time and a call, followed by its indented [`Fact`]s. Anything
//! after `#` is a comment and is never compared. A new session names its client's key, followed by
//! `operator` if it has those rights. From version 2 on, a line such as `upgrade 1` may precede the
//! end, with the facts of a [`Switch`].
//!
//! These files live in users' repositories for years. Any change to their meaning, including to
//! [`TrialCall::context`], [`fingerprint`] or the fields of [`Descriptor`], needs a new [`Format`]
//! and a reader for the old one.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use history::subject::NamedKey;
use hovercraft_core::service::{AgreedClock, Descriptor, SessionEnd, Timeline, UnixTime};
use hovercraft_core::{ClientId, QueryContext};
use r2p2::Instant;

use crate::output::{from_hex, to_hex};
use crate::replica::{Call, Snapshot};

const CLOCK_START: UnixTime = UnixTime::from_nanos(1_767_225_600 * NANOS_PER_SECOND);

const FIRST_UNNAMED_KEY: u64 = 1000;

const OPERATOR: &str = "operator";

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Snapshot bytes per line, and the largest reply that's written in full rather than hashed.
const LINE_BYTES: usize = 40;

const SESSION_ENDS: [(SessionEnd, &str); 3] = [
    (SessionEnd::Closed, "close"),
    (SessionEnd::Expired, "expire"),
    (SessionEnd::Evicted, "evict"),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    /// A client's id implies its key, and calls follow the rules of a cluster in format 1.
    First = 1,
    /// Keys have names, and calls follow the rules of a cluster in format 2.
    Second = 2,
}

#[derive(Clone, Debug)]
pub(super) struct Recording {
    pub(super) format: Format,
    pub(super) descriptor: Descriptor,
    /// The history from the initial state. Never empty.
    pub(super) parts: Vec<Part>,
    pub(super) switches: Vec<Switch>,
}

/// The recorded effects of switching to this version at the end of an earlier recording's history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Switch {
    pub(super) from: u32,
    pub(super) facts: Vec<Fact>,
}

/// Consecutive calls and the snapshot that follows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Part {
    pub(super) steps: Vec<TrialCall>,
    pub(super) snapshot: Snapshot,
    pub(super) text: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TrialCall {
    pub(super) format: Format,
    /// Also determines the call's token and seed.
    pub(super) index: u64,
    pub(super) now: Instant,
    /// `None` for timers and session callbacks.
    pub(super) client: Option<ClientId>,
    /// The key of `client`, or of the session that is opened. `None` in format 1.
    pub(super) key: Option<NamedKey>,
    pub(super) call: Call,
    pub(super) text: String,
    pub(super) facts: Vec<Fact>,
}

/// One result of a call: a reply, an event, a timer change, a panic, or the state after a switch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Fact {
    /// What a replay compares, such as `reply 0003`.
    pub(super) exact: String,
    /// An optional human-readable form, such as `Left(3)`.
    pub(super) text: String,
}

impl TrialCall {
    /// Returns the call's context under the active `version`.
    pub(super) fn context(&self, version: u32) -> QueryContext {
        let context = context_at(self.format, self.index, self.now, version);
        let Some(client) = self.client else {
            return context;
        };

        let (key, is_operator) = match &self.key {
            Some(key) => (key.number(), key.is_operator()),
            None => (FIRST_UNNAMED_KEY + client.0 % 4, client.0 % 2 == 1),
        };
        let context = context.with_client(client).with_client_key(key);
        if is_operator {
            context.with_operator_rights()
        } else {
            context
        }
    }

    pub(super) fn title(&self) -> String {
        let call = match &self.call {
            Call::Write(_) => format!("the write {}", self.text),
            Call::Read(_) => format!("the read {}", self.text),
            Call::Timer(id) => format!("timer {id}"),
            Call::SessionOpened(client) => format!("the new session of {client}"),
            Call::SessionClosed(client, _) => format!("the end of the session of {client}"),
        };
        format!("step {}, {call}", self.index)
    }

    /// Parses a step's first line: index, time, kind, client or timer id, and any request or key.
    /// `keys` has the key of each earlier session.
    fn parse(
        format: Format,
        words: &[&str],
        text: &str,
        keys: &mut BTreeMap<u64, NamedKey>,
    ) -> Option<Self> {
        let [index, now, kind, number, rest @ ..] = words else {
            return None;
        };
        let number: u64 = number.parse().ok()?;
        let (client, call) = match (*kind, rest) {
            ("write", [request]) => (Some(ClientId(number)), Call::Write(parse_bytes(request)?)),
            ("read", [request]) => (Some(ClientId(number)), Call::Read(parse_bytes(request)?)),
            ("timer", []) => (None, Call::Timer(number)),
            ("open", _) => (None, Call::SessionOpened(ClientId(number))),
            (kind, []) => {
                let (end, _) = SESSION_ENDS.iter().find(|(_, word)| *word == kind)?;
                (None, Call::SessionClosed(ClientId(number), *end))
            }
            _ => return None,
        };

        let key = match (format, &call, rest) {
            (Format::Second, Call::Write(_) | Call::Read(_), _) => Some(keys.get(&number)?.clone()),
            (Format::Second, Call::SessionOpened(_), [name] | [name, OPERATOR]) => {
                let key = NamedKey::new(name, rest.len() == 2);
                keys.insert(number, key.clone());
                Some(key)
            }
            (Format::First, Call::SessionOpened(_), []) => None,
            (_, Call::SessionOpened(_), _) => return None,
            _ => None,
        };

        let index = index.parse().ok()?;
        let now = parse_time(now)?;
        Some(Self {
            format,
            index,
            now,
            client,
            key,
            call,
            text: text.to_owned(),
            facts: Vec::new(),
        })
    }
}

fn context_at(format: Format, index: u64, now: Instant, version: u32) -> QueryContext {
    let context = match format {
        // The later rules would change the bytes of a recorded NaN.
        Format::First => QueryContext::at(index).in_format_1(),
        Format::Second => QueryContext::at(index),
    };
    context
        .with_time(now)
        .with_version(version)
        .with_seed(hash(&index.to_le_bytes()))
        .with_clock(AgreedClock {
            zero: CLOCK_START,
            floor: CLOCK_START,
        })
        .with_timeline(Timeline::default().next(1, Instant::ZERO, CLOCK_START))
}

impl fmt::Display for TrialCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sender = self.client.map_or(0, |client| client.0);
        let call = match &self.call {
            Call::Write(request) => format!("write {sender} {}", format_bytes(request)),
            Call::Read(request) => format!("read {sender} {}", format_bytes(request)),
            Call::Timer(id) => format!("timer {id}"),
            Call::SessionOpened(ClientId(id)) => match &self.key {
                Some(key) if key.is_operator() => format!("open {id} {} {OPERATOR}", key.name()),
                Some(key) => format!("open {id} {}", key.name()),
                None => format!("open {id}"),
            },
            Call::SessionClosed(client, end) => {
                let (_, word) = SESSION_ENDS
                    .iter()
                    .find(|(reason, _)| reason == end)
                    .ok_or(fmt::Error)?;
                format!("{word} {}", client.0)
            }
        };

        write_line(
            f,
            &format!("{} {} {call}", self.index, format_time(self.now)),
            &self.text,
        )?;
        for fact in &self.facts {
            write_line(f, &format!("  {}", fact.exact), &fact.text)?;
        }
        Ok(())
    }
}

impl Recording {
    pub(super) fn upgrade_context(&self, version: u32) -> QueryContext {
        match self.parts.iter().flat_map(|part| &part.steps).next_back() {
            Some(last) => context_at(self.format, last.index.saturating_add(1), last.now, version),
            None => context_at(self.format, 1, Instant::ZERO, version),
        }
    }

    /// Counts the recorded calls by kind.
    pub(super) fn summary(&self) -> String {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for step in self.parts.iter().flat_map(|part| &part.steps) {
            let names_variant = step.text.starts_with(char::is_alphabetic)
                && !self.descriptor.request_variants().is_empty();
            let name = match step.call {
                Call::Write(_) | Call::Read(_) if names_variant => {
                    step.text.split([' ', '(']).next().unwrap_or_default()
                }
                Call::Write(_) => "writes",
                Call::Read(_) => "reads",
                Call::Timer(_) => "timers",
                Call::SessionOpened(_) => "sessions",
                Call::SessionClosed(..) => continue,
            };
            *counts.entry(name).or_default() += 1;
        }

        let counts: Vec<String> = counts
            .iter()
            .map(|(name, count)| format!("{count} {name}"))
            .collect();
        format!("the history has {}", counts.join(", "))
    }
}

impl fmt::Display for Recording {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Written by the command `record`, and replayed by `hovercraft::check_versions`. Do \
             not edit."
        )?;
        writeln!(
            f,
            "# Keep this file while a cluster or a backup has this version."
        )?;
        writeln!(f, "format {}\n", self.format as u8)?;

        for text in self.descriptor.to_string().lines() {
            writeln!(f, "{}", format!("# {text}").trim_end())?;
        }
        // JSON keeps the names as text, so that `hovercraft new` can replace them.
        let descriptor = serde_json::to_string(&self.descriptor).map_err(|_| fmt::Error)?;
        writeln!(f, "descriptor {descriptor}")?;

        for part in &self.parts {
            writeln!(f)?;
            for step in &part.steps {
                write!(f, "{step}")?;
            }

            write_line(f, "\nsnapshot", &part.text)?;
            for chunk in part.snapshot.state.chunks(LINE_BYTES) {
                writeln!(f, "  state {}", to_hex(chunk))?;
            }
            for (at, id) in part.snapshot.timers.iter() {
                writeln!(f, "  pending {id} {}", format_time(at))?;
            }
        }

        for switch in &self.switches {
            writeln!(f, "\nupgrade {}", switch.from)?;
            for fact in &switch.facts {
                write_line(f, &format!("  {}", fact.exact), &fact.text)?;
            }
        }
        writeln!(f, "\nend")
    }
}

impl FromStr for Recording {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_content =
            |(_, line): &(usize, &str)| !line.trim().is_empty() && !line.starts_with('#');
        let mut lines = (1..).zip(text.lines()).filter(is_content);

        let format = lines
            .next()
            .and_then(|(_, line)| line.strip_prefix("format "));
        let format = match format {
            Some("1") => Format::First,
            Some("2") => Format::Second,
            Some(other) => {
                return Err(format!(
                    "it has format {other}, but this version of HovercRaft reads formats 1 and 2"
                ));
            }
            None => return Err("it does not begin with its format".to_owned()),
        };

        let json = lines
            .next()
            .and_then(|(_, line)| line.strip_prefix("descriptor "));
        let descriptor = json
            .and_then(|json| serde_json::from_str(json).ok())
            .ok_or("its descriptor is malformed")?;

        let mut reader = BodyParser::default();
        for (number, line) in lines {
            reader
                .read_line(format, line)
                .ok_or_else(|| format!("line {number} is malformed"))?;
        }
        if !reader.has_ended {
            return Err("it is truncated".to_owned());
        }
        Ok(Self {
            format,
            descriptor,
            parts: reader.parts,
            switches: reader.switches,
        })
    }
}

#[derive(Default)]
struct BodyParser {
    parts: Vec<Part>,
    steps: Vec<TrialCall>,
    switches: Vec<Switch>,
    keys: BTreeMap<u64, NamedKey>,
    has_ended: bool,
}

impl BodyParser {
    /// Parses one line into the current step or part.
    ///
    /// Returns `None` if the line is malformed or out of place.
    fn read_line(&mut self, format: Format, line: &str) -> Option<()> {
        if self.has_ended {
            return None;
        }

        let (exact, text) = line.split_once(" # ").unwrap_or((line, ""));
        let words: Vec<&str> = exact.split_whitespace().collect();
        match words[..] {
            ["snapshot"] => {
                let steps = std::mem::take(&mut self.steps);
                self.parts.push(Part {
                    steps,
                    snapshot: Snapshot::default(),
                    text: text.to_owned(),
                });
            }
            ["state", chunk] => {
                let snapshot = &mut self.parts.last_mut()?.snapshot;
                snapshot.state.extend(parse_bytes(chunk)?);
            }
            ["pending", id, at] => {
                let snapshot = &mut self.parts.last_mut()?.snapshot;
                snapshot
                    .timers
                    .set(id.parse().ok()?, parse_time(at)?)
                    .ok()?;
            }
            ["end"] if self.steps.is_empty() && !self.parts.is_empty() => self.has_ended = true,
            ["upgrade", from] if self.steps.is_empty() => self.switches.push(Switch {
                from: from.parse().ok()?,
                facts: Vec::new(),
            }),
            _ if line.starts_with(' ') => {
                let facts = match self.steps.last_mut() {
                    Some(step) => &mut step.facts,
                    None => &mut self.switches.last_mut()?.facts,
                };
                facts.push(Fact {
                    exact: words.join(" "),
                    text: text.to_owned(),
                });
            }
            _ => self
                .steps
                .push(TrialCall::parse(format, &words, text, &mut self.keys)?),
        }
        Some(())
    }
}

fn write_line(f: &mut fmt::Formatter<'_>, exact: &str, text: &str) -> fmt::Result {
    if text.is_empty() {
        writeln!(f, "{exact}")
    } else {
        writeln!(f, "{exact} # {}", text.replace('\n', " "))
    }
}

/// Identifies a reply or event in one word: its bytes if it's small, or its length and hash.
pub(super) fn fingerprint(value: &[u8]) -> String {
    if value.len() <= LINE_BYTES {
        format_bytes(value)
    } else {
        format!("{}:{:016x}", value.len(), hash(value))
    }
}

/// Computes the FNV-1a hash. Recordings depend on it never changing, which rules out the protocol's
/// own hashes.
fn hash(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;

    bytes.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}

fn format_bytes(value: &[u8]) -> String {
    if value.is_empty() {
        "-".to_owned()
    } else {
        to_hex(value)
    }
}

fn parse_bytes(word: &str) -> Option<Vec<u8>> {
    if word == "-" {
        Some(Vec::new())
    } else {
        from_hex(word).ok()
    }
}

pub(super) fn format_time(at: Instant) -> String {
    let text = format!(
        "{}.{:09}",
        at.as_nanos() / NANOS_PER_SECOND,
        at.as_nanos() % NANOS_PER_SECOND
    );
    format!("{}s", text.trim_end_matches('0').trim_end_matches('.'))
}

fn parse_time(word: &str) -> Option<Instant> {
    let number = word.strip_suffix('s')?;
    let (seconds, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() > 9 {
        return None;
    }
    let nanos = format!("{seconds}{fraction:0<9}").parse().ok()?;
    Some(Instant::from_nanos(nanos))
}
