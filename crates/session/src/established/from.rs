//! The prefix `$from/<start>/` of a Topic Filter, which asks for a replay of history. The subscription is that of the filter behind it.

use magpie_codec::{ReasonCode, Text, TopicFilter};

use super::Established;

const PREFIX: &str = "$from/";

impl Established {
    /// Splits a filter into the subscription's own and the starting point, if the prefix is reserved. The node interprets the starting point.
    ///
    /// # Errors
    /// The reason code for SUBACK, if there is no filter behind the prefix, or it is shared.
    pub(super) fn split_from(
        &self,
        filter: &TopicFilter,
    ) -> Result<(TopicFilter, Option<Text>), ReasonCode> {
        let Some(rest) = filter
            .filter()
            .strip_prefix(PREFIX)
            .filter(|_| self.reserves_history)
        else {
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

    /// The subscription that a filter of an UNSUBSCRIBE names. One that was made before the prefix was reserved keeps its whole text.
    pub(super) fn unsubscribed_by(&self, filter: TopicFilter) -> TopicFilter {
        match self.split_from(&filter) {
            Ok((own, Some(_))) if !self.session.subscriptions.contains_key(&filter) => own,
            _ => filter,
        }
    }
}
