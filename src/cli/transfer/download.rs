//! Reads one version of a key of any type from the cluster.
//!
//! A large collection needs several reads. They must all find the same revision.

use tandem_client::{BatchOutcome, Session};
use tandem_protocol::collections::raw::{RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::{Batch, Step, StepResult};
use tandem_protocol::text;
use tandem_protocol::types::{Key, Revision};
use tandem_server::Exit;

use super::local::{LocalCollection, LocalCollectionError};
use crate::backup::positions::unexpected_reply;
use crate::failure::CommandError;

/// The size of the entries in one read. The last entry may exceed it.
const CHUNK_BYTES: u32 = 1 << 20;

pub enum Downloaded {
    Collection(Box<LocalCollection>, Revision),
    Absent,
    String,
    /// The collection changed between two reads.
    Changed,
}

pub async fn download(session: &Session, key: &Key) -> Result<Downloaded, CommandError> {
    let failed = |cause: &dyn std::fmt::Display| CommandError {
        exit: Exit::Refused,
        message: format!("{} {cause}", text::in_quotes(key)),
    };
    let mut collection = Box::new(LocalCollection::new(usize::MAX));
    let (mut from, mut first_revision) = (RawCursor::default(), None);
    loop {
        let read = Operation::Raw(RawOperation::Read { from, bytes_max: CHUNK_BYTES });
        let steps = vec![Step::collection(key.clone(), &read)];
        let outcome = session.execute_batch(Batch { conditions: Vec::new(), steps }).await?;
        let BatchOutcome::Committed { results, .. } = outcome else {
            return Err(unexpected_reply().into());
        };
        let (revision, reply) = match &results[..] {
            [StepResult::Collection(reply, Some(revision))] => (*revision, reply.decode()),
            [StepResult::Collection(_, None)] => return Ok(Downloaded::Absent),
            [StepResult::WrongKind(_)] => return Ok(Downloaded::String),
            [StepResult::Corrupt] => return Err(failed(&LocalCollectionError::Invalid)),
            _ => return Err(unexpected_reply().into()),
        };
        if *first_revision.get_or_insert(revision) != revision {
            return Ok(Downloaded::Changed);
        }
        let Some(OperationReply::Raw(RawReply::Chunk { chunk, next })) = reply else {
            return Err(unexpected_reply().into());
        };
        match collection.execute(&Operation::Raw(RawOperation::Append(chunk))) {
            Ok(OperationReply::Raw(RawReply::Appended)) => {}
            Ok(_) => return Err(unexpected_reply().into()),
            Err(error) => return Err(failed(&error)),
        }
        let Some(next) = next else { return Ok(Downloaded::Collection(collection, revision)) };
        from = next;
    }
}
