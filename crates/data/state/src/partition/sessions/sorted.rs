//! A sorted list in chunks: an ordered index that takes little more memory than its items.
//!
//! The items are numbers that stand for names, so the caller supplies the order: `is_before` tells whether an item is below the one that is
//! sought.

/// A longer chunk is split.
const CHUNK_MAX: usize = 256;
/// A chunk grows by this many items. Doubling would waste a third of the memory.
const GROWTH: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Sorted<T> {
    /// The last item of each chunk, so that a search reads only one chunk.
    lasts: Vec<T>,
    /// None is empty.
    chunks: Vec<Vec<T>>,
}

impl<T: Copy> Sorted<T> {
    /// Takes items that are in order.
    pub(crate) fn from_ascending(mut items: impl Iterator<Item = T>) -> Self {
        let next_chunk = || {
            let chunk = Vec::from_iter(items.by_ref().take(CHUNK_MAX * 3 / 4));
            Some((*chunk.last()?, chunk))
        };
        let (lasts, chunks) = std::iter::from_fn(next_chunk).unzip();
        Self { lasts, chunks }
    }

    /// The items from the first for which `is_before` is false.
    pub(crate) fn iter_from(&self, is_before: impl Fn(T) -> bool) -> impl Iterator<Item = T> {
        let (chunk, at) = self.seek(is_before);
        let first = self.chunks.get(chunk).map_or(&[][..], |it| &it[at..]);
        first
            .iter()
            .chain(self.chunks.iter().skip(chunk + 1).flatten())
            .copied()
    }

    pub(crate) fn insert(&mut self, item: T, is_before: impl Fn(T) -> bool) {
        let (number, at) = self.seek(is_before);
        let Some(chunk) = self.chunks.get_mut(number) else {
            self.lasts.push(item);
            return self.chunks.push(vec![item]);
        };
        debug_assert!(
            (1..CHUNK_MAX).contains(&chunk.len()),
            "a chunk is neither empty nor due to be split"
        );
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(GROWTH);
        }
        chunk.insert(at, item);
        self.lasts[number] = chunk[chunk.len() - 1];
        if chunk.len() >= CHUNK_MAX {
            let (first, second) = chunk.split_at(CHUNK_MAX / 2);
            self.lasts.insert(number, first[first.len() - 1]);
            let halves = [first.to_vec(), second.to_vec()];
            self.chunks.splice(number..=number, halves);
        }
    }

    /// Removes the first item for which `is_before` is false. There must be one.
    pub(crate) fn remove(&mut self, is_before: impl Fn(T) -> bool) {
        let (number, at) = self.seek(is_before);
        let chunk = &mut self.chunks[number];
        chunk.remove(at);
        if chunk.len() + 2 * GROWTH <= chunk.capacity() {
            chunk.shrink_to_fit();
        }
        match chunk.last() {
            Some(last) => self.lasts[number] = *last,
            None => {
                self.lasts.remove(number);
                self.chunks.remove(number);
            }
        }
    }

    /// The chunk and the offset of the first item that is not before the sought one, or else the end of the last chunk.
    fn seek(&self, is_before: impl Fn(T) -> bool) -> (usize, usize) {
        debug_assert!(
            self.lasts.len() == self.chunks.len(),
            "each chunk has a last item"
        );
        let number = self
            .lasts
            .partition_point(|it| is_before(*it))
            .min(self.chunks.len().saturating_sub(1));
        let chunk = self.chunks.get(number);
        (
            number,
            chunk.map_or(0, |chunk| chunk.partition_point(|it| is_before(*it))),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn it_agrees_with_a_set_while_it_grows_and_shrinks() {
        let mut sorted = Sorted::default();
        let mut model = BTreeSet::new();
        // Each number is inserted at its first turn, and removed at its second.
        let turns = |step: u32| (0..2003).map(move |it| it * step % 2003);
        for item in turns(701).chain(turns(1)) {
            if model.remove(&item) {
                sorted.remove(|it| it < item)
            } else {
                model.insert(item);
                sorted.insert(item, |it| it < item);
            }
            let from = item * 31 % 2003;
            assert!(
                sorted
                    .iter_from(|it| it < from)
                    .take(300)
                    .eq(model.range(from..).take(300).copied())
            );
        }
        assert!(sorted.chunks.is_empty());
    }
}
