use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use hovercraft_core::SessionEnd;

use super::methods::Methods;

const TIMER: &str = "timer";
const SESSION_OPENED: &str = "session_opened";
const SESSION_CLOSED: &str = "session_closed";
const SESSION_EXPIRED: &str = "session_closed(Expired)";

/// Keeps a large enum, such as one of currencies, from flooding the summary.
const SHOWN_VARIANTS_MAX: usize = 6;

/// The parts of a service that were executed. A clean run says nothing about the rest.
///
/// Displays as a list of what never succeeded, and of the parts that never ran.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exercised {
    methods: BTreeMap<String, Method>,
    /// `timer` is only listed once the service has set one.
    callbacks: BTreeMap<&'static str, bool>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Method {
    best: Reached,
    /// The variants that weren't among the arguments of any successful call.
    missing: BTreeSet<String>,
}

/// The best result of any call of a method.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reached {
    Nothing,
    /// It returned `Err`, was refused, or its reply couldn't be sent.
    Failure,
    Success,
}

impl Exercised {
    /// Describes a service with these `methods` before its first call.
    pub fn new(methods: &Methods) -> Self {
        let names = methods.table().names().iter().enumerate();
        let unused = names.map(|(index, name)| {
            let method = Method {
                best: Reached::Nothing,
                missing: methods.variants_of(index).cloned().collect(),
            };
            (name.clone(), method)
        });
        let callbacks = [SESSION_OPENED, SESSION_CLOSED, SESSION_EXPIRED];
        Self {
            methods: unused.collect(),
            callbacks: callbacks.map(|name| (name, false)).into(),
        }
    }

    /// Counts a request. `reply` is `None` if it was refused, or failed without a reply.
    pub fn on_request(&mut self, methods: &Methods, request: &[u8], reply: Option<&[u8]>) {
        let name = name_of(methods, request);
        let Some(method) = name.and_then(|name| self.methods.get_mut(name)) else {
            return;
        };
        if reply.is_none_or(|reply| methods.table().is_error(reply)) {
            method.best = method.best.max(Reached::Failure);
            return;
        }

        method.best = Reached::Success;
        if !method.missing.is_empty() {
            method.missing = &method.missing - &methods.variants_in(request);
        }
    }

    /// Notes that the service has set a timer, which should then also fire.
    pub fn on_timer_set(&mut self) {
        self.callbacks.entry(TIMER).or_default();
    }

    /// Counts a call of `timer`.
    pub fn on_timer(&mut self) {
        self.callbacks.insert(TIMER, true);
    }

    /// Counts a call of `session_opened`.
    pub fn on_session_opened(&mut self) {
        self.callbacks.insert(SESSION_OPENED, true);
    }

    /// Counts a call of `session_closed`.
    pub fn on_session_closed(&mut self, reason: SessionEnd) {
        let name = match reason {
            SessionEnd::Expired => SESSION_EXPIRED,
            _ => SESSION_CLOSED,
        };
        self.callbacks.insert(name, true);
    }

    /// Merges in the results of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (name, theirs) in &other.methods {
            let ours = self.methods.entry(name.clone());
            let ours = ours.or_insert_with(|| theirs.clone());
            ours.best = ours.best.max(theirs.best);
            ours.missing.retain(|it| theirs.missing.contains(it));
        }
        for (name, has_run) in &other.callbacks {
            *self.callbacks.entry(name).or_default() |= has_run;
        }
    }

    /// Returns the methods and callbacks that never ran.
    pub fn never_ran(&self) -> Vec<&str> {
        let methods = self.methods.iter();
        let methods = methods.filter(|(_, method)| method.best == Reached::Nothing);
        let callbacks = self.callbacks.iter().filter(|(_, has_run)| !**has_run);
        (methods.map(|(name, _)| name.as_str()))
            .chain(callbacks.map(|(name, _)| *name))
            .collect()
    }

    /// Returns the methods that were called, but always returned `Err` or failed otherwise. If a
    /// method only lacks a success with some variant, that reads `place with Kind::Limit`.
    pub fn never_succeeded(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (name, Method { best, missing }) in &self.methods {
            match best {
                Reached::Nothing => {}
                Reached::Failure => names.push(name.clone()),
                Reached::Success => {
                    let shown = missing.iter().take(SHOWN_VARIANTS_MAX);
                    names.extend(shown.map(|variant| format!("{name} with {variant}")));
                    if let more @ 1.. = missing.len().saturating_sub(SHOWN_VARIANTS_MAX) {
                        names.push(format!("{name} with {more} more"));
                    }
                }
            }
        }
        names
    }

    /// Returns whether a method or variant never succeeded, or a timer never fired. Session
    /// callbacks don't count, because the service may not implement them.
    pub fn has_gaps(&self) -> bool {
        let has_gap = |it: &Method| it.best != Reached::Success || !it.missing.is_empty();
        self.methods.values().any(has_gap) || self.callbacks.get(TIMER) == Some(&false)
    }

    /// Returns whether `request` has a method or variant that never succeeded.
    pub fn is_gap(&self, methods: &Methods, request: &[u8]) -> bool {
        let method = name_of(methods, request).and_then(|name| self.methods.get(name));
        method.is_some_and(|Method { best, missing }| {
            *best != Reached::Success || !missing.is_disjoint(&methods.variants_in(request))
        })
    }

    /// Lists what never succeeded and what never ran, or returns `None` if there is neither.
    pub fn describe_gaps(&self) -> Option<String> {
        let lists = [
            ("never succeeded", self.never_succeeded().join(", ")),
            ("never ran", self.never_ran().join(", ")),
        ];
        let lists = lists.iter().filter(|(_, names)| !names.is_empty());
        let lists = Vec::from_iter(lists.map(|(title, names)| format!("{title}: {names}")));
        (!lists.is_empty()).then(|| lists.join("; "))
    }
}

fn name_of<'a>(methods: &'a Methods, request: &[u8]) -> Option<&'a String> {
    let table = methods.table();
    Some(&table.names()[table.method_of(request)?])
}

impl fmt::Display for Exercised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.describe_gaps() {
            Some(gaps) => write!(f, "{gaps}; add runs, or generate requests that reach them"),
            None => f.write_str("every method succeeded, and every callback ran"),
        }
    }
}
