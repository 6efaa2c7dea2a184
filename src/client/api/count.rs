//! Counts keys: the sum of the counts that the key sets maintain (rule 59).

use tandem_protocol::database::Database;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::types::KeySet;

use super::error::{Error, Result};
use super::handle::Session;
use crate::compat::NotDone;

impl Session {
    /// Returns the number of keys in the cluster, in a time that does not depend on that number.
    ///
    /// The count of each key set is a linearizable read, but their sum is not a snapshot. A
    /// collection counts as one key.
    ///
    /// # Errors
    /// The client may not read all keys, or a key set did not respond within the timeout.
    pub async fn count_keys(&self) -> Result<u64> {
        self.count_keys_in(None).await
    }

    /// Like [`Session::count_keys`], for one database or for all.
    #[doc(hidden)]
    pub async fn count_keys_in(&self, database: Option<Database>) -> Result<u64> {
        let partitioner = self.spread().await?;
        let count = |set| Command::Count { set, database };
        let commands = match database.filter(|it| *it != Database::DEFAULT) {
            // A numbered database is in one key set (rule 57).
            Some(numbered) => vec![count(partitioner.key_set(numbered.prefix()))],
            None => (0..partitioner.count).map(KeySet).map(count).collect(),
        };
        let mut total = 0_u64;
        for reply in self.execute_all(commands).await {
            let Reply::Count { keys, .. } = reply? else {
                return Err(Error::NotDone { what: "count".to_owned(), why: NotDone::Misfit });
            };
            total = total.saturating_add(keys);
        }
        Ok(total)
    }
}
