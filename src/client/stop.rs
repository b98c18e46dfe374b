//! Both sides of a stop: the request that an instance should end, and the holder's wait for it.

use portwarden_proto::{methods, v1};

use super::{Client, ClientError, Filter};

impl Client {
    /// Asks the instance of an allocation to end. Its holder ends it and releases the allocation;
    /// this method does not wait for that.
    ///
    /// The response has no allocation if there was none.
    pub async fn stop(
        &self,
        name: &str,
        token: u64,
        reason: &str,
    ) -> Result<v1::StopResponse, ClientError> {
        let request = v1::StopRequest { name: name.into(), token, reason: reason.into() };
        self.call(methods::STOP, request).await
    }

    /// Takes an instance out of service discovery for good, without asking it to end. Needs feature
    /// level 5.
    pub async fn unlist(
        &self,
        name: &str,
        token: u64,
        reason: &str,
    ) -> Result<v1::StopResponse, ClientError> {
        let request = v1::StopRequest { name: name.into(), token, reason: reason.into() };
        self.call(methods::UNLIST, request).await
    }

    /// Waits until the instance of an allocation should end. Returns the stop mark, or `None` if
    /// the allocation no longer exists. The holder then ends the instance and releases the
    /// allocation.
    ///
    /// The wait continues while the cluster is unavailable. The caller may drop the future.
    pub async fn wait_for_stop(
        &self,
        held: &v1::Allocation,
    ) -> Result<Option<v1::Stop>, ClientError> {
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
}
