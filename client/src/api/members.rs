//! An operator's requests about the members of placement.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::admin::Admin;
use crate::connection::{channel, settled_status, was_not_accepted};
use crate::error::{Error, Refusal, Result};
use crate::pb;
use crate::pb::placement_members_client::PlacementMembersClient;

/// After so long the next address is asked.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Admin<'_> {
    /// The members of placement, by number.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when none of the client's addresses leads to their leader in time.
    pub async fn placement_members(&self) -> Result<Vec<pb::PlacementMember>> {
        let list = self.ask_members(false, async |mut members| {
            members.list(self.request(pb::ListMembersRequest {})).await
        });
        Ok(list.await?.members)
    }

    /// Makes the learner of placement at `address` a voter, as soon as it has caught up. Repeating
    /// that has no further effect.
    ///
    /// # Errors
    /// [`Error::NotApplied`] with [`Refusal::Refused`] when it cannot be; the others as for a write.
    pub async fn add_placement_member(&self, address: &str) -> Result<pb::MemberChange> {
        let request = || self.request(pb::AddMemberRequest { address: address.to_owned() });
        self.ask_members(true, async |mut members| members.add(request()).await).await
    }

    /// Removes a member of placement for good. Repeating that has no further effect.
    ///
    /// # Errors
    /// As [`Admin::add_placement_member`].
    pub async fn remove_placement_member(&self, member: u64) -> Result<pb::MemberChange> {
        let request = || self.request(pb::RemoveMemberRequest { member });
        self.ask_members(true, async |mut members| members.remove(request()).await).await
    }

    async fn ask_members<T>(
        &self,
        writes: bool,
        ask: impl AsyncFn(PlacementMembersClient<Channel>) -> std::result::Result<Response<T>, Status>,
    ) -> Result<T> {
        let deadline = Instant::now() + self.client.timeout();
        let mut failures = BTreeMap::new();
        let mut may_be_applied = false;
        for address in self.addresses().iter().cycle().take_while(|_| Instant::now() < deadline) {
            let attempt = async {
                ask(PlacementMembersClient::new(channel(address).await.map_err(settled_status)?))
                    .await
            };
            let status = match timeout(ATTEMPT_TIMEOUT, attempt).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no answer in time"),
            };
            let message = status.message().to_owned();
            let why = match status.code() {
                Code::InvalidArgument => return Err(Error::Invalid { message }),
                Code::FailedPrecondition => {
                    return Err(Error::NotApplied { kind: Refusal::Refused, message });
                }
                Code::Unimplemented => "this is a store, or a placement of an older release",
                _ => &message,
            };
            may_be_applied |= writes && !was_not_accepted(&status);
            failures.insert(address.clone(), format!("{address}: {why}"));
            sleep(RETRY_INTERVAL).await;
        }
        let message = failures.into_values().collect::<Vec<_>>().join("; ");
        Err(if may_be_applied {
            Error::Unknown { message }
        } else {
            Error::Unavailable { message }
        })
    }
}
