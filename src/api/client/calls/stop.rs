//! Both sides of a stop: the request that an instance should end, and the holder's wait for it.

use portwarden_proto::v1::stop_request::Kind;
use portwarden_proto::{methods, v1};

use crate::{Client, ClientError, Filter, Result};

impl Client {
    /// Asks the instance of an allocation to end. Its holder ends it and releases the allocation;
    /// this method does not wait for that.
    ///
    /// The response has no allocation if there was none.
    ///
    /// # Errors
    ///
    /// `TOKEN` if the allocation has another token, or a [common error](Client#common-errors).
    pub async fn stop(&self, name: &str, token: u64, reason: &str) -> Result<v1::StopResponse> {
        self.stop_as(Kind::Instance, name, token, reason).await
    }

    /// Like [`Client::stop`], for a server that will not restart. Its slot keeps no place, even if
    /// the allocation has already ended.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::stop`].
    pub async fn stop_for_good(
        &self,
        name: &str,
        token: u64,
        reason: &str,
    ) -> Result<v1::StopResponse> {
        self.stop_with(v1::StopRequest { for_good: true, ..request(name, token, reason) }).await
    }

    /// Like [`Client::stop`], for a whole array or for an eviction.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::stop`].
    pub async fn stop_as(
        &self,
        kind: Kind,
        name: &str,
        token: u64,
        reason: &str,
    ) -> Result<v1::StopResponse> {
        self.stop_with(v1::StopRequest { kind: kind.into(), ..request(name, token, reason) }).await
    }

    /// Like [`Client::stop`], with full control over the request. Without a token, it can only end
    /// the place that a slot has kept, and is never retried.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::stop`].
    pub async fn stop_with(&self, request: v1::StopRequest) -> Result<v1::StopResponse> {
        let method = if request.token == 0 { methods::END_PLACE } else { methods::STOP };
        self.call(method, request).await
    }

    /// Takes an instance out of service discovery for good, without asking it to end.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the allocation has ended, `TOKEN` if it has another token, or a [common
    /// error](Client#common-errors).
    pub async fn unlist(&self, name: &str, token: u64, reason: &str) -> Result<v1::StopResponse> {
        self.call(methods::UNLIST, request(name, token, reason)).await
    }

    /// Waits until the instance of an allocation should end. Returns the stop mark, or `None` if
    /// the allocation no longer exists. The holder then ends the instance, within the `grace_ms` of
    /// the mark if it has one, and releases the allocation.
    ///
    /// The wait continues while the cluster is unavailable. The caller may drop the future.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] if the cluster refuses to list or watch the allocation, for example
    /// because the access token was revoked.
    pub async fn wait_for_stop(&self, held: &v1::Allocation) -> Result<Option<v1::Stop>> {
        let (worker, name_prefix) = (held.worker.clone(), held.name.clone());
        let mut follow = self.follow(Filter { worker, name_prefix, ..Filter::default() });
        loop {
            match follow.next().await {
                Ok(_) => {}
                Err(ClientError::Unavailable { .. }) => {
                    tokio::time::sleep(self.jitter(self.shared.attempt_timeout)).await;
                    continue;
                }
                Err(error) => return Err(error),
            }
            match follow.allocations().get(&held.name).filter(|found| found.uid == held.uid) {
                Some(found) if found.request_to_end().is_none() => {}
                found => return Ok(found.and_then(|found| found.stop.clone())),
            }
        }
    }
}

fn request(name: &str, token: u64, reason: &str) -> v1::StopRequest {
    v1::StopRequest { name: name.into(), token, reason: reason.into(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use portwarden_grpc::testing::{TestNode, claim};

    use super::*;
    use crate::Options;

    #[tokio::test]
    async fn holder_sees_the_stop_of_its_own_allocation_and_its_end() {
        let address = TestNode::start().await.listen().await;
        let client = Client::connect(vec![address], Options::default()).unwrap();
        let held = client.allocate(vec![claim("web")]).await.unwrap().allocations.remove(0);
        let other = client.allocate(vec![claim("web-2")]).await.unwrap().allocations.remove(0);
        let stops = async {
            client.stop(&other.name, other.token, "not this one").await.unwrap();
            client.stop(&held.name, held.token, "maintenance").await.unwrap();
        };
        let (stop, ()) = tokio::join!(client.wait_for_stop(&held), stops);
        assert_eq!(stop.unwrap().unwrap().reason, "maintenance");
        client.release(&held.name, held.token).await.unwrap();
        assert_eq!(client.wait_for_stop(&held).await.unwrap(), None);
    }

    #[tokio::test]
    async fn watch_shows_an_update_and_the_end_and_ticks_only_on_request() {
        let address = TestNode::start().await.listen().await;
        let client = Client::connect(vec![address], Options::default()).unwrap();
        let claims = vec![claim("job")];
        let request = v1::AllocateRequest { claims, time_ms: 3_600_000, ..Default::default() };
        let held = client.submit(request).await.unwrap().allocations.remove(0);
        assert_eq!(held.remaining_ms, Some(3_600_000));
        let second = Some(std::time::Duration::from_secs(1));
        client.update("job", held.token, second, None).await.unwrap();
        let stop = client.wait_for_stop(&held).await.unwrap().unwrap();
        assert_eq!((stop.cause(), stop.grace_ms), (v1::stop::Cause::Expired, 300_000));

        for ticks in [false, true] {
            let from_revision = held.token + 1;
            let mut watch =
                client.watch(v1::WatchRequest { from_revision, ticks, ..Default::default() });
            let mut events = Vec::<v1::WatchEvent>::new();
            while events.last().is_none_or(|event| event.r#type != "stopping") {
                events.extend(watch.next().await.unwrap().events);
            }
            let (of_clock, others): (Vec<_>, Vec<_>) =
                events.into_iter().partition(|event| event.r#type == "tick");
            assert_eq!(of_clock.iter().any(|tick| tick.clock_ms >= 3000), ticks);
            let remaining = |event: &v1::WatchEvent| event.allocation.as_ref()?.remaining_ms;
            let others: Vec<_> = others.iter().map(|e| (&*e.r#type, remaining(e))).collect();
            assert_eq!(others, [("updated", Some(0)), ("stopping", Some(0))]);
        }
    }
}
