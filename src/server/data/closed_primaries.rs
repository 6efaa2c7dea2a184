//! Distinguishes a primary that does not serve from one that is just taking over, for `/readyz`.

use std::collections::BTreeSet;

use tandem_protocol::types::KeySet;

/// The key sets whose primary on this worker was not open in the previous sample, if there is one.
#[derive(Default)]
pub struct ClosedPrimaries(Option<BTreeSet<KeySet>>);

impl ClosedPrimaries {
    /// Records a sample. Returns how many of its key sets were not served at the previous sample
    /// either. A server that has just started has served none.
    pub fn sample(&mut self, closed: BTreeSet<KeySet>) -> usize {
        let unserved = self.0.as_ref().map_or(closed.len(), |it| it.intersection(&closed).count());
        self.0 = Some(closed);
        unserved
    }
}

#[cfg(test)]
mod tests {
    //! Goal: handovers do not count as unserved, but a start and a stuck handover do.
    //! Method: a series of samples.

    use super::*;

    #[test]
    fn a_key_set_counts_if_it_stays_closed() {
        let mut primaries = ClosedPrimaries::default();
        let samples: [&[u16]; 6] = [&[0, 1], &[], &[2], &[3], &[3, 4], &[]];
        let counts = samples.map(|it| primaries.sample(it.iter().copied().map(KeySet).collect()));
        assert_eq!(counts, [2, 0, 0, 0, 1, 0]);
    }
}
