//! Bounds the memory of a transaction whose client has a `MemoryPool`. Others have no limit.
//!
//! The size of an operation's result is unknown until the operation has run. So it runs with a
//! small limit first, and again with a larger one once the transaction has reserved that much.

use std::sync::Arc;

use tandem_protocol::collections::CollectionLimits;
use tandem_protocol::message::{Action, StepAction};

use super::BufferedTransaction;
use super::steps::MissingData;
use crate::api::handle::Session;
use crate::engine::memory::MemoryReservation;
use crate::engine::{EngineError, Result};

/// The memory of an element of a result, apart from its bytes.
pub const ELEMENT_BYTES: usize = 64;

/// The first limit on the result of an operation, which needs no reservation.
const SMALL_RESULT_BYTES: usize = 64 << 10;

/// The factor between the limits of two runs of an operation.
const RESULT_GROWTH: usize = 4;

#[derive(Clone)]
pub(super) struct TransactionMemory {
    reservation: Option<Arc<MemoryReservation>>,
    /// The current limit on the result of an operation.
    result_bytes: usize,
    /// What the caller holds besides the transaction's data.
    working_bytes: usize,
}

impl TransactionMemory {
    pub(super) fn new(session: &Session) -> TransactionMemory {
        let reservation = session.engine().reserve_memory().map(Arc::new);
        TransactionMemory { reservation, result_bytes: SMALL_RESULT_BYTES, working_bytes: 0 }
    }
}

impl BufferedTransaction {
    /// Reserves `bytes` for the caller's own data, instead of the amount of the previous call.
    pub fn try_reserve(&mut self, bytes: usize) -> std::result::Result<(), MissingData> {
        self.memory.working_bytes = bytes;
        self.try_grow(0)
    }

    /// Reserves the memory for a step, which may pad a string up to an offset.
    pub(super) fn try_reserve_for(
        &self,
        action: &StepAction,
    ) -> std::result::Result<(), MissingData> {
        let padding = match action {
            StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
                match update.action {
                    Action::Overwrite(offset) => offset as usize,
                    Action::SetBit(bit, _) => (bit / 8) as usize,
                    _ => 0,
                }
            }
            _ => 0,
        };
        self.try_grow(padding.min(self.session.engine().value_bytes_max()))
    }

    fn try_grow(&self, further: usize) -> std::result::Result<(), MissingData> {
        let reservation = self.memory.reservation.as_ref();
        let is_granted = reservation.is_none_or(|it| it.try_grow(self.memory_bytes() + further));
        if is_granted { Ok(()) } else { Err(MissingData::Memory(further)) }
    }

    /// Waits for the memory of the transaction's data, and of `further` bytes.
    pub(super) async fn grow(&self, further: usize) -> Result<()> {
        let Some(reservation) = &self.memory.reservation else { return Ok(()) };
        reservation.grow(self.memory_bytes() + further, &self.session).await
    }

    /// Like `grow`, for reads that have arrived and that `read_bytes` does not count yet.
    pub(super) async fn admit_reads(&self, bytes: usize) -> Result<()> {
        if self.read_bytes + bytes > self.session.engine().command_bytes_max() {
            return Err(self.out_of_memory());
        }
        self.grow(bytes).await
    }

    /// The limits for the next run of an operation.
    pub(super) fn collection_limits(&self) -> CollectionLimits {
        let element_bytes_max = self.session.engine().value_bytes_max();
        let unlimited = CollectionLimits { element_bytes_max, ..CollectionLimits::UNLIMITED };
        if self.memory.reservation.is_none() {
            return unlimited;
        }
        CollectionLimits {
            read_entries_max: (self.memory.result_bytes / ELEMENT_BYTES) as u64,
            read_bytes_max: self.memory.result_bytes as u64,
            ..unlimited
        }
    }

    /// Fails if `collection_limits` are at their maximum.
    pub(super) fn raise_collection_limits(&mut self) -> Result<()> {
        let bytes = self.memory.result_bytes;
        let bytes_max = self.session.engine().command_bytes_max();
        self.memory.result_bytes = bytes.saturating_mul(RESULT_GROWTH).min(bytes_max);
        if bytes < bytes_max { Ok(()) } else { Err(self.out_of_memory()) }
    }

    fn memory_bytes(&self) -> usize {
        let TransactionMemory { result_bytes, working_bytes, .. } = self.memory;
        let result_bytes = result_bytes.saturating_sub(SMALL_RESULT_BYTES);
        self.read_bytes + self.written_bytes + result_bytes + working_bytes
    }

    fn out_of_memory(&self) -> EngineError {
        EngineError::OutOfMemory { bytes_max: self.session.engine().command_bytes_max() }
    }
}
