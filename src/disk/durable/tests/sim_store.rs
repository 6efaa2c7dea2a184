//! A base store on the simulated disk. Each checkpoint rewrites its entire content.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use tandem_protocol::row::{Expiration, Row, StoredValue, ValueKind};
use tandem_protocol::types::{Incarnation, KeySet, LossEpoch, Op, Revision, Value};
use tandem_replication::partial_copy::PartialCopy;
use tandem_store::RangeReadPage;

use super::super::base::{BaseStore, BaseStoreError, CheckpointMeta, MajorCompaction, ScanLimit};
use super::super::files::LogDirectory;
use super::super::overlay::Overlay;
use crate::durable::store::counts_row::{self, NamespacePart, SharedPart};
use crate::durable::tests::sim_disk::SimDisk;

const NAME: &str = "store";
const NAME_NEW: &str = "store.new";

type Records = BTreeMap<(u16, Vec<u8>), (Vec<u8>, u64, Expiration)>;
type Encoded = (
    Records,
    u64,
    Option<Incarnation>,
    Vec<(KeySet, Vec<u8>)>,
    Option<(SharedPart, Option<NamespacePart>)>,
    BTreeMap<KeySet, PartialCopy>,
);

pub struct SimStore {
    disk: SimDisk,
    state: Mutex<(Records, CheckpointMeta)>,
    /// The number of point reads so far.
    pub lookups: AtomicUsize,
}

impl SimStore {
    pub fn open(disk: SimDisk) -> Result<SimStore, BaseStoreError> {
        let mut state = (Records::new(), CheckpointMeta::default());
        if disk.names().is_ok_and(|names| names.iter().any(|name| name == NAME)) {
            let bytes = disk.read(NAME).map_err(|error| BaseStoreError::Io(error.to_string()))?;
            let wrong = || BaseStoreError::Corrupt("the file of the store".to_owned());
            let (sum, encoded) = bytes.split_at_checked(8).ok_or_else(wrong)?;
            if xxhash_rust::xxh3::xxh3_64(encoded).to_le_bytes() != *sum {
                return Err(wrong());
            }
            let decoded: Encoded = postcard::from_bytes(encoded).map_err(|_| wrong())?;
            let (records, log_from, identity, sets, counts, partial_copies) = decoded;
            let counts = counts.map(|(shared, namespaces)| counts_row::join(shared, namespaces));
            state = (records, CheckpointMeta { log_from, identity, sets, counts, partial_copies });
            // Like the real store, rewrite the file, which may exist only in the page cache.
            let renew = || {
                let mut file = disk.open(NAME)?;
                file.write_at(0, &bytes)?;
                file.sync()?;
                LogDirectory::sync(&disk)
            };
            renew().map_err(|error: io::Error| BaseStoreError::Io(error.to_string()))?;
        }
        Ok(SimStore { disk, state: Mutex::new(state), lookups: AtomicUsize::new(0) })
    }
}

fn record(key: &[u8], stored: &(Vec<u8>, u64, Expiration)) -> Row {
    let (value, op, expiration) = stored;
    let revision = Revision { loss_epoch: LossEpoch(0), op: Op(*op) };
    let key = Bytes::copy_from_slice(key);
    let value = Value::copy_from_slice(value);
    Row { key, value, revision, expiration: *expiration, kind: ValueKind::String }
}

impl BaseStore for SimStore {
    fn get(&self, set: KeySet, key: &[u8]) -> Result<Option<StoredValue>, BaseStoreError> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let found = state.0.get(&(set.0, key.to_vec())).map(|stored| record(key, stored));
        Ok(found.map(StoredValue::from))
    }

    fn range(
        &self,
        set: KeySet,
        from: Bound<&[u8]>,
        limit: ScanLimit,
    ) -> Result<RangeReadPage, BaseStoreError> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let from = match from {
            Bound::Unbounded => Bound::Included((set.0, Vec::new())),
            bound => bound.map(|key| (set.0, key.to_vec())),
        };
        let until = Bound::Excluded((set.0 + 1, Vec::new()));
        let found = state.0.range((from, until)).take(limit.rows);
        let records: Vec<_> = found.map(|((_, key), stored)| record(key, stored)).collect();
        let last = records.last().filter(|_| records.len() == limit.rows);
        let through = last.map(|it| it.key.clone());
        Ok(RangeReadPage { records, through })
    }

    fn meta(&self) -> Result<CheckpointMeta, BaseStoreError> {
        Ok(self.state.lock().unwrap_or_else(PoisonError::into_inner).1.clone())
    }

    fn checkpoint(&self, changes: &Overlay, meta: &CheckpointMeta) -> Result<(), BaseStoreError> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let records = &mut state.0.clone();
        for (set, changes) in changes.sets() {
            if changes.cleared {
                records.retain(|&(it, _), _| it != set.0);
            }
            for (key, changed) in changes.iter() {
                let key = (set.0, key.to_vec());
                match &changed.value {
                    Some(value) => {
                        let stored = (value.to_vec(), changed.revision.op.0, changed.expiration);
                        records.insert(key, stored);
                    }
                    None => drop(records.remove(&key)),
                }
            }
        }
        let encoded = (
            &*records,
            meta.log_from,
            meta.identity,
            &meta.sets,
            meta.counts.as_ref().map(counts_row::split),
            &meta.partial_copies,
        );
        let encoded = postcard::to_vec(&encoded).expect("encoding into memory cannot fail");
        let sum = xxhash_rust::xxh3::xxh3_64(&encoded).to_le_bytes();
        let bytes = [&sum[..], &encoded].concat();
        let write = || {
            let mut file = self.disk.create(NAME_NEW, bytes.len() as u64)?;
            file.write_at(0, &bytes)?;
            file.sync()?;
            self.disk.rename(NAME_NEW, NAME)?;
            LogDirectory::sync(&self.disk)
        };
        write().map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => BaseStoreError::Full(error.to_string()),
            _ => BaseStoreError::Io(error.to_string()),
        })?;
        *state = (std::mem::take(records), meta.clone());
        Ok(())
    }

    fn count(&self) -> u64 {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).0.len() as u64
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn merge(&self) -> Result<(), BaseStoreError> {
        Ok(())
    }

    fn runs(&self) -> usize {
        1
    }

    fn reclaim(&self, _: MajorCompaction) -> Result<(), BaseStoreError> {
        Ok(())
    }
}
