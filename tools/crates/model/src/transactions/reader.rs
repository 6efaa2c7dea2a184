//! The client of a read without locks (rules 37 and 41).
//!
//! A read of one key set is one request. A read of several key sets reads them in parallel, and
//! then reads them again to validate the values. It ends if the validation fails or a secondary
//! redirects it, because a retry is like a read that begins later.

use tandem_protocol::mutants::Mutant;

use super::keys::{Keys, SetId, Values};
use super::spec::TransactionSpec;

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ModelReader {
    /// The keys whose reply is outstanding in the current phase. None remain when the read ends.
    awaited: Keys,
    is_validating: bool,
    /// The primary's commit point, once a secondary has obtained it for this read (rule 18).
    pub read_index: Option<u8>,
    values: Values,
    /// Every state that the keys have had in the serial order since the first request arrived.
    instants: Vec<Values>,
}

/// The result of a read, and the results that would have been correct.
#[derive(Clone, Debug)]
pub struct ReadResult {
    pub values: Values,
    pub instants: Vec<Values>,
}

impl ModelReader {
    #[must_use]
    pub fn new(keys: Keys) -> ModelReader {
        ModelReader { awaited: keys, ..ModelReader::default() }
    }

    #[must_use]
    pub fn awaits(&self, set: SetId) -> bool {
        self.awaited.overlaps(set.keys())
    }

    #[must_use]
    pub fn has_begun(&self) -> bool {
        !self.instants.is_empty()
    }

    /// Notes the current values of the keys in the serial order.
    pub fn observe(&mut self, values: Values) {
        if self.instants.last() != Some(&values) {
            self.instants.push(values);
        }
    }

    /// Handles a reply, and returns the result if the read has succeeded.
    pub fn on_reply(
        &mut self,
        spec: &TransactionSpec,
        set: SetId,
        values: Values,
    ) -> Option<ReadResult> {
        let keys = spec.read.within(set);
        if self.is_validating && self.values.only(keys) != values {
            *self = ModelReader::default();
            return None;
        }
        if !self.awaits(set) {
            return None;
        }
        self.values.copy_from(values, keys);
        self.awaited = self.awaited.without(keys);
        if self.awaited != Keys::NONE {
            return None;
        }
        if !self.is_validating && keys != spec.read && !spec.planted(Mutant::ValidationSkipped) {
            (self.is_validating, self.awaited) = (true, spec.read);
            return None;
        }
        let ModelReader { values, instants, .. } = std::mem::take(self);
        Some(ReadResult { values, instants })
    }
}
