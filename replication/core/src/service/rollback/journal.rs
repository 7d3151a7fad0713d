//! The calls that have succeeded since the base, with all that it takes to repeat them.

use r2p2::Instant;

use crate::service::codec::decode_request;
use crate::service::timers::SavedTimer;
use crate::service::{
    Caller, ClientId, Context, Effects, QueryContext, Service, SessionEnd, Timers,
};

/// A call that may change a service. `R` stands for a write's encoded request.
#[derive(Clone, Copy, Debug)]
pub(in crate::service) enum Call<R> {
    Write(R),
    Timer(u64),
    SessionOpened(ClientId),
    SessionClosed(ClientId, SessionEnd),
}

impl<R> Call<R> {
    #[inline]
    fn map<T>(self, convert: impl FnOnce(R) -> T) -> Call<T> {
        match self {
            Self::Write(request) => Call::Write(convert(request)),
            Self::Timer(id) => Call::Timer(id),
            Self::SessionOpened(client) => Call::SessionOpened(client),
            Self::SessionClosed(client, reason) => Call::SessionClosed(client, reason),
        }
    }
}

impl Call<&[u8]> {
    /// Executes the call, and returns the reply if it is a write.
    pub(in crate::service) fn execute<S: Service>(
        self,
        service: &mut S,
        context: &mut Context<'_>,
    ) -> Option<S::Reply> {
        let context = &mut context.with_events();
        match self {
            Self::Write(request) => {
                let (request, _) = decode_request(request).expect("it has been decoded before");
                return Some(service.apply(request, context));
            }
            Self::Timer(id) => service.timer(id, context),
            Self::SessionOpened(client) => service.session_opened(client, context),
            Self::SessionClosed(client, reason) => service.session_closed(client, reason, context),
        }
        None
    }
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    entries: Vec<Entry>,
    requests: Vec<u8>,
    /// The rest of a context rarely changes, so it is stored with the first entry that has it.
    contexts: Vec<(usize, QueryContext)>,
    /// Recording what a call saw of the timers spares us from rolling all of them back.
    timers: Vec<SeenTimer>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    index: u64,
    now: Instant,
    caller: Caller,
    /// Holds the length of the request.
    call: Call<u32>,
}

#[derive(Debug)]
struct SeenTimer {
    entry: usize,
    /// How many more timers could be set when the call began.
    room: usize,
    timer: SavedTimer,
}

impl Journal {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps the buffers unless they have grown beyond `capacity_max` bytes.
    pub(super) fn clear(&mut self, capacity_max: usize) {
        if self.bytes > capacity_max {
            *self = Self::default();
        }
        self.entries.clear();
        self.requests.clear();
        self.contexts.clear();
        self.timers.clear();
        self.bytes = 0;
    }

    #[inline(always)]
    pub(super) fn push(
        &mut self,
        call: Call<&[u8]>,
        context: &QueryContext,
        (timers, room): (&[SavedTimer], usize),
    ) {
        let number = self.entries.len();
        let entry = Entry {
            index: context.index,
            now: context.now,
            caller: context.caller,
            call: call.map(|request| {
                self.requests.extend_from_slice(request);
                self.bytes += request.len();
                request.len() as u32
            }),
        };

        let last = self.contexts.last();
        if last.is_none_or(|(_, last)| entry.context_from(last) != *context) {
            self.contexts.push((number, *context));
            self.bytes += size_of::<(usize, QueryContext)>();
        }
        for &timer in timers {
            self.timers.push(SeenTimer {
                entry: number,
                room,
                timer,
            });
            self.bytes += size_of::<SeenTimer>();
        }
        self.entries.push(entry);
        self.bytes += size_of::<Entry>();
    }

    /// Passes each call to `repeat`, with a context whose timers and events lead nowhere.
    pub(super) fn replay(&self, mut repeat: impl FnMut(Call<&[u8]>, &mut Context<'_>)) {
        let mut requests = &self.requests[..];
        let mut contexts = &self.contexts[..];
        let mut timers = &self.timers[..];
        let mut effects = Effects::default();

        for (number, entry) in self.entries.iter().enumerate() {
            if contexts.get(1).is_some_and(|(first, _)| *first == number) {
                contexts = &contexts[1..];
            }
            let count = timers.iter().take_while(|it| it.entry == number).count();
            let seen;
            (seen, timers) = timers.split_at(count);

            let room = seen.first().map_or(0, |it| it.room);
            effects.timers = Timers::as_seen(seen.iter().map(|it| it.timer), room);
            effects.messages.clear();

            let call = entry.call.map(|len| {
                let request = requests.split_off(..len as usize);
                request.expect("each request was stored")
            });
            let context = entry.context_from(&contexts[0].1);
            repeat(call, &mut Context::new(context, &mut effects));
        }
    }
}

impl Entry {
    #[inline]
    fn context_from(&self, rest: &QueryContext) -> QueryContext {
        QueryContext {
            index: self.index,
            now: self.now,
            caller: self.caller,
            ..*rest
        }
    }
}
