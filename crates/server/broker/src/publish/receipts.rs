//! Verifies a publisher's request for receipts.

use std::sync::Arc;

use magpie_cluster::Cluster;
use magpie_codec::{QoS, RECEIPT_PROPERTY, Text};

use super::Outgoing;
use super::refusal::{Cause, Refusal};

/// The values of the user property that ask for nothing.
const NO: [&str; 4] = ["false", "0", "no", ""];

impl Outgoing {
    /// Whether it has the user property of a request.
    #[inline]
    pub(crate) fn has_receipt_property(&self) -> bool {
        let properties = self.message.properties.as_ref();
        properties.is_some_and(|it| it.user_properties.iter().any(is_request))
    }

    /// Replaces the user property, which bridges and dead letters would copy, by a verified request.
    #[cold]
    pub(crate) fn take_receipt_request(
        &mut self,
        cluster: &Cluster,
        may_ask: bool,
    ) -> Result<(), Refusal> {
        let is_direct =
            self.qos == QoS::AtMostOnce || cluster.direct.is_direct(&self.message.topic);
        let properties = &mut Arc::make_mut(&mut self.message).properties;
        let properties = properties.get_or_insert_default();
        let requests = properties
            .user_properties
            .extract_if(.., |it| is_request(it));
        let values = Vec::from_iter(requests.map(|(_, value)| value));
        properties.wants_receipts |= values
            .iter()
            .any(|it| !NO.iter().any(|no| no.eq_ignore_ascii_case(it)));
        if !properties.wants_receipts {
            return Ok(());
        }
        Err(if !may_ask {
            Cause::Forbidden.because("only a superuser or an API key may ask for receipts")
        } else if is_direct || self.retain {
            Cause::InvalidMessage.because(
                "a receipt needs QoS 1 or 2, no RETAIN, and a topic that is not of the direct class",
            )
        } else {
            return Ok(());
        })
    }
}

fn is_request((name, _): &(Text, Text)) -> bool {
    name.as_str() == RECEIPT_PROPERTY
}
