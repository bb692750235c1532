//! Searches a sorted list of Topic Filters for those that cover another filter or a topic. The sort order serves as the index.

/// Whether `accepts` holds for an item whose filter matches every topic that `filter` matches. A Topic Name counts as a filter without
/// wildcards. `sorted` must be ordered by `filter_of`, without duplicates. Nothing covers a filter that begins with `$`.
pub fn any_covering<T>(
    sorted: &[T],
    filter_of: fn(&T) -> &str,
    filter: &str,
    mut accepts: impl FnMut(&T) -> bool,
) -> bool {
    let all = Prefixed {
        items: sorted,
        filter_of,
        prefix_bytes: 0,
    };
    !filter.starts_with('$') && all.any_covering(filter, &mut accepts)
}

/// The items whose filters share a prefix.
struct Prefixed<'a, T> {
    items: &'a [T],
    filter_of: fn(&T) -> &str,
    prefix_bytes: usize,
}

impl<'a, T> Prefixed<'a, T> {
    /// The recursion is as deep as the deepest of the items' filters.
    fn any_covering(&self, rest: &str, accepts: &mut impl FnMut(&T) -> bool) -> bool {
        if self.followed_by("#").exact().is_some_and(&mut *accepts) {
            return true;
        }
        let (level, below) = match rest.split_once('/') {
            Some((level, below)) => (level, Some(below)),
            None => (rest, None),
        };
        let candidates: &[&str] = match level {
            "#" => &[],
            "+" => &["+"],
            _ => &[level, "+"],
        };
        candidates.iter().any(|candidate| {
            let here = self.followed_by(candidate);
            let deeper = here.followed_by("/");
            match below {
                Some(below) => !deeper.items.is_empty() && deeper.any_covering(below, accepts),
                // `a/#` also matches `a`.
                None => {
                    let mut ends = here
                        .exact()
                        .into_iter()
                        .chain(deeper.followed_by("#").exact());
                    ends.any(&mut *accepts)
                }
            }
        })
    }

    fn followed_by(&self, text: &str) -> Self {
        let text = text.as_bytes();
        let from = self.items.partition_point(|it| self.rest_of(it) < text);
        let items = &self.items[from..];
        let count = items.partition_point(|it| self.rest_of(it).starts_with(text));
        Self {
            items: &items[..count],
            filter_of: self.filter_of,
            prefix_bytes: self.prefix_bytes + text.len(),
        }
    }

    /// The item whose filter is the prefix itself.
    fn exact(&self) -> Option<&'a T> {
        self.items.first().filter(|it| self.rest_of(it).is_empty())
    }

    fn rest_of<'b>(&self, item: &'b T) -> &'b [u8] {
        &(self.filter_of)(item).as_bytes()[self.prefix_bytes..]
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::{TopicFilter, TopicName};

    use super::any_covering;

    /// All texts of one to `depth` of these levels.
    fn joined(levels: &[&str], depth: usize) -> Vec<String> {
        let mut all: Vec<String> = levels.iter().map(ToString::to_string).collect();
        if depth > 1 {
            for below in joined(levels, depth - 1) {
                all.extend(levels.iter().map(|level| format!("{level}/{below}")));
            }
        }
        all
    }

    #[test]
    fn it_finds_the_filters_that_match_all_topics_of_another() {
        let filters = joined(&["a", "a!", "", "+", "#"], 3).into_iter();
        let mut filters: Vec<_> = filters.flat_map(TopicFilter::try_from).collect();
        // It equals `#`, which the search does not know.
        filters.retain(|it| it.as_str() != "+/#" && it.as_str() != "/#");
        filters.sort();
        let topics = joined(&["a", "a!", "", "other"], 4).into_iter();
        let topics: Vec<_> = topics.flat_map(TopicName::try_from).collect();
        for asked in &filters {
            let matched: Vec<_> = topics.iter().filter(|it| asked.matches(it)).collect();
            let covers = |wide: &&TopicFilter| matched.iter().all(|it| wide.matches(it));
            let expected: Vec<_> = filters.iter().filter(covers).cloned().collect();
            let mut found = Vec::new();
            any_covering(&filters, TopicFilter::as_str, asked.as_str(), |it| {
                found.push(it.clone());
                false
            });
            found.sort();
            assert_eq!(found, expected, "{asked}");
        }
        let everything = [TopicFilter::from_static("#")];
        let covers = |topic| any_covering(&everything, TopicFilter::as_str, topic, |_| true);
        assert!(covers("a") && !covers("$events/a"));
    }
}
