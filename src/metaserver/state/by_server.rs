//! An ordered map keyed by server ID, with constant-time lookups in the common case.
//!
//! A sweep looks up servers dozens of times per key set. IDs are usually contiguous, so an ID gives
//! its index without a search.

use tandem_protocol::types::ServerId;

#[derive(Clone, Debug, Hash)]
pub(crate) struct ServerMap<T> {
    ids: Vec<ServerId>,
    values: Vec<T>,
}

impl<T> Default for ServerMap<T> {
    fn default() -> ServerMap<T> {
        ServerMap { ids: Vec::new(), values: Vec::new() }
    }
}

impl<T> ServerMap<T> {
    #[inline]
    fn index(&self, id: ServerId) -> Result<usize, usize> {
        let usual = usize::from(id.0.wrapping_sub(1));
        if self.ids.get(usual) == Some(&id) { Ok(usual) } else { self.ids.binary_search(&id) }
    }

    #[inline]
    pub(crate) fn get(&self, id: &ServerId) -> Option<&T> {
        self.values.get(self.index(*id).ok()?)
    }

    pub(crate) fn get_mut(&mut self, id: &ServerId) -> Option<&mut T> {
        let index = self.index(*id).ok()?;
        self.values.get_mut(index)
    }

    /// The value of `id`. If there is none, inserts the result of `new` first.
    pub(crate) fn entry_or(&mut self, id: ServerId, new: impl FnOnce() -> T) -> &mut T {
        let index = self.index(id).unwrap_or_else(|index| {
            self.ids.insert(index, id);
            self.values.insert(index, new());
            index
        });
        &mut self.values[index]
    }

    /// Returns the previous value of `id`.
    pub(crate) fn insert(&mut self, id: ServerId, value: T) -> Option<T> {
        if let Some(known) = self.get_mut(&id) {
            return Some(std::mem::replace(known, value));
        }
        self.entry_or(id, || value);
        None
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &ServerId> {
        self.ids.iter()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.values.iter()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ServerId, &T)> + Clone {
        self.ids.iter().zip(&self.values)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&ServerId, &mut T)> {
        self.ids.iter().zip(&mut self.values)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: IDs with gaps, inserted in any order, behave as in a `BTreeMap`.
    //! Method: perform the same insertions on both maps.

    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn behaves_like_a_btree_map() {
        let (mut ours, mut theirs) = (ServerMap::default(), BTreeMap::new());
        for (value, id) in [3, 1, 65_535, 2, 3, 0, 7].map(ServerId).into_iter().enumerate() {
            assert_eq!(ours.insert(id, value), theirs.insert(id, value));
            assert!(ours.iter().eq(&theirs));
            assert!((0..9).map(ServerId).all(|id| ours.get(&id) == theirs.get(&id)));
        }
    }
}
