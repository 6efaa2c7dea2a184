//! Writes a whole collection to a key, which replaces its value.
//!
//! ```text
//!   check -> if CONDITION: delete, append, set TTL -> if unchanged: append -> ...
//! ```
//!
//! Most collections need one write, which is atomic. A larger one is visible while it is
//! incomplete, and already has its TTL. An upload that fails deletes its incomplete collection, or
//! says that it may remain.
//!
//! The deadlines of a hash's fields follow all fields, and take effect with the last write. A rate
//! limit therefore delays them before the last fields are sent: the wait shortens no TTL, and the
//! hash does not look complete meanwhile.

use tandem_client::engine::BatchOutcome;
use tandem_client::{Error, NotDone, Session, Unknown};
use tandem_os::clock;
use tandem_protocol::collections::raw::{RawChunk, RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::keyspace::shown_name;
use tandem_protocol::message::{
    Action, Batch, Command, Condition, Only, Reply, Step, StepResult, Ttl, Update, When,
};
use tandem_protocol::text;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, Revision, Value};

use super::download::{Downloaded, DownloadedVersion, download};
use super::local::CollectionView;
use crate::{BackupError, BackupErrorKind};

/// How much earlier than this machine a primary may see a TTL end.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

const MAY_BE_INCOMPLETE: &str = "may be incomplete";

/// Why a collection was not written.
pub enum UploadError {
    /// `before_write` ended the upload before its first write, with this error.
    Cancelled(BackupError),
    /// The message says whether an incomplete collection may remain.
    Failed(BackupError),
}

impl From<BackupError> for UploadError {
    fn from(error: BackupError) -> UploadError {
        UploadError::Failed(error)
    }
}

impl UploadError {
    pub fn into_cause(self) -> BackupError {
        let (UploadError::Cancelled(cause) | UploadError::Failed(cause)) = self;
        cause
    }
}

pub struct CollectionUpload<'a> {
    pub session: &'a Session,
    pub key: &'a Key,
    pub collection: &'a CollectionView<'a>,
    /// Returns the TTL. It is called when the first write is sent.
    pub ttl_ms: &'a dyn Fn() -> Option<u64>,
    /// Returns the delay that converts the deadlines of fields to the cluster's clock. It is called
    /// when the last fields are sent.
    pub field_delay_ms: &'a dyn Fn() -> i64,
    /// Called before each write, with the bytes that no earlier call has included. It may wait, or
    /// end the upload.
    pub before_write: &'a dyn Fn(usize) -> Result<(), BackupError>,
}

/// The last chunks of a hash whose fields have TTLs: that with its last fields, and all later ones.
struct DeadlineChunks {
    start: RawCursor,
    bytes: usize,
    /// Set when the upload reaches `start`.
    delay_ms: Option<i64>,
}

/// The TTL that the first write sets.
#[derive(Clone, Copy)]
struct InitialTtl {
    ttl_ms: Option<u64>,
    sent_at: Time,
}

impl InitialTtl {
    /// The least that can remain of it.
    fn remaining_ms_min(self) -> Option<u64> {
        let age_ms = clock::now().since(self.sent_at).as_millis() + CLOCK_TOLERANCE_MS;
        self.ttl_ms.map(|it| it.saturating_sub(age_ms))
    }

    /// Whether `version` still has this TTL, as far as the clocks can tell.
    fn is_kept_by(self, version: DownloadedVersion) -> bool {
        let remaining_ms_max = self.ttl_ms.map(|it| it.saturating_add(CLOCK_TOLERANCE_MS));
        version.lease.is_none()
            && (self.remaining_ms_min()..=remaining_ms_max).contains(&version.ttl_ms)
    }
}

impl CollectionUpload<'_> {
    /// Returns false, and writes nothing, if `only` does not hold.
    pub async fn run(&self, only: Only) -> Result<bool, UploadError> {
        let mut deadlines = self.deadline_chunks()?;
        let (chunk, next) = self.chunk(RawCursor::default())?;
        if next.is_some() {
            self.check_elements().await?;
        }
        let delete = (only != Only::Absent).then(|| self.update(Action::Delete, Value::new()));
        self.wait(RawCursor::default(), &chunk, &mut deadlines).map_err(UploadError::Cancelled)?;
        let append = self.append_step(chunk, deadlines.as_ref())?;
        let ttl = InitialTtl { ttl_ms: (self.ttl_ms)(), sent_at: clock::now() };
        let expire = ttl.ttl_ms.map(|it| {
            self.update(Action::Expire(Ttl::Milliseconds(it.max(1)), When::Always), Value::new())
        });
        let steps = delete.into_iter().chain([append]).chain(expire).collect();
        let mut revision = match self.write(only, steps).await {
            Ok(Some(revision)) => revision,
            Ok(None) => return Ok(false),
            Err(failure) if next.is_some() && failure.kind == BackupErrorKind::UnknownOutcome => {
                return Err(self.with_state(failure, MAY_BE_INCOMPLETE));
            }
            Err(failure) => return Err(failure.into()),
        };
        let failure = match self.append(next, &mut revision, ttl, deadlines).await {
            Ok(true) => return Ok(true),
            Ok(false) => {
                if ttl.remaining_ms_min() == Some(0) && self.is_absent().await {
                    // The key has expired, as the complete collection would have.
                    return Ok(true);
                }
                self.refused("another client changed it")
            }
            Err(failure) => failure,
        };
        // The condition preserves the acknowledged writes of other clients.
        let delete = vec![self.update(Action::Delete, Value::new())];
        let delete = self.batch(Only::Revision(revision), delete);
        let state = match self.session.engine().execute_batch(delete).await {
            Ok(BatchOutcome::Committed { .. }) => "was incomplete, and has been deleted",
            Ok(BatchOutcome::ConditionFailed { .. }) | Err(_) => MAY_BE_INCOMPLETE,
        };
        Err(self.with_state(failure, state))
    }

    /// Checks that all elements are readable, and that the servers accept the longest one. Their
    /// limit may be lower than this client's, so it sends a write that cannot succeed: no key has
    /// revision 0.0.
    async fn check_elements(&self) -> Result<(), BackupError> {
        let digest = self.collection.digest().map_err(|it| self.refused(&format!("it {it}")))?;
        let put = self.update(Action::Put(Ttl::Endless), vec![0; digest.value_bytes()].into());
        let probe = self.batch(Only::Revision(Revision::default()), vec![put]);
        let Err(error) = self.session.engine().execute_batch_of_any_size(probe).await else {
            return Ok(());
        };
        // The probe has no effect, whatever its outcome.
        let mut failure = BackupError::from(match Error::from(error) {
            Error::Unknown { what, why: Unknown::Deadline { waiting } } => {
                Error::NotDone { what, why: NotDone::Deadline { waiting, refusal: None } }
            }
            Error::Unknown { what, why: Unknown::Refused(refusal) } => {
                Error::NotDone { what, why: NotDone::Refused(refusal) }
            }
            error => error,
        });
        if failure.kind == BackupErrorKind::UnknownOutcome {
            failure = BackupError::unavailable(self.refused("the cluster did not reply").message);
        }
        Err(failure.reworded(|cause| format!("{cause}; the key is unchanged")))
    }

    /// Writes the chunks from `cursor` on. `revision` is that of the last acknowledged write.
    /// Returns false if another client has changed the key.
    async fn append(
        &self,
        mut cursor: Option<RawCursor>,
        revision: &mut Revision,
        ttl: InitialTtl,
        mut deadlines: Option<DeadlineChunks>,
    ) -> Result<bool, BackupError> {
        while let Some(from) = cursor {
            let (chunk, next) = self.chunk(from)?;
            self.wait(from, &chunk, &mut deadlines)?;
            let steps = vec![self.append_step(chunk, deadlines.as_ref())?];
            let mut written = self.write(Only::Revision(*revision), steps.clone()).await?;
            // A large write does not learn its revision if a failover follows its commit (rule 61).
            if written.is_none()
                && let Some(current) =
                    self.revision_if_intact(from, ttl, deadlines.as_ref()).await?
            {
                *revision = current;
                written = self.write(Only::Revision(current), steps).await?;
            }
            let Some(written) = written else { return Ok(false) };
            (*revision, cursor) = (written, next);
        }
        Ok(true)
    }

    /// The key's revision, if the key has exactly what was written before `end`.
    async fn revision_if_intact(
        &self,
        end: RawCursor,
        ttl: InitialTtl,
        deadlines: Option<&DeadlineChunks>,
    ) -> Result<Option<Revision>, BackupError> {
        let Downloaded::Collection(stored, version) = download(self.session, self.key).await?
        else {
            return Ok(None);
        };
        let Some(stored) = stored.view().filter(|_| ttl.is_kept_by(version)) else {
            return Ok(None);
        };
        // The boundaries of chunks depend only on the entries.
        let mut from = RawCursor::default();
        loop {
            let (written, next) = self.chunk(from)?;
            let written = self.with_delayed_deadlines(written, deadlines)?;
            let (found, found_next) =
                stored.chunk(from).map_err(|error| self.refused(&format!("its copy {error}")))?;
            if found != written {
                return Ok(None);
            }
            match next.filter(|&next| next != end) {
                Some(next) => from = next,
                None => return Ok(found_next.is_none().then_some(version.revision)),
            }
        }
    }

    fn deadline_chunks(&self) -> Result<Option<DeadlineChunks>, BackupError> {
        if self.collection.earliest_field_deadline().is_none() {
            return Ok(None);
        }
        let (mut start, mut bytes) = (RawCursor::default(), 0);
        let mut cursor = Some(start);
        while let Some(from) = cursor {
            let chunk;
            (chunk, cursor) = self.chunk(from)?;
            let chunk_bytes = bytes_of(&chunk);
            if !chunk.without_field_deadlines().entries.is_empty() {
                (start, bytes) = (from, 0);
            }
            bytes += chunk_bytes;
        }
        Ok(Some(DeadlineChunks { start, bytes, delay_ms: None }))
    }

    /// Waits until `chunk`, which starts at `from`, may be sent.
    fn wait(
        &self,
        from: RawCursor,
        chunk: &RawChunk,
        deadlines: &mut Option<DeadlineChunks>,
    ) -> Result<(), BackupError> {
        match deadlines {
            Some(DeadlineChunks { delay_ms: Some(_), .. }) => (self.before_write)(0),
            Some(deadlines) if deadlines.start == from => {
                (self.before_write)(deadlines.bytes)?;
                deadlines.delay_ms = Some(self.collection.valid_delay((self.field_delay_ms)()));
                Ok(())
            }
            _ => (self.before_write)(bytes_of(chunk)),
        }
    }

    fn append_step(
        &self,
        chunk: RawChunk,
        deadlines: Option<&DeadlineChunks>,
    ) -> Result<Step, BackupError> {
        let chunk = self.with_delayed_deadlines(chunk, deadlines)?;
        Ok(Step::collection(self.key.clone(), &Operation::Raw(RawOperation::Append(chunk))))
    }

    fn with_delayed_deadlines(
        &self,
        chunk: RawChunk,
        deadlines: Option<&DeadlineChunks>,
    ) -> Result<RawChunk, BackupError> {
        match deadlines.and_then(|it| it.delay_ms) {
            None | Some(0) => Ok(chunk),
            Some(delay_ms) => chunk
                .delay_field_deadlines(delay_ms)
                .ok_or_else(|| self.refused("a field has an invalid expiry time")),
        }
    }

    /// Applies all steps or none. Returns the new revision of the key, or `None` if `only` does not
    /// hold.
    async fn write(&self, only: Only, steps: Vec<Step>) -> Result<Option<Revision>, BackupError> {
        let outcome =
            self.session.engine().execute_batch_of_any_size(self.batch(only, steps)).await?;
        let BatchOutcome::Committed { results, position } = outcome else { return Ok(None) };
        let appended = Some(OperationReply::Raw(RawReply::Appended));
        let is_appended = |it: &StepResult| match it {
            StepResult::Collection(reply, _) => reply.decode() == appended,
            _ => false,
        };
        match position {
            Some(position) if results.iter().any(is_appended) => Ok(Some(position.revision())),
            _ => Err(self.refused("the cluster did not accept its elements")),
        }
    }

    async fn is_absent(&self) -> bool {
        let stat = self.session.engine().execute(Command::Stat { key: self.key.clone() }).await;
        matches!(stat, Ok(Reply::Absent { .. }))
    }

    fn chunk(&self, from: RawCursor) -> Result<(RawChunk, Option<RawCursor>), BackupError> {
        self.collection.chunk(from).map_err(|error| self.refused(&format!("it {error}")))
    }

    fn update(&self, action: Action, operand: Value) -> Step {
        Step::update(self.key.clone(), Update { only: Only::Always, action }, operand)
    }

    fn batch(&self, only: Only, steps: Vec<Step>) -> Batch {
        let condition = (only != Only::Always).then(|| Condition::new(self.key.clone(), only));
        Batch { conditions: condition.into_iter().collect(), steps }
    }

    fn name(&self) -> String {
        format!("the {} {}", self.collection.kind, text::in_quotes(shown_name(self.key)))
    }

    fn with_state(&self, failure: BackupError, state: &str) -> UploadError {
        failure.reworded(|cause| format!("{cause}; {} {state}", self.name())).into()
    }

    fn refused(&self, cause: &str) -> BackupError {
        BackupError::refused(format!("cannot write {}: {cause}", self.name()))
    }
}

fn bytes_of(chunk: &RawChunk) -> usize {
    chunk.entries.iter().map(|(_, entry)| entry.bytes() as usize).sum()
}
