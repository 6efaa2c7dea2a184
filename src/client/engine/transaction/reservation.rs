//! The reservation that keeps writers off the keys of a contended transaction (rule 62).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tandem_os::clock;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Condition, Reply, Requirement, Reservation,
    ReservationUse,
};
use tandem_protocol::placement::Partitioner;

use crate::api::answers::ErrorContext;
use crate::api::error::ErrorKind;
use crate::api::handle::Session;
use crate::engine::claims::Claims;
use crate::engine::{Result, reservation_clock};

/// Dropping the last clone releases the keys.
#[derive(Clone)]
pub(super) struct KeyReservation {
    reservation: Reservation,
    partitioner: Partitioner,
    pub(super) claims: Arc<Claims>,
    is_denied: Arc<AtomicBool>,
}

impl KeyReservation {
    pub(super) async fn new(session: &Session, is_first_attempt: bool) -> Result<KeyReservation> {
        let partitioner = session.engine().spread().await?;
        let claims = Claims::new(session);
        let since_us = session.mailbox().reservation_clock.issue(clock::now());
        Ok(KeyReservation {
            reservation: Reservation { since_us, nonce: claims.nonce, is_first_attempt },
            partitioner,
            claims,
            is_denied: Arc::default(),
        })
    }

    /// The reservation for the retries after this one's first attempt. It is as old.
    pub(super) fn renewed(self, session: &Session) -> KeyReservation {
        let claims = Claims::new(session);
        let reservation =
            Reservation { nonce: claims.nonce, is_first_attempt: false, ..self.reservation };
        KeyReservation { reservation, claims, ..self }
    }

    pub(super) fn is_first_attempt(&self) -> bool {
        self.reservation.is_first_attempt
    }

    /// False once the client has read a key that it may not reserve.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_denied.load(Relaxed)
    }

    /// Marks the batch of each key set as the transaction's last. A commit without writes keeps its
    /// keys, because it may check them twice (rule 41). Without a mark, it would wait for its own
    /// reservation once a key has reached its deadline.
    pub(super) fn end_with(&self, commit: &mut Batch) {
        let usage =
            if commit.steps.is_empty() { ReservationUse::Keep } else { ReservationUse::End };
        let keys = commit.conditions.iter().map(|condition| &condition.key);
        let written = commit.steps.iter().filter(|step| step.writes_key()).map(|step| &step.key);
        let by_set: BTreeMap<_, _> =
            written.chain(keys).map(|key| (self.partitioner.key_set(key), key)).collect();
        let requires = Requirement::Reserved(self.reservation, usage);
        let marks = Vec::from_iter(
            by_set
                .into_values()
                .map(|key| Condition { key: key.clone(), requires: requires.clone() }),
        );
        // `on_committed` finds the marks at the front.
        commit.conditions.splice(..0, marks);
    }

    /// Releases the key sets that a commit does not use, so that nobody waits for its reply there.
    pub(super) fn release_unused(&self, commit: &Batch) {
        let used = BTreeSet::from_iter(commit.keys().map(|key| self.partitioner.key_set(key)));
        self.claims.release(|set| !used.contains(set));
    }

    /// A batch that `end_with` has marked has committed, so its key sets need no release.
    pub(super) fn on_committed(&self, commit: &Batch) {
        let marks = commit
            .conditions
            .iter()
            .take_while(|it| matches!(it.requires, Requirement::Reserved(_, ReservationUse::End)));
        marks.for_each(|mark| self.claims.forget(self.partitioner.key_set(&mark.key)));
    }
}

/// Sends a read-only batch on one key set, and reserves its keys if the client may write them.
/// The index of a failed condition may count the reservation.
pub(super) async fn read(
    session: &Session,
    reservation: Option<&KeyReservation>,
    mut batch: Batch,
) -> Result<Reply> {
    let subject = ErrorContext::of_batch(&batch);
    let send = async |batch| {
        let command = Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }));
        subject.answer(session.submit(command).await)
    };
    let first_key = batch.keys().next().cloned();
    if let Some((own, key)) = reservation.zip(first_key) {
        let set = own.partitioner.key_set(&key);
        own.claims.add(set);
        reservation_clock::refresh(session, set);
        let requires = Requirement::Reserved(own.reservation, ReservationUse::Extend);
        batch.conditions.insert(0, Condition { key, requires });
        match send(batch.clone()).await {
            // Reserving a key needs write permission (rule 62), but the read alone may pass.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                own.is_denied.store(true, Relaxed);
                batch.conditions.remove(0);
            }
            reply => return Ok(reply?),
        }
    }
    Ok(send(batch).await?)
}
