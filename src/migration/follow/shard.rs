//! Passes one shard's stream from its link to the applier.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tandem_backup::field_delay_ms;
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::time::Time;
use tandem_redis::follow::{ReplicationStream, ShardPosition, StreamApplier};

use super::links::{ShardLink, SourceSample};
use super::warnings::Warnings;
use super::{Interruption, repair};
use crate::source::{ShardClient, Source, SourcePrimary};
use crate::{elapsed, wall_ms};

/// The part of the stream that is parsed in advance. It fills a batch.
const QUEUED_BYTES_MAX: u64 = 1 << 20;

/// Allows for a new primary whose clock is behind.
const CLOCK_MARGIN_MS: i64 = 60_000;

/// Ten lookups of the source's offset.
const SAMPLE_AGE_MAX_MS: i64 = 5_000;

const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct ShardFollower {
    index: usize,
    link: Arc<Mutex<ShardLink>>,
    stream: ReplicationStream,
    /// The shard at the start. Its slots do not change.
    first: SourcePrimary,
    applied_offset: u64,
    replication_id: String,
    /// The sample that the applier has not reached yet.
    awaited: Option<SourceSample>,
    /// No later command of this stream has found a key that expires before this time.
    pub horizon_ms: i64,
    client: Option<ShardClient>,
    repair_failed_at: Option<Time>,
}

/// How far a shard is behind its source.
pub struct ShardLag {
    pub is_connected: bool,
    /// Unless the source has recently reported its offset, the lag covers only what has arrived.
    pub is_measured: bool,
    pub bytes: u64,
    pub time: Duration,
}

impl ShardFollower {
    pub fn new(index: usize, link: Arc<Mutex<ShardLink>>, from: &ShardPosition) -> ShardFollower {
        let first = link.lock().primary.clone();
        ShardFollower {
            index,
            first,
            applied_offset: from.applied.offset,
            link,
            stream: ReplicationStream::new(from.applied),
            replication_id: from.replication_id.clone(),
            awaited: None,
            horizon_ms: 0,
            client: None,
            repair_failed_at: None,
        }
    }

    /// Applies one batch. Returns false if there was nothing to apply.
    pub async fn advance(&mut self, applier: &mut StreamApplier) -> Result<bool, Interruption> {
        let source_ahead_ms = self.link.lock().clock.ahead_ms();
        self.stream.field_delay_ms = field_delay_ms(source_ahead_ms, applier.cluster_ahead_ms());
        self.read_spool()?;
        if applier.positions()[self.index].replication_id != self.replication_id {
            // The new primary's history includes that of the former one, up to the spool's end.
            let mut positions = applier.positions().to_vec();
            positions[self.index].replication_id.clone_from(&self.replication_id);
            applier.set_positions(positions).await?;
        }
        let has_units = self.stream.has_units();
        applier.apply(self.index, &|name| self.first.has_name(name), &mut self.stream).await?;

        let applied = applier.positions()[self.index].applied.offset;
        self.applied_offset = applied;
        if let Some(sample) = self.awaited.take_if(|sample| sample.offset <= applied) {
            self.horizon_ms = sample.time_ms - CLOCK_MARGIN_MS;
        }
        self.awaited = self.awaited.or(self.link.lock().sample);
        Ok(has_units)
    }

    /// Reads some of the shard's stale keys from the source, unless earlier ones are still waiting
    /// for the stream. Returns whether it has.
    pub fn repair(
        &mut self,
        applier: &StreamApplier,
        source: &Source,
        warnings: &Warnings,
    ) -> bool {
        let is_backing_off =
            self.repair_failed_at.is_some_and(|at| elapsed(at) < REPAIR_RETRY_DELAY);
        if applier.stale_keys().len() == 0 || is_backing_off || self.stream.has_repairs() {
            return false;
        }
        let (primary, is_connected) = {
            let link = self.link.lock();
            (link.primary.clone(), link.is_connected)
        };
        let own = applier.stale_keys().filter(|key| primary.has_name(Database::split(key).1));
        let mut keys = Vec::from_iter(own.take(repair::KEYS_MAX).cloned());
        if keys.is_empty() || !is_connected {
            return false;
        }
        keys.sort_unstable();
        let client = self.client.take().filter(|client| client.primary == primary);
        let fetched = client.map_or_else(|| source.client(primary), Ok).and_then(|mut client| {
            repair::fetch(&mut client, &keys, &self.replication_id, &mut self.stream)
                .map(|()| client)
        });
        match fetched {
            Ok(client) => self.client = Some(client),
            Err(error) => {
                warnings.warn(&format!("cannot read stale keys from the source: {error}"));
                self.repair_failed_at = Some(clock::now());
            }
        }
        self.client.is_some()
    }

    pub fn lag(&self) -> ShardLag {
        let link = self.link.lock();
        let head = link.sample.map_or(0, |sample| sample.offset).max(link.received.offset);
        // The source had these writes at the time of the sample, but they have not arrived.
        let missing = self.awaited.filter(|sample| sample.offset.min(head) > link.received.offset);
        let oldest_ms =
            self.stream.oldest_received_ms().or_else(|| link.spool.oldest_received_ms());
        let now_ms = wall_ms();
        let waited_ms = oldest_ms.or(missing.map(|it| it.time_ms)).map_or(0, |at| now_ms - at);
        ShardLag {
            is_connected: link.is_connected,
            is_measured: link.sample.is_some_and(|it| now_ms - it.time_ms <= SAMPLE_AGE_MAX_MS),
            bytes: head.saturating_sub(self.applied_offset),
            time: Duration::from_millis(waited_ms.try_into().unwrap_or(0)),
        }
    }

    fn read_spool(&mut self) -> Result<(), Interruption> {
        while self.stream.queued_bytes() < QUEUED_BYTES_MAX {
            let mut link = self.link.lock();
            if link.received.replication_id != self.replication_id {
                self.replication_id.clone_from(&link.received.replication_id);
                self.stream.cancel_repairs();
                self.awaited = None;
            }
            let Some(frame) = link.spool.pop().map_err(|error| Interruption::failed(&error))?
            else {
                break;
            };
            self.stream.source_ahead_ms = link.clock.ahead_ms();
            drop(link);
            self.stream.feed(&frame.bytes, frame.received_ms)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an importer is in sync only if it knows that no write of the source has waited long.
    //! Method: the lag of shards with handwritten samples and spools.

    use tandem_backup::remote::clock::ServerClock;
    use tandem_backup::remote::url::RedisUrl;
    use tandem_redis::follow::StreamPosition;

    use super::*;
    use crate::follow::StreamStatus;
    use crate::follow::spool::StreamSpool;
    use crate::source::StreamHead;

    const APPLIED: u64 = 100;

    /// A shard whose source has just reported this offset, or has not.
    fn follower(sample: Option<u64>) -> ShardFollower {
        let url = RedisUrl::parse("redis://source").ok().flatten().expect("a valid URL");
        let link = ShardLink {
            primary: SourcePrimary { url, slots: None },
            is_connected: true,
            spool: StreamSpool::default(),
            received: StreamHead { replication_id: "id".to_owned(), offset: APPLIED },
            clock: ServerClock::default(),
            sample: sample.map(|offset| SourceSample { offset, time_ms: wall_ms() }),
        };
        let applied = StreamPosition { offset: APPLIED, database: 0 };
        let from = ShardPosition { slots: None, replication_id: "id".to_owned(), applied };
        ShardFollower::new(0, Arc::new(Mutex::new(link)), &from)
    }

    fn status(samples: &[Option<u64>]) -> StreamStatus {
        let mut status = StreamStatus::default();
        samples.iter().for_each(|&sample| status.add(&follower(sample).lag()));
        status
    }

    #[test]
    fn the_lag_includes_the_writes_in_the_spool_and_those_that_have_not_arrived() {
        let (lag, earlier_ms) = (Duration::from_secs(3), wall_ms() - 3_000);
        let spooled = follower(Some(APPLIED));
        spooled.link.lock().spool.push(b"SET", earlier_ms).expect("a temporary file");
        assert!(spooled.lag().time >= lag);

        let mut cut_off = follower(Some(APPLIED + 20));
        cut_off.awaited = Some(SourceSample { offset: APPLIED + 10, time_ms: earlier_ms });
        assert!(cut_off.lag().time >= lag);
    }

    #[test]
    fn the_lag_is_unknown_while_the_source_does_not_answer() {
        let (shard, time_ms) = (follower(None), wall_ms() - 2 * SAMPLE_AGE_MAX_MS);
        shard.link.lock().sample = Some(SourceSample { offset: APPLIED, time_ms });
        assert!(!shard.lag().is_measured);
    }

    #[test]
    fn the_lag_is_unknown_after_a_reconnect() {
        let shard = follower(Some(APPLIED));
        assert!(shard.lag().is_measured);
        shard.link.lock().on_reconnect("id".to_owned(), ServerClock::default());
        assert!(!shard.lag().is_measured);
    }

    #[test]
    fn an_importer_is_catching_up_until_every_shard_has_a_sample() {
        for samples in [&[None][..], &[Some(APPLIED), None], &[None, Some(APPLIED)]] {
            let status = status(samples);
            assert_eq!((status.lag_bytes, status.state()), (0, "catching up"), "{samples:?}");
        }
        assert_eq!(status(&[Some(APPLIED), Some(APPLIED)]).state(), "in sync");
        assert_eq!(status(&[Some(APPLIED + (2 << 20))]).state(), "catching up");
    }
}
