//! Per-user limits, which override the configuration.

use serde::{Deserialize, Serialize};

/// The limits of a user, named after the settings that they override. `None` uses the configured value, and 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// The PUBLISH packets per second that each client may send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_rate: Option<u32>,
    /// The bytes per second that each client may send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_bytes_rate: Option<u64>,
    /// The size in bytes of the largest packet that a client may send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_packet_size: Option<u32>,
    /// The number of sessions that the user may have in the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_sessions_max: Option<u32>,
    /// Whether the quotas of history rules do not apply.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub history_exempt: bool,
}

/// The packet sizes that can be set.
const PACKET_SIZES: std::ops::RangeInclusive<u32> = 1 << 10..=8 << 20;

impl Limits {
    /// Disables all limits except the history quotas.
    pub const EXEMPT: Self = Self {
        publish_rate: Some(0),
        publish_bytes_rate: Some(0),
        max_packet_size: Some(0),
        user_sessions_max: Some(0),
        history_exempt: false,
    };

    /// Whether no limit is overridden.
    pub fn are_usual(&self) -> bool {
        *self == Self::default()
    }

    /// The name of an invalid field and a description of the problem, if there is one.
    pub fn problem(&self) -> Option<(&'static str, &'static str)> {
        let size = self.max_packet_size.filter(|size| *size > 0);
        let is_wrong = size.is_some_and(|size| !PACKET_SIZES.contains(&size));
        is_wrong.then_some((
            "max_packet_size",
            "max_packet_size must be 1024 to 8388608 bytes, or 0 for the maximum",
        ))
    }

    /// The largest packet in bytes. `usual` is the configured value.
    pub fn packet_bytes_max(&self, usual: u32) -> u32 {
        match self.max_packet_size {
            None => usual,
            Some(0) => *PACKET_SIZES.end(),
            Some(size) => size.clamp(*PACKET_SIZES.start(), *PACKET_SIZES.end()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_set_is_not_written() {
        let json = |limits: &Limits| serde_json::to_string(limits).ok();
        assert_eq!(json(&Limits::default()).as_deref(), Some("{}"));
        let slow = Limits {
            publish_rate: Some(5),
            ..Limits::default()
        };
        assert_eq!(json(&slow).as_deref(), Some(r#"{"publish_rate":5}"#));
        assert!(serde_json::from_str::<Limits>(r#"{"publishrate":5}"#).is_err());
    }

    #[test]
    fn packet_sizes_have_an_end() {
        let with = |size| Limits {
            max_packet_size: size,
            ..Limits::default()
        };
        assert_eq!(with(None).packet_bytes_max(77), 77);
        assert_eq!(with(Some(0)).packet_bytes_max(77), 8 << 20);
        assert_eq!(with(Some(4096)).packet_bytes_max(77), 4096);
        assert!(with(Some(5)).problem().is_some());
        assert!(Limits::EXEMPT.problem().is_none() && !Limits::EXEMPT.are_usual());
    }
}
