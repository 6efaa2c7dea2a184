//! A map from servers, in the order of their ids.
//!
//! A sweep looks servers up dozens of times for each key set. Ids usually have no gaps, so an id
//! tells its place without a search.

use tandem_protocol::types::ServerId;

#[derive(Clone, Debug, Hash)]
pub(super) struct ByServer<T> {
    ids: Vec<ServerId>,
    values: Vec<T>,
}

impl<T> Default for ByServer<T> {
    fn default() -> ByServer<T> {
        ByServer { ids: Vec::new(), values: Vec::new() }
    }
}

impl<T> ByServer<T> {
    #[inline]
    fn place(&self, id: ServerId) -> Result<usize, usize> {
        let usual = usize::from(id.0.wrapping_sub(1));
        if self.ids.get(usual) == Some(&id) { Ok(usual) } else { self.ids.binary_search(&id) }
    }

    #[inline]
    pub(super) fn get(&self, id: &ServerId) -> Option<&T> {
        self.values.get(self.place(*id).ok()?)
    }

    pub(super) fn change(&mut self, id: &ServerId) -> Option<&mut T> {
        let place = self.place(*id).ok()?;
        self.values.get_mut(place)
    }

    /// The value of `id`, which is `new` if it had none.
    pub(super) fn entry_or(&mut self, id: ServerId, new: impl FnOnce() -> T) -> &mut T {
        let place = self.place(id).unwrap_or_else(|place| {
            self.ids.insert(place, id);
            self.values.insert(place, new());
            place
        });
        &mut self.values[place]
    }

    /// Returns the value that `id` had.
    pub(super) fn insert(&mut self, id: ServerId, value: T) -> Option<T> {
        if let Some(known) = self.change(&id) {
            return Some(std::mem::replace(known, value));
        }
        self.entry_or(id, || value);
        None
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &ServerId> {
        self.ids.iter()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.values.iter()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&ServerId, &T)> + Clone {
        self.ids.iter().zip(&self.values)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&ServerId, &mut T)> {
        self.ids.iter().zip(&mut self.values)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: ids with gaps and in any order work as in an ordered map.
    //! Method: the same insertions into both.

    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_agrees_with_an_ordered_map() {
        let (mut ours, mut theirs) = (ByServer::default(), BTreeMap::new());
        for (value, id) in [3, 1, 65_535, 2, 3, 0, 7].map(ServerId).into_iter().enumerate() {
            assert_eq!(ours.insert(id, value), theirs.insert(id, value));
            assert!(ours.iter().eq(&theirs));
            assert!((0..9).map(ServerId).all(|id| ours.get(&id) == theirs.get(&id)));
        }
    }
}
