//! The messages and services of `/proto/membership.proto`, and the encodings of their fields.

use magpie_state::ClusterId;
use tonic::Status;

pub(crate) use generated::*;

mod generated {
    #![allow(
        missing_docs,
        unreachable_pub,
        unused_qualifications,
        clippy::all,
        clippy::allow_attributes_without_reason,
        clippy::use_self,
        clippy::or_fun_call,
        clippy::large_types_passed_by_value,
        reason = "generated"
    )]
    tonic::include_proto!("magpie.membership.v1");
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
