//! Released methods and types whose current counterparts have other signatures. The workspace does
//! not use them; `tandem` exports them under their released paths.

use super::released::Request;
use super::upgrade_request;
use crate::limits::ServerLimits;
use crate::message::{
    Command, CurrentValue, Grant, KeyRules, OnPending, SizeLimits, Update, UpdateOutcome,
};
use crate::time::Span;
use crate::types::{Change, Expiry, Value, Written};

fn command_of(request: &Request) -> Option<Command> {
    upgrade_request(request.clone()).ok().map(|it| it.command)
}

impl Request {
    /// Returns true if the request may store a value.
    #[must_use]
    pub fn stores(&self) -> bool {
        command_of(self).is_some_and(|it| it.stores())
    }
}

impl Grant {
    #[doc(hidden)]
    #[must_use]
    pub fn allows(&self, request: &Request) -> bool {
        command_of(request).is_some_and(|it| self.permits(&it))
    }
}

impl KeyRules {
    #[doc(hidden)]
    #[must_use]
    pub fn early(&self, request: &Request) -> Option<OnPending> {
        self.primary_only_rule(&command_of(request)?)
    }
}

/// The released form of `UpdateOutcome`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Updated {
    Changed(Change, Written),
    Same,
    Unmet,
    TooLong,
}

impl Update {
    #[doc(hidden)]
    #[must_use]
    pub fn apply(
        &self,
        found: Option<CurrentValue<'_>>,
        operand: &Value,
        now: Expiry,
        bytes_max: usize,
    ) -> Updated {
        match self.evaluate(found, operand, now, bytes_max) {
            UpdateOutcome::Changed(change, written) => Updated::Changed(change, written),
            UpdateOutcome::Unchanged => Updated::Same,
            // No released action can be rejected.
            UpdateOutcome::Unmet | UpdateOutcome::Rejected(_) => Updated::Unmet,
            UpdateOutcome::TooLong => Updated::TooLong,
        }
    }
}

/// Defines `Limits` from its fields, and from the methods that it forwards to `ServerLimits`.
macro_rules! released_limits {
    ($($field:ident: $type:ty),*; $($method:ident = $current:ident -> $result:ty),*) => {
        /// The released subset of `ServerLimits`.
        #[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
        pub struct Limits {
            $(pub $field: $type,)*
        }

        impl From<ServerLimits> for Limits {
            fn from(limits: ServerLimits) -> Limits {
                Limits { $($field: limits.$field,)* }
            }
        }

        impl Limits {
            fn current(&self) -> ServerLimits {
                ServerLimits { $($field: self.$field,)* ..ServerLimits::default() }
            }

            $(#[must_use]
            pub fn $method(&self) -> $result {
                self.current().$current()
            })*
        }
    };
}

released_limits! {
    key_bytes_max: u32, value_bytes_max: u32, window_ops_max: usize, window_bytes_max: usize,
    queue_requests_max: usize, queue_bytes_max: usize, dedup_records_max: usize,
    expiries_bytes_max: u32, learner_lag_ops_max: u64, learner_lag_bytes_max: usize,
    worker_window_bytes_max: usize, worker_queue_bytes_max: usize, lease_ms_max: u64,
    chunk_bytes_max: u32, chunk_items_max: u32, changes_items_max: u32, chunks_in_flight_max: u32,
    prepare_bytes_max: usize, page_items_max: u32, page_bytes_max: u32, datagram_sets_max: usize,
    min_write_copies: u16;
    write_bytes_max = write_bytes_max -> usize,
    sizes = sizes -> SizeLimits,
    allow_large = allow_large -> bool,
    standstill = large_write_allowance -> Span,
    silence = large_read_allowance -> Span,
    learner_lag_bytes = learner_lag_bytes -> usize,
    link_bytes_max = link_bytes_max -> usize,
    copies_max = concurrent_copies_max -> usize
}

impl Default for Limits {
    fn default() -> Limits {
        ServerLimits::default().into()
    }
}
