//! The metaserver persists every disk generation within 5 s by its own clock (rule 10).
//!
//! The fault budget rolls a disk back only behind a persisted generation. This check keeps that
//! budget honest: a metaserver that persisted generations late would otherwise only be spared
//! rollbacks.

use std::collections::BTreeMap;

use tandem_metaserver::effect::MetaEffect;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

const DELAY_MAX: Span = Span::from_millis(5_000);

/// For each server, the time since which a metaserver process has had an unpersisted generation.
#[derive(Clone, Debug, Default)]
pub struct UnsavedAges(BTreeMap<ServerId, Time>);

impl UnsavedAges {
    /// The metaserver has accepted a newer generation of `server`.
    pub fn raised(&mut self, now: Time, server: ServerId) {
        self.0.entry(server).or_insert(now);
    }

    /// Checks the effects of one input.
    ///
    /// # Errors
    /// A generation is overdue.
    pub fn check(&mut self, now: Time, effects: &[MetaEffect]) -> Result<(), String> {
        for effect in effects {
            let MetaEffect::Persist { records, .. } = effect else { continue };
            for record in records {
                if let MetaRecord::Disk(row) = record {
                    self.0.remove(&row.server);
                }
            }
        }
        match self.0.iter().find(|(_, since)| now.since(**since) > DELAY_MAX) {
            Some((server, _)) => Err(format!("the age of {server} was not persisted within 5 s")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the check fails for an overdue generation, and passes once the generation is
    //! persisted.
    //! Method: one generation, checked around its deadline.

    use tandem_protocol::records::DiskRow;
    use tandem_protocol::types::{DiskGeneration, StateDirectoryId};

    use super::*;

    #[test]
    fn an_overdue_age_is_a_violation() {
        let (mut unsaved, server) = (UnsavedAges::default(), ServerId(1));
        unsaved.raised(Time(0), server);
        let late = Time(1) + DELAY_MAX;
        assert!(unsaved.check(Time(0) + DELAY_MAX, &[]).is_ok());
        assert!(unsaved.check(late, &[]).is_err());
        let row = DiskRow {
            server,
            directory_id: StateDirectoryId::default(),
            generation: DiskGeneration(2),
        };
        let persist = MetaEffect::Persist { number: 1, records: vec![MetaRecord::Disk(row)] };
        assert!(unsaved.check(late, &[persist]).is_ok());
    }
}
