//! The place where a dump continues. It names no file or slot, because those differ between
//! replicas.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use magpie_cluster::Cluster;
use serde::{Deserialize, Serialize};

use super::subject::{Part, Subject};
use crate::error::ApiError;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) part: Part,
    /// `None` at the start of the part.
    pub(super) after: Option<Key>,
}

/// The last item that a step has passed.
#[derive(Serialize, Deserialize)]
pub(super) enum Key {
    /// With the rule's id.
    Rule(u64),
    Membership {
        user: String,
        filter: String,
    },
    Message {
        topic: String,
        position: u64,
        /// The end of the log at the part's first step. Without it, a busy chat would never end.
        upto: u64,
    },
}

impl Cursor {
    pub(super) fn start_of(part: &Part) -> Self {
        Self {
            part: part.clone(),
            after: None,
        }
    }

    pub(super) fn encode(&self, cluster: &Cluster, subject: &Subject) -> String {
        let mut bytes = serde_json::to_vec(self).expect("it has only strings and numbers");
        bytes.extend(checksum(&bytes, cluster, subject));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    pub(super) fn decode(
        text: &str,
        cluster: &Cluster,
        subject: &Subject,
    ) -> Result<Self, ApiError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
        let cursor = bytes
            .split_last_chunk()
            .filter(|(json, sum)| checksum(json, cluster, subject) == **sum)
            .and_then(|(json, _)| serde_json::from_slice(json).ok());
        let error =
            "this is not the `next` of a dump with this user, topic and cluster: start again";
        cursor.ok_or_else(|| ApiError::bad_request(&error).field("after"))
    }
}

/// Ties a cursor to its dump. In another one, or after a restore, it would skip lines in silence.
fn checksum(json: &[u8], cluster: &Cluster, subject: &Subject) -> [u8; 4] {
    let (kind, name) = match subject {
        Subject::All => ("all", ""),
        Subject::Topic(topic) => ("topic", topic.as_str()),
        Subject::User(user) => ("user", user.as_str()),
    };
    let dump = format!("{} {} {kind} {name}", cluster.id(), cluster.partitions());
    crc32fast::hash(&[dump.as_bytes(), json].concat()).to_le_bytes()
}
