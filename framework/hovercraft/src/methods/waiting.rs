use hovercraft_core::Service;
use hovercraft_runtime::client::Waiter;

use super::Channel;
use crate::{CallError, pause};

/// A channel whose reads return once they have news, or else after about a second.
///
/// A read has no news if it calls [`wait_for`](crate::QueryContext::wait_for), or if all the
/// [feeds](crate::Feed) that it reads are at their heads. Any other read returns at once.
///
/// Where no node can hold the read, such as behind a gateway, it returns after 100 ms whatever its
/// result, so a loop around it polls. On a [`Harness`](crate::testing::Harness), it returns at
/// once.
#[derive(Clone, Debug)]
pub struct Waiting<C>(C);

impl<C> Waiting<C> {
    /// Wraps `channel`. The generated clients do this in their `waiting` method.
    pub fn new(channel: C) -> Self {
        Self(channel)
    }
}

impl<S: Service, C: Channel<S>> Channel<S> for Waiting<C> {
    fn send(&mut self, key: Option<&str>, request: &S::Request) -> Result<S::Reply, CallError> {
        let waiter = Waiter::once();
        let reply = waiter.scope(|| self.0.send(key, request))?;
        pause::block(waiter.take_waited().pause(true));
        Ok(reply)
    }
}

#[cfg(feature = "tokio")]
impl<S: Service<Reply: Send>, C: super::AsyncChannel<S>> super::AsyncChannel<S> for Waiting<C> {
    fn send(
        &self,
        key: Option<&str>,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S, C> {
        let waiter = Waiter::once();
        let call = waiter.scope(|| self.0.send(key, request));
        async move {
            let reply = waiter.clone().drive(call).await?;
            pause::sleep(waiter.take_waited().pause(true)).await;
            Ok(reply)
        }
    }
}
