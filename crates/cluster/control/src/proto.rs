//! The calls of the control plane, and the encodings of their fields.
//! The files in `/proto/control` document their messages.

use magpie_state::ClusterId;
use tonic::Status;

magpie_rpc::messages!(pub(crate) use "magpie.membership.v1");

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
