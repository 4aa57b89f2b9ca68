//! An operator's requests about the members of placement.

use super::admin::Admin;
use super::placement::Effect;
use crate::Result;
use crate::observer::observed;
use crate::pb;
use crate::pb::placement_members_client::PlacementMembersClient;

impl Admin<'_> {
    /// The members of placement, by number.
    ///
    /// # Errors
    /// [`crate::Error::Unavailable`] when none of the client's addresses leads to their leader in time.
    pub async fn placement_members(&self) -> Result<Vec<pb::PlacementMember>> {
        observed!(self.client, "admin_placement_members", {
            let ask = |to, request| async { PlacementMembersClient::new(to).list(request).await };
            Ok(self
                .client
                .ask_placement(Effect::Reads, pb::ListMembersRequest {}, ask)
                .await?
                .members)
        })
    }

    /// Makes the learner of placement at `address` a voter, as soon as it has caught up. Repeating
    /// that has no further effect.
    ///
    /// # Errors
    /// [`crate::Refusal::Refused`] when it cannot be; the others as for a write.
    pub async fn add_placement_member(&self, address: &str) -> Result<pb::MemberChange> {
        observed!(self.client, "admin_add_placement_member", {
            let ask = |to, request| async { PlacementMembersClient::new(to).add(request).await };
            let request = pb::AddMemberRequest { address: address.to_owned() };
            self.client.ask_placement(Effect::Idempotent, request, ask).await
        })
    }

    /// Removes a member of placement for good. Repeating that has no further effect.
    ///
    /// # Errors
    /// As [`Admin::add_placement_member`]. The member of a running peer with replicas is refused
    /// while another server is down, because the peer's store would exit too.
    pub async fn remove_placement_member(&self, member: u64) -> Result<pb::MemberChange> {
        observed!(self.client, "admin_remove_placement_member", {
            let ask = |to, request| async { PlacementMembersClient::new(to).remove(request).await };
            self.client
                .ask_placement(Effect::Idempotent, pb::RemoveMemberRequest { member }, ask)
                .await
        })
    }
}
