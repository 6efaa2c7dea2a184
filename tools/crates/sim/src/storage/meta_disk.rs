//! The metaserver's disk, and the identity in a server's state directory.
//!
//! Transactions are atomic and become durable in order, so a crash keeps a prefix of the pending
//! ones.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::majority::VotersVersion;
use tandem_protocol::records::{ClusterRow, MetaRecord, Recovery, RowKey, ServerRow, SetRow};
use tandem_protocol::types::{
    ClusterId, DiskGeneration, Epoch, KeySet, ServerId, StateDirectoryId,
};

/// The metaserver's disk.
#[derive(Clone, Debug, Default)]
pub struct MetaDisk {
    rows: BTreeMap<RowKey, MetaRecord>,
    pending: VecDeque<(u64, Vec<MetaRecord>)>,
}

impl MetaDisk {
    /// Begins a transaction.
    pub fn begin(&mut self, number: u64, records: Vec<MetaRecord>) {
        self.pending.push_back((number, records));
    }

    /// Makes the oldest pending transaction durable, and returns its number and records.
    pub fn finish(&mut self) -> Option<(u64, Vec<MetaRecord>)> {
        let (number, records) = self.pending.pop_front()?;
        for record in &records {
            self.store(record.clone());
        }
        Some((number, records))
    }

    /// Stores records immediately.
    pub fn overwrite(&mut self, records: Vec<MetaRecord>) {
        records.into_iter().for_each(|record| self.store(record));
    }

    /// The number of transactions that are not durable yet.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The versions of a key set's row in the pending transactions.
    pub fn pending_rows(&self, set: KeySet) -> impl Iterator<Item = &SetRow> + '_ {
        let records = self.pending.iter().flat_map(|(_, records)| records);
        records.filter_map(move |record| match record {
            MetaRecord::Set(row) if row.set == set => Some(row),
            _ => None,
        })
    }

    /// Discards the pending transactions.
    pub fn crash(&mut self) {
        self.pending.clear();
    }

    fn store(&mut self, record: MetaRecord) {
        let key = record.row_key();
        match record {
            MetaRecord::RecoveryForgotten(_) => self.rows.remove(&key),
            record => self.rows.insert(key, record),
        };
    }

    /// All rows, as a restart finds them.
    #[must_use]
    pub fn records(&self) -> Vec<MetaRecord> {
        self.rows.values().cloned().collect()
    }

    #[must_use]
    pub fn set(&self, set: KeySet) -> Option<&SetRow> {
        match self.rows.get(&RowKey::Set(set)) {
            Some(MetaRecord::Set(row)) => Some(row),
            _ => None,
        }
    }

    pub fn sets(&self) -> impl Iterator<Item = &SetRow> + '_ {
        self.rows.values().filter_map(|record| match record {
            MetaRecord::Set(row) => Some(row),
            _ => None,
        })
    }

    #[must_use]
    pub fn server(&self, server: ServerId) -> Option<&ServerRow> {
        match self.rows.get(&RowKey::Server(server)) {
            Some(MetaRecord::Server(row)) => Some(row),
            _ => None,
        }
    }

    pub fn recoveries(&self) -> impl Iterator<Item = &Recovery> + '_ {
        self.rows.values().filter_map(|record| match record {
            MetaRecord::Recovery(recovery) => Some(recovery),
            _ => None,
        })
    }

    /// The persisted generation of a server's disk.
    #[must_use]
    pub fn age(&self, server: ServerId) -> Option<DiskGeneration> {
        match self.rows.get(&RowKey::Disk(server)) {
            Some(MetaRecord::Disk(row)) => Some(row.generation),
            _ => None,
        }
    }

    /// The `min_write_copies` that an operator has set.
    #[must_use]
    pub fn write_floor(&self) -> Option<u16> {
        match self.rows.get(&RowKey::Replication) {
            Some(MetaRecord::Replication(row)) => row.write_floor.map(|it| it.current),
            _ => None,
        }
    }

    #[must_use]
    pub fn cluster(&self) -> Option<&ClusterRow> {
        match self.rows.get(&RowKey::Cluster) {
            Some(MetaRecord::Cluster(row)) => Some(row),
            _ => None,
        }
    }
}

/// The identity that a server's state directory keeps across restarts. The data is in `ServerDisk`.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateDirectory {
    pub cluster: Option<ClusterId>,
    pub highest_epoch: Epoch,
    /// Distinguishes this directory from the server's earlier ones.
    pub directory_id: StateDirectoryId,
    /// The highest version of the voters that a metaserver has sent.
    pub voters: Option<VotersVersion>,
}

#[cfg(test)]
mod tests {
    //! Goal: a crash keeps exactly the completed transactions.
    //! Method: two transactions, one completed, then a crash.

    use super::*;

    #[test]
    fn a_crash_keeps_only_completed_transactions() {
        let mut disk = MetaDisk::default();
        let row = |sets| MetaRecord::Cluster(ClusterRow { sets, ..ClusterRow::default() });
        disk.begin(1, vec![row(1)]);
        disk.begin(2, vec![row(2)]);
        assert_eq!(disk.cluster(), None);
        assert_eq!(disk.finish().map(|(number, _)| number), Some(1));
        disk.crash();
        assert_eq!(disk.finish(), None);
        assert_eq!(disk.records(), vec![row(1)]);
    }
}
