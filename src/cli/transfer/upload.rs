//! Writes a whole collection to a key, which replaces its value.
//!
//! ```text
//!   if CONDITION: delete, append -> if unchanged: append -> ... -> if unchanged: append, set TTL
//! ```
//!
//! Most collections need one write, which is atomic. A larger one is visible while it is
//! incomplete. Invariant: an incomplete collection has no TTL, so a restore with `--over` replaces
//! it. An upload that fails deletes its incomplete collection, or says that it may remain.

use tandem_client::{BatchOutcome, Session};
use tandem_protocol::collections::raw::{RawChunk, RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::{
    Action, Batch, Condition, Only, Step, StepResult, Ttl, Update, When,
};
use tandem_protocol::text;
use tandem_protocol::types::{Key, Revision, Value};
use tandem_server::Exit;

use super::local::CollectionView;
use crate::failure::CommandError;

pub struct CollectionUpload<'a> {
    pub session: &'a Session,
    pub key: &'a Key,
    pub collection: &'a CollectionView<'a>,
    pub ttl_ms: Option<u64>,
    /// Called with the size of each write before it is sent. It may wait, or end the upload.
    pub before_write: &'a dyn Fn(usize) -> Result<(), CommandError>,
}

impl CollectionUpload<'_> {
    /// Returns false, and writes nothing, if `only` does not hold.
    pub async fn run(&self, only: Only) -> Result<bool, CommandError> {
        let (chunk, next) = self.chunk(RawCursor::default())?;
        let delete = (only != Only::Absent).then(|| self.update(Action::Delete));
        let Some(mut revision) = self.write(only, delete, chunk, next.is_none()).await? else {
            return Ok(false);
        };
        let Err(CommandError { exit, message }) = self.append(next, &mut revision).await else {
            return Ok(true);
        };
        let delete = self.batch(Only::Revision(revision), vec![self.update(Action::Delete)]);
        let state = match self.session.execute_batch(delete).await {
            Ok(BatchOutcome::Committed { .. }) => "was incomplete, and has been deleted",
            Ok(BatchOutcome::ConditionFailed { .. }) | Err(_) => "may be incomplete",
        };
        Err(CommandError { exit, message: format!("{message}; {} {state}", self.name()) })
    }

    /// Writes the chunks from `cursor` on. `revision` is that of the last acknowledged write.
    async fn append(
        &self,
        mut cursor: Option<RawCursor>,
        revision: &mut Revision,
    ) -> Result<(), CommandError> {
        while let Some(from) = cursor {
            let (chunk, next) = self.chunk(from)?;
            let written = self.write(Only::Revision(*revision), None, chunk, next.is_none());
            *revision = written.await?.ok_or_else(|| self.refused("another client changed it"))?;
            cursor = next;
        }
        Ok(())
    }

    /// Returns the new revision of the key, or `None` if `only` does not hold.
    async fn write(
        &self,
        only: Only,
        delete: Option<Step>,
        chunk: RawChunk,
        is_last: bool,
    ) -> Result<Option<Revision>, CommandError> {
        (self.before_write)(chunk.entries.iter().map(|it| it.1.bytes() as usize).sum())?;
        let index = usize::from(delete.is_some());
        let append =
            Step::collection(self.key.clone(), &Operation::Raw(RawOperation::Append(chunk)));
        let ttl = self.ttl_ms.filter(|_| is_last).map(|it| Ttl::Milliseconds(it.max(1)));
        let expire = ttl.map(|ttl| self.update(Action::Expire(ttl, When::Always)));
        let steps = delete.into_iter().chain([append]).chain(expire).collect();
        let outcome = self.session.execute_batch(self.batch(only, steps)).await?;
        let BatchOutcome::Committed { results, position } = outcome else { return Ok(None) };
        match (results.get(index..), position) {
            (Some([StepResult::Collection(reply, _), expired @ ..]), Some(position))
                if reply.decode() == Some(OperationReply::Raw(RawReply::Appended))
                    && expired.iter().all(|it| matches!(it, StepResult::Written(_))) =>
            {
                Ok(Some(position.revision()))
            }
            (Some([StepResult::TooLong, ..]), _) => {
                Err(self.refused("an element is longer than the cluster's value_bytes_max"))
            }
            _ => Err(self.refused("the cluster did not accept its elements")),
        }
    }

    fn chunk(&self, from: RawCursor) -> Result<(RawChunk, Option<RawCursor>), CommandError> {
        self.collection.chunk(from).map_err(|error| self.refused(&format!("it {error}")))
    }

    fn update(&self, action: Action) -> Step {
        Step::update(self.key.clone(), Update { only: Only::Always, action }, Value::new())
    }

    fn batch(&self, only: Only, steps: Vec<Step>) -> Batch {
        let condition = (only != Only::Always).then(|| Condition::new(self.key.clone(), only));
        Batch { conditions: condition.into_iter().collect(), steps }
    }

    fn name(&self) -> String {
        format!("the {} {}", self.collection.kind, text::in_quotes(self.key))
    }

    fn refused(&self, cause: &str) -> CommandError {
        let message = format!("cannot write {}: {cause}", self.name());
        CommandError { exit: Exit::Refused, message }
    }
}
