//! The prefix `$from/<start>/` of a Topic Filter, which requests a replay of history. The subscription uses the filter after the prefix.

use magpie_codec::{ReasonCode, Text, TopicFilter};

use super::Established;

const PREFIX: &str = "$from/";

impl Established {
    /// Splits a filter into the subscription's own and the starting point. The node interprets the starting point.
    ///
    /// # Errors
    /// The Reason Code for SUBACK, if no filter follows the prefix or the filter is shared.
    pub(super) fn split_from(
        filter: &TopicFilter,
    ) -> Result<(TopicFilter, Option<Text>), ReasonCode> {
        let Some(rest) = filter.filter().strip_prefix(PREFIX) else {
            return Ok((filter.clone(), None));
        };
        let split = rest.split_once('/').and_then(|(start, own)| {
            Some((
                TopicFilter::try_from(own).ok()?,
                Text::try_from(start).ok()?,
            ))
        });
        match split {
            Some((own, _)) if own.is_shared() || filter.is_shared() => {
                Err(ReasonCode::SharedSubscriptionsNotSupported)
            }
            Some((own, start)) if !own.as_str().starts_with(PREFIX) => Ok((own, Some(start))),
            _ => Err(ReasonCode::TopicFilterInvalid),
        }
    }

    /// The subscription that a filter in UNSUBSCRIBE names. A subscription created before the prefix was reserved is named by its full text.
    pub(super) fn unsubscribed_by(&self, filter: TopicFilter) -> TopicFilter {
        match Self::split_from(&filter) {
            Ok((own, Some(_))) if !self.session.subscriptions.contains_key(&filter) => own,
            _ => filter,
        }
    }
}
