//! Lists the topic filters that this node's clients subscribe to, for operators.

use std::collections::BTreeMap;

use crate::delivery::clients::Clients;
use crate::operator::clients::is_attached;
use crate::operator::search::Search;

/// Selects a page of topic filters, in lexical order.
#[derive(Debug, Clone, Default)]
pub struct FilterQuery {
    /// The page size.
    pub limit: usize,
    /// The pagination cursor: only filters that sort after it are listed.
    pub after: Option<String>,
    /// Only filters that start with this.
    pub prefix: String,
    /// Only filters that contain this.
    pub search: Option<Search>,
}

/// The result of a [`FilterQuery`].
#[derive(Debug, Clone, Default)]
pub struct FilterPage {
    /// Each filter, including any `$share/NAME/` prefix, with its number of subscribers.
    pub filters: BTreeMap<String, usize>,
    /// More filters follow this page.
    pub has_more: bool,
}

impl FilterQuery {
    fn matches(&self, filter: &str) -> bool {
        let after = self.after.as_deref();
        filter.starts_with(&self.prefix)
            && after.is_none_or(|after| filter > after)
            && self
                .search
                .as_ref()
                .is_none_or(|search| search.is_in(filter))
    }
}

impl FilterPage {
    /// Counts one subscription. A filter that drops off the end of the page can never return, so the remaining counts are exact.
    fn add(&mut self, filter: String, limit: usize) {
        *self.filters.entry(filter).or_default() += 1;
        if self.filters.len() > limit {
            self.filters.pop_last();
            self.has_more = true;
        }
    }
}

/// Visits every subscription. Do not call it on a worker thread.
pub(crate) fn find(clients: &Clients, query: &FilterQuery) -> FilterPage {
    let limit = query.limit.max(1);
    let mut page = FilterPage::default();
    for handles in clients.registry.shards() {
        for handle in handles.iter().filter(|handle| is_attached(handle)) {
            let all = clients.subscribers.of(handle).into_iter();
            all.filter(|it| query.matches(&it.filter))
                .for_each(|it| page.add(it.filter, limit));
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_the_first_filters_with_all_their_subscribers() {
        let mut page = FilterPage::default();
        for filter in ["c", "b", "d", "a", "c", "b", "a", "d"] {
            page.add(filter.to_owned(), 2);
        }
        let expected = [("a".to_owned(), 2), ("b".to_owned(), 2)];
        assert_eq!(page.filters, BTreeMap::from(expected));
        assert!(page.has_more);
    }
}
