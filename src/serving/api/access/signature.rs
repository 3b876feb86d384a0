//! Puts the authenticated caller into the signature of an operator's request, which the audit log keeps.

use holdfast_client::proto::v1;
use tonic::Request;

use super::Caller;

/// A request with an actor and a reason.
pub(in crate::serving::api) trait SignedRequest {
    /// Its signature.
    fn signature(&mut self) -> &mut v1::Signature;
}

/// The message of a request, with its caller as the actor.
pub(in crate::serving::api) fn signed<R: SignedRequest>(request: Request<R>) -> R {
    let caller = Caller::of(request.extensions());
    let mut message = request.into_inner();
    caller.attribute(&mut message.signature().actor);
    message
}

macro_rules! signed_requests {
    ($($request:ident)*) => {
        $(impl SignedRequest for v1::$request {
            fn signature(&mut self) -> &mut v1::Signature {
                self.signature.get_or_insert_default()
            }
        })*
    };
}

signed_requests! {
    AcceptClockRequest AcceptLossRequest AddRegionRequest ApplyPoliciesRequest ChangeMembersRequest ChangeTenantRequest
    CreateCredentialRequest CreateTenantRequest DeclareLostRequest DrainRegionRequest EnableRegistrationRequest
    EraseRequest FinishUpgradeRequest MoveHomeRequest MoveTenantRequest NoteDrillRequest RemoveRegionRequest
    RevokeCredentialRequest RotateClusterKeyRequest RotateDataKeysRequest SetBoundsRequest SetFailoverRequest
    SetHomeConsistencyRequest SignReviewRequest
}
