//! The calls of the control plane, their handlers, and the encodings of their fields.

use std::sync::Arc;

use magpie_rpc::Handlers;
use magpie_state::ClusterId;
use tonic::Status;

use crate::ControlGroup;
use crate::formation_service::FormationService;
use crate::membership_service::MembershipService;

magpie_rpc::messages!(pub(crate) mod proto = "magpie.membership.v1");

magpie_rpc::calls! {
    impl Call {
        AppliedRequest -> AppliedReply = "/magpie.cluster.v1.Links/Applied",
            idempotent(), on(Control);
        HelloRequest -> HelloReply = "/magpie.membership.v1.Formation/Hello",
            idempotent(), for_strangers();
        FoundRequest -> FoundReply = "/magpie.membership.v1.Formation/Found", for_strangers();
        JoinRequest -> JoinReply = "/magpie.membership.v1.Formation/Join", for_strangers();
        AnnounceRequest -> ProposeReply = "/magpie.membership.v1.Formation/Announce",
            for_strangers();
        JudgeRequest -> ProposeReply = "/magpie.membership.v1.Formation/Judge",
            idempotent(), for_strangers();
        PingRequest -> PingReply = "/magpie.membership.v1.Membership/Ping", idempotent();
        ProposeRequest -> ProposeReply = "/magpie.membership.v1.Membership/Propose", idempotent();
    }
    impl StreamCall {
        PingRequest -> PingReply = "/magpie.membership.v1.Membership/StreamPing";
        ControlIndexRequest -> ControlIndexReply = "/magpie.membership.v1.Membership/StreamControlIndex";
        ProbeRequest -> ProbeReply = "/magpie.membership.v1.Membership/StreamProbe";
        RelayFrame -> RelayFrame = "/magpie.membership.v1.Membership/Relay";
    }
}

pub(crate) fn add_handlers(
    handlers: &mut Handlers,
    for_strangers: FormationService,
    for_members: MembershipService,
) {
    let formation = &Arc::new(for_strangers);
    handlers.add_with_peer(formation, FormationService::hello);
    handlers.add(formation, FormationService::found);
    handlers.add_with_peer(formation, FormationService::join);
    handlers.add_with_peer(formation, FormationService::announce);
    handlers.add_with_peer(formation, FormationService::judge);

    let control = &Arc::new(for_members.control.clone());
    handlers.add(control, ControlGroup::serve_applied);
    handlers.add(control, ControlGroup::serve_proposal);

    let membership = &Arc::new(for_members);
    handlers.add_with_peer(membership, MembershipService::ping);
    handlers.add_stream(membership, MembershipService::stream_ping);
    handlers.add_stream(membership, MembershipService::stream_probe);
    handlers.add_stream(membership, MembershipService::stream_control_index);
    handlers.add_stream(membership, MembershipService::relay);
}

pub(crate) fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data always has a JSON form")
}

pub(crate) fn from_json<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// The reverse of a cluster's `Display`.
pub(crate) fn cluster_of(hex: &str) -> Option<ClusterId> {
    u128::from_str_radix(hex, 16).ok().map(ClusterId)
}
