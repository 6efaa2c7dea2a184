//! Typed commands and replies, and the kinds of sessions that the sidecar needs.

use std::sync::PoisonError;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Command, LeaseState, Refusal, Reply};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::Key;
use tandem_session::session::{NotDoneReason, SessionCallOutcome};

use super::{CommandPipeline, Engine, Recipient};
use crate::api::answers::result_of;
use crate::compat::NotDone;
use crate::runtime::mailbox::SessionPurpose;
use crate::{Error, Result, Session};

/// The result of `Engine::read_page`.
#[derive(Debug)]
pub enum PageOrDamage {
    Page(Reply),
    /// As in `Refusal::Damaged`.
    Damaged {
        resume_after: Option<Key>,
    },
}

impl<'a> Engine<'a> {
    /// The transactions that have started a write in several key sets since the previous call.
    #[must_use]
    pub fn take_two_phase_commits(&self, keyspace: Keyspace) -> u64 {
        let counts = self.mailbox().two_phase_commits.lock();
        counts.unwrap_or_else(PoisonError::into_inner).remove(&keyspace).unwrap_or(0)
    }

    /// The maximum value length in `Client::limits`, in bytes.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.client().limits().value_bytes_max as usize
    }

    /// The longest value in one request or reply.
    #[must_use]
    pub fn inline_bytes_max(&self) -> usize {
        self.client().row_limits().value_bytes_max as usize
    }

    /// Returns a handle whose transactions last up to `timeout` instead of the handle's timeout,
    /// but only while a server may have applied their commit.
    #[must_use]
    pub fn with_commit_timeout(&self, timeout: Duration) -> Session {
        let mut session = self.0.clone();
        session.commit_timeout = Some(timeout.into());
        session
    }

    /// Returns a handle that retries a removal of data while one of `recipients` waits (rule 49).
    #[must_use]
    pub fn with_recipients(&self, recipients: impl IntoIterator<Item = Recipient>) -> Session {
        let mut session = self.0.clone();
        session.recipients = Some(recipients.into_iter().collect());
        session
    }

    /// See `with_recipients`.
    #[must_use]
    pub fn recipients(&self) -> &'a [Recipient] {
        self.0.recipients.as_deref().unwrap_or_default()
    }

    /// The client's session for renewals and long polls, with the timeout of this handle. Thousands
    /// of leases therefore leave the application's limit of operations in flight untouched.
    #[must_use]
    pub fn for_background(&self) -> Session {
        let client = self.client();
        let open = || client.open_slot(SessionPurpose::Background);
        let slot = *client.shared.background_slot.get_or_init(open);
        client.handle_to(slot).with_timeout(self.timeout())
    }

    /// Another session of the same client, for the queries of one watch.
    #[must_use]
    pub fn for_watch(&self) -> Session {
        self.client().open(SessionPurpose::Watch)
    }

    /// The implementation of [`Session::batch`], on typed commands and replies.
    pub fn execute_all(&self, commands: Vec<Command>) -> BoxFuture<'_, Vec<Result<Reply>>> {
        Box::pin(async move {
            let batch_permits = self.batch_permits();
            let mut results: Vec<Option<Result<Reply>>> = commands.iter().map(|_| None).collect();
            let mut rest = (0..).zip(commands).peekable();
            let mut pipeline = self.command_pipeline();
            let mut ended = Vec::new();
            // The permits for this batch's requests in flight. They are returned even if the future
            // is dropped.
            let mut held =
                batch_permits.try_acquire_many(0).expect("the semaphore is never closed");
            loop {
                while rest.peek().is_some()
                    && let Ok(permit) = batch_permits.try_acquire()
                {
                    held.merge(permit);
                    rest.next().into_iter().for_each(|(tag, it)| pipeline.submit(it, tag));
                }
                // Only a batch that holds no permit waits for one, so batches cannot deadlock.
                if pipeline.in_flight() == 0 {
                    let Some((tag, command)) = rest.next() else { break };
                    held.merge(
                        batch_permits.acquire().await.expect("the semaphore is never closed"),
                    );
                    pipeline.submit(command, tag);
                }
                pipeline.next_batch(&mut ended).await;
                drop(held.split(ended.len()));
                for (number, result) in ended.drain(..) {
                    results[number as usize] = Some(result);
                }
            }
            results.into_iter().map(|result| result.expect("every operation completes")).collect()
        })
    }

    /// Creates a pipeline of typed commands.
    #[must_use]
    pub fn command_pipeline(&self) -> CommandPipeline {
        CommandPipeline::new(self.0.clone())
    }

    /// The implementation of [`Session::begin`], on a typed command and reply.
    pub fn execute(&self, command: Command) -> impl Future<Output = Result<Reply>> + use<> {
        self.submit_any_size(command)
    }

    /// Returns the cluster's mapping of keys to key sets.
    pub async fn spread(&self) -> Result<Partitioner> {
        match self.mailbox().partitioner.get() {
            Some(partitioner) => Ok(*partitioner),
            None => Ok(self.view("scan").await?.spread()),
        }
    }

    /// Like `Session::count_keys`, for one database or for all.
    pub async fn count_keys_in(&self, database: Option<Database>) -> Result<u64> {
        let partitioner = self.spread().await?;
        let count = |set| Command::Count { set, database };
        let commands =
            partitioner.key_sets_of(database.unwrap_or_default().prefix()).map(count).collect();
        let mut total = 0_u64;
        for reply in self.execute_all(commands).await {
            let Reply::Count { keys, .. } = reply? else {
                return Err(Error::NotDone { what: "count".to_owned(), why: NotDone::Misfit });
            };
            total = total.saturating_add(keys);
        }
        Ok(total)
    }

    /// The remaining TTL of a key for which a read returned `ttl_ms` and `lease`. This costs a
    /// request if the key is attached to a lease in another key set.
    pub async fn remaining_ttl(
        &self,
        ttl_ms: Option<u64>,
        lease: Option<LeaseId>,
    ) -> Result<Option<Duration>> {
        let (None, Some(lease)) = (ttl_ms, lease) else {
            return Ok(ttl_ms.map(Duration::from_millis));
        };
        let info = self.find_lease(lease).await?.filter(|it| it.state != LeaseState::Revoked);
        // The keys of a lease that has ended are about to be deleted.
        Ok(Some(Duration::from_millis(info.map_or(1, |it| it.remaining_ms))))
    }

    /// Runs a range read. Unlike an `Error`, the result has the end of a damaged range.
    ///
    /// # Errors
    /// The read has failed for another reason.
    pub async fn read_page(&self, command: Command) -> Result<PageOrDamage> {
        match self.submit(command.clone()).await {
            Some(SessionCallOutcome::NotDone(NotDoneReason::Refused(Refusal::Damaged {
                resume_after,
            }))) => Ok(PageOrDamage::Damaged { resume_after }),
            outcome => result_of(&command, outcome).map(PageOrDamage::Page),
        }
    }
}
