//! Streams the latest result of a read, or the pages of a feed, as server-sent events.
//!
//! A stream asks for news only when its connection can take an event, so nothing is buffered. The
//! streams that are at the same point of the same read, with the same key, share one waiting read.

mod subject;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use hovercraft_commands::methods::JsonMethod;
use hovercraft_runtime::client::{Class, Waiter};
use tokio::sync::SetOnce;
use tokio::task::AbortHandle;

use self::subject::News;
pub(crate) use self::subject::Subject;
use crate::call::{Budget, Call};
use crate::caller::{Caller, KeyFile};
use crate::problem::Problem;
use crate::session::{EndReason, Session};
use crate::sse::COMMENT;
use crate::state::State;
use crate::sync::lock;

/// The client key, the method that formats the events, the request, and the id of the last event
/// unless that is part of the request.
type ReadName = (KeyFile, Option<&'static str>, Bytes, Option<String>);

/// The waiting reads that streams without a session can join.
#[derive(Default)]
pub(crate) struct SharedReads(Mutex<BTreeMap<ReadName, Weak<SharedRead>>>);

struct SharedRead {
    state: Arc<State>,
    name: ReadName,
    /// The error is the stream's last event.
    result: Arc<SetOnce<Result<Update, Bytes>>>,
    /// No stream can make the read, because one with a stalled connection isn't polled.
    task: AbortHandle,
}

#[derive(Clone)]
struct Update {
    news: News,
    /// For a value, the log index and the encoding of its reply.
    reply: Option<(u64, Bytes)>,
}

impl SharedRead {
    fn join(follower: &Follower, call: Call) -> Arc<Self> {
        let key = follower.caller.key().clone();
        let last_id = follower.last_id.clone();
        let name = (
            key,
            call.method().map(JsonMethod::name),
            call.request(),
            last_id,
        );
        let mut reads = lock(&follower.state.shared_reads().0);
        let known = reads.get(&name).and_then(Weak::upgrade);
        // A result may be old by now, if a slow stream has yet to take it.
        if let Some(read) = known.as_ref().filter(|read| !read.result.initialized()) {
            return Arc::clone(read);
        }

        let result = Arc::new(SetOnce::new());
        let reader = follower.clone();
        let cell = Arc::clone(&result);
        let task = tokio::spawn(async move { _ = cell.set(reader.wait_for_news(&call).await) });
        let read = Arc::new(Self {
            state: Arc::clone(&follower.state),
            name: name.clone(),
            result,
            task: task.abort_handle(),
        });
        reads.insert(name, Arc::downgrade(&read));
        // Dropping `known` may need the lock.
        drop(reads);
        read
    }
}

impl Drop for SharedRead {
    fn drop(&mut self) {
        self.task.abort();
        let mut reads = lock(&self.state.shared_reads().0);
        if (reads.get(&self.name)).is_some_and(|read| read.strong_count() == 0) {
            reads.remove(&self.name);
        }
    }
}

/// One stream's position.
#[derive(Clone)]
struct Follower {
    state: Arc<State>,
    caller: Caller,
    session: Option<Arc<Session>>,
    subject: Subject,
    last_id: Option<String>,
    last_reply: Option<(u64, Bytes)>,
}

type Step = Pin<Box<dyn Future<Output = Result<(Bytes, Follower), Bytes>> + Send>>;

/// The events of one stream after the first.
pub(crate) struct Watch(Step);

impl Watch {
    /// Makes the stream's own first read, which shows that the caller may see the result. Returns
    /// the first event too.
    pub(crate) async fn open(
        state: &Arc<State>,
        caller: &Caller,
        session: Option<Arc<Session>>,
        subject: Subject,
        last_id: Option<&str>,
    ) -> Result<(Bytes, Self), Problem> {
        let is_value = matches!(subject, Subject::Value(_));
        let mut follower = Follower {
            state: Arc::clone(state),
            caller: caller.clone(),
            session,
            subject,
            last_id: last_id.filter(|_| is_value).map(str::to_owned),
            last_reply: None,
        };
        let call = follower.subject.call(follower.budget())?;
        if call.class() == Class::Write {
            return Err(Problem::invalid(
                "only a read can be watched; send a write to POST /call",
            ));
        }

        // This doesn't wait, but it's paced, in case all browsers come back at once.
        let waiter = Waiter::watching(None);
        let update = follower.read(&call, &waiter).await?;
        Ok(match follower.advance(update) {
            Ok(event) => (event.unwrap_or(COMMENT), Self(Box::pin(follower.next()))),
            Err(last) => (COMMENT, Self(Box::pin(async { Err(last) }))),
        })
    }

    /// Returns the next event, or as an error the last one. This is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Bytes, Bytes> {
        let (event, follower) = self.0.as_mut().await?;
        self.0 = Box::pin(follower.next());
        Ok(event)
    }
}

impl Follower {
    fn budget(&self) -> Budget<'_> {
        Budget::new(&self.state, self.caller.key())
    }

    async fn next(mut self) -> Result<(Bytes, Self), Bytes> {
        let mut stopping = self.state.subscribe_to_shutdown();
        loop {
            let update = tokio::select! {
                update = self.next_update() => update?,
                _ = stopping.wait_for(|it| *it) => return Err(EndReason::Stopping.to_event()),
            };
            if let Some(event) = self.advance(update)? {
                return Ok((event, self));
            }
        }
    }

    async fn next_update(&self) -> Result<Update, Bytes> {
        let call = (self.subject.call(self.budget())).map_err(Problem::into_event)?;
        if self.session.is_none() {
            let shared = SharedRead::join(self, call.clone());
            let update = shared.result.wait().await.clone()?;
            // The value may have been here before, and the read may have started back then.
            let index_of = |reply: &Option<(u64, _)>| reply.as_ref().map(|(index, _)| *index);
            if index_of(&update.reply) >= index_of(&self.last_reply) {
                return Ok(update);
            }
        }
        self.wait_for_news(&call).await
    }

    async fn wait_for_news(&self, call: &Call) -> Result<Update, Bytes> {
        let waiter = match self.subject {
            Subject::Value(_) => Waiter::watching(self.last_reply.clone()),
            Subject::Feed { .. } => Waiter::series(),
        };
        loop {
            // The shared client's session may have ended during the wait. A new one either works,
            // or shows why not, such as a revoked key.
            let update = match self.read(call, &waiter).await {
                Ok(update) => update,
                Err(_) => (self.read(call, &waiter).await).map_err(Problem::into_event)?,
            };
            let is_news = match &update.news {
                News::Value(id, _) => self.last_id.as_ref() != Some(id),
                News::Page(..) | News::Last(_) => true,
                News::None => false,
            };
            let pause = waiter.take_waited().pause(is_news);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            if is_news {
                return Ok(update);
            }
        }
    }

    async fn read(&self, call: &Call, waiter: &Waiter) -> Result<Update, Problem> {
        let reply = match &self.session {
            Some(session) => waiter.clone().drive(session.call(call)).await?,
            None => {
                let client = (self.state.shared_client(&self.caller))
                    .map_err(|error| Problem::from_connect_error(&error))?;
                waiter.clone().drive(call.send(&client)).await?
            }
        };

        let mut last_reply = match self.subject {
            Subject::Value(_) => waiter.next().last_reply,
            Subject::Feed { .. } => None,
        };
        if let Some((_, body)) = &mut last_reply {
            *body = self.budget().charge(body.to_vec())?;
        }
        Ok(Update {
            news: self.subject.news(self.budget(), call, reply)?,
            reply: last_reply,
        })
    }

    /// Returns the event to send, if any, or as an error the last one.
    fn advance(&mut self, update: Update) -> Result<Option<Bytes>, Bytes> {
        self.last_reply = update.reply;
        match update.news {
            News::Value(id, event) => {
                let is_new = self.last_id.as_ref() != Some(&id);
                self.last_id = Some(id);
                Ok(is_new.then_some(event))
            }
            News::Page(cursor, event) => {
                self.subject.seek(cursor);
                Ok(Some(event))
            }
            News::None => Ok(None),
            News::Last(event) => Err(event),
        }
    }
}
