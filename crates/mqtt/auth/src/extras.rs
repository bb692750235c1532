//! What a client's credentials carry besides an ACL: automatic subscriptions and limits.

use std::sync::Arc;

use magpie_access::{Limits, PATTERN_BYTES_MAX, Pattern, Subject};
use magpie_codec::{QoS, TopicFilter};
use serde::Deserialize;
use serde_json::Value;

use crate::own_rules::normalize_placeholders;

/// Further subscriptions are skipped.
const SUBSCRIPTIONS_MAX: usize = 1024;

/// The subscriptions and limits in a token or in a response of the HTTP authenticator. Invalid ones are skipped: that grants no permission,
/// and tokens may have claims of these names that mean something else.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extras {
    /// The subscriptions, in the order given and with placeholders filled in.
    pub subscriptions: Arc<[FirstSubscription]>,
    /// The limits that replace the configured ones.
    pub limits: Limits,
    /// Why something was skipped, for the audit log.
    pub fault: Option<&'static str>,
}

/// A subscription that the broker makes for the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstSubscription {
    /// Never a shared subscription.
    pub filter: TopicFilter,
    /// Defaults to QoS 1.
    pub qos: QoS,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Named {
    Filter(String),
    WithQoS {
        filter: String,
        #[serde(default = "at_least_once")]
        qos: u8,
    },
}

const fn at_least_once() -> u8 {
    1
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OwnLimits {
    Some(Limits),
    /// The string `"exempt"`: no limits.
    Exempt(Exempt),
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Exempt {
    Exempt,
}

impl Extras {
    /// The extras of a user of the cluster, which has only limits.
    pub(crate) fn limited(limits: Limits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    pub(crate) fn read(
        subscriptions: Option<&Value>,
        limits: Option<&Value>,
        subject: &Subject,
    ) -> Self {
        let mut extras = Self::subscriptions(subscriptions, subject);
        let limits = limits.filter(|limits| !limits.is_null());
        match limits.map(OwnLimits::deserialize) {
            None => {}
            Some(Ok(OwnLimits::Exempt(Exempt::Exempt))) => extras.limits = Limits::EXEMPT,
            Some(Ok(OwnLimits::Some(limits))) if limits.problem().is_none() => {
                extras.limits = limits;
            }
            Some(_) => {
                extras.fault = Some("the limits in the client's credentials are invalid");
            }
        }
        extras
    }

    fn subscriptions(named: Option<&Value>, subject: &Subject) -> Self {
        let empty = Vec::new();
        let (named, mut fault) = match named {
            None | Some(Value::Null) => (&empty, None),
            Some(Value::Array(named)) => (named, None),
            Some(_) => (
                &empty,
                Some("the subscriptions in the client's credentials are not a list"),
            ),
        };
        let mut all = Vec::new();
        for named in named.iter().take(SUBSCRIPTIONS_MAX) {
            match FirstSubscription::read(named, subject) {
                Ok(subscription) => all.push(subscription),
                Err(why) => fault = Some(why),
            }
        }
        if named.len() > SUBSCRIPTIONS_MAX {
            fault = Some("the client's credentials have more than 1024 subscriptions");
        }
        Self {
            subscriptions: all.into(),
            limits: Limits::default(),
            fault,
        }
    }
}

impl FirstSubscription {
    fn read(named: &Value, subject: &Subject) -> Result<Self, &'static str> {
        const INVALID: &str = "a subscription in the client's credentials is invalid";
        let (filter, qos) = match Named::deserialize(named).map_err(|_| INVALID)? {
            Named::Filter(filter) => (filter, at_least_once()),
            Named::WithQoS { filter, qos } => (filter, qos),
        };
        let mut filter = normalize_placeholders(&filter).ok_or(
            "a subscription in the client's credentials has a placeholder other than ${username} or ${clientid}",
        )?;
        if filter.contains("%u") || filter.contains("%c") {
            let pattern = Pattern::try_from(filter).map_err(|_| INVALID)?;
            let filled = pattern.filled(subject);
            let filled =
                filled.filter(|it| pattern.is_safe(subject) && it.len() <= PATTERN_BYTES_MAX);
            filter = filled.ok_or(
                "a subscription in the client's credentials needs a user name or client id that is valid as one topic level",
            )?;
        }
        let filter = TopicFilter::try_from(filter).ok();
        Ok(Self {
            filter: filter.filter(|it| !it.is_shared()).ok_or(INVALID)?,
            qos: QoS::from_u8(qos).ok_or(INVALID)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::Text;
    use serde_json::json;

    use super::*;

    fn user(name: &'static str) -> Subject {
        Subject::user(Text::from_static(name), Text::from_static("phone"))
    }

    fn read(named: &Value) -> (Vec<(String, u8)>, bool) {
        read_for(&user("ann"), named)
    }

    fn read_for(subject: &Subject, named: &Value) -> (Vec<(String, u8)>, bool) {
        let read = Extras::read(Some(named), None, subject);
        let all = read.subscriptions.iter();
        let all = all.map(|it| (it.filter.to_string(), it.qos as u8));
        (all.collect(), read.fault.is_some())
    }

    #[test]
    fn a_filter_may_stand_alone() {
        let named = json!(["chat/g/1", {"filter": "a/+", "qos": 2}, {"filter": "b"}]);
        let all = [("chat/g/1", 1), ("a/+", 2), ("b", 1)];
        let all = all.map(|(filter, qos)| (filter.to_owned(), qos));
        assert_eq!(read(&named), (all.to_vec(), false));
        assert_eq!(Extras::read(None, None, &user("ann")), Extras::default());
        assert_eq!(read(&Value::Null), (Vec::new(), false));
        assert_eq!(read(&json!([{"topic": "b"}])), (Vec::new(), true));
    }

    #[test]
    fn placeholders_are_filled_in_once() {
        let named = json!(["u/%u/#", {"filter": "${username}-${clientid}"}]);
        let all = vec![("u/a%c/#".to_owned(), 1), ("a%c-phone".to_owned(), 1)];
        assert_eq!(read_for(&user("a%c"), &named), (all, false));
    }

    #[test]
    fn a_name_cannot_widen_or_move_a_subscription() {
        let anonymous = Subject::anonymous(Text::from_static("phone"));
        for subject in [user("+"), user("#"), user("a/b"), user("$SYS"), anonymous] {
            let read = read_for(&subject, &json!(["%u"]));
            assert_eq!(read, (Vec::new(), true), "{subject:?}");
        }
    }

    #[test]
    fn invalid_subscriptions_are_skipped_and_reported() {
        let only_a = vec![("a".to_owned(), 1)];
        for odd in [
            json!("b/#/c"),
            json!("$share/g/b"),
            json!("b/${zone}"),
            json!(7),
            json!({"filter": "b", "qos": 3}),
            json!({"plan": "premium"}),
        ] {
            assert_eq!(read(&json!([odd, "a"])), (only_a.clone(), true), "{odd}");
        }
        assert_eq!(read(&json!({"plan": "premium"})), (Vec::new(), true));
        let (all, is_faulty) = read(&json!(vec!["a"; SUBSCRIPTIONS_MAX + 1]));
        assert_eq!((all.len(), is_faulty), (SUBSCRIPTIONS_MAX, true));
    }

    #[test]
    fn limits_have_the_names_of_the_settings() {
        let limits = |limits: Value| {
            let read = Extras::read(None, Some(&limits), &user("ann"));
            (read.limits, read.fault.is_some())
        };
        let slow = Limits {
            publish_rate: Some(5),
            ..Limits::default()
        };
        assert_eq!(limits(json!({"publish_rate": 5})), (slow, false));
        assert_eq!(limits(json!("exempt")), (Limits::EXEMPT, false));
        assert_eq!(limits(Value::Null), (Limits::default(), false));
        for odd in [
            json!("all"),
            json!({"rate": 5}),
            json!({"max_packet_size": 5}),
        ] {
            assert_eq!(limits(odd), (Limits::default(), true));
        }
    }
}
