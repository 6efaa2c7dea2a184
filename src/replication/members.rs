//! An ordered map for the few members of a key set: a sorted vector with linear search.

use tandem_protocol::types::Member;

/// A value for each of a few members.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MemberMap<T> {
    /// Sorted by member.
    entries: Vec<(Member, T)>,
}

impl<T> Default for MemberMap<T> {
    fn default() -> MemberMap<T> {
        MemberMap { entries: Vec::new() }
    }
}

impl<T> MemberMap<T> {
    fn search(&self, member: &Member) -> Result<usize, usize> {
        let index = self.entries.iter().position(|(it, _)| it >= member);
        let index = index.unwrap_or(self.entries.len());
        let found = self.entries.get(index).is_some_and(|(it, _)| it == member);
        if found { Ok(index) } else { Err(index) }
    }

    #[must_use]
    pub fn get(&self, member: &Member) -> Option<&T> {
        self.entries.iter().find(|(it, _)| it == member).map(|(_, value)| value)
    }

    pub fn get_mut(&mut self, member: &Member) -> Option<&mut T> {
        self.entries.iter_mut().find(|(it, _)| it == member).map(|(_, value)| value)
    }

    pub fn insert(&mut self, member: Member, value: T) {
        match self.search(&member) {
            Ok(index) => self.entries[index].1 = value,
            Err(index) => self.entries.insert(index, (member, value)),
        }
    }

    pub fn get_or_insert_with(&mut self, member: Member, value: impl FnOnce() -> T) -> &mut T {
        let index = match self.search(&member) {
            Ok(index) => index,
            Err(index) => {
                self.entries.insert(index, (member, value()));
                index
            }
        };
        &mut self.entries[index].1
    }

    pub fn remove(&mut self, member: &Member) -> Option<T> {
        let index = self.search(member).ok()?;
        Some(self.entries.remove(index).1)
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&Member, &mut T) -> bool) {
        self.entries.retain_mut(|(member, value)| keep(member, value));
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Member, &T)> {
        self.entries.iter().map(|(member, value)| (member, value))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&Member, &mut T)> {
        self.entries.iter_mut().map(|(member, value)| (&*member, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &Member> {
        self.entries.iter().map(|(member, _)| member)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().map(|(_, value)| value)
    }
}

impl<T> FromIterator<(Member, T)> for MemberMap<T> {
    fn from_iter<I: IntoIterator<Item = (Member, T)>>(entries: I) -> MemberMap<T> {
        let mut members = MemberMap::default();
        for (member, value) in entries {
            members.insert(member, value);
        }
        members
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the type behaves as a map that is ordered by member.
    //! Method: insert members out of order, then replace and remove them.

    use tandem_protocol::types::{Incarnation, ServerId};

    use super::*;

    fn member(server: u16) -> Member {
        Member { server: ServerId(server), incarnation: Incarnation(1) }
    }

    #[test]
    fn members_are_kept_in_order() {
        let mut members: MemberMap<u32> = [(member(3), 30), (member(1), 10)].into_iter().collect();
        members.insert(member(2), 20);
        members.insert(member(3), 31);
        *members.get_or_insert_with(member(4), || 40) += 1;
        *members.get_or_insert_with(member(1), || 99) += 1;
        let all: Vec<(Member, u32)> = members.iter().map(|(it, value)| (*it, *value)).collect();
        assert_eq!(all, [(member(1), 11), (member(2), 20), (member(3), 31), (member(4), 41)]);
        assert_eq!((members.remove(&member(2)), members.get(&member(2))), (Some(20), None));
        members.retain(|it, value| *it != member(1) && *value > 31);
        assert!(members.keys().eq(&[member(4)]));
    }
}
