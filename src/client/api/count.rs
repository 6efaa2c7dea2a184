//! Counts keys: the sum of the counts that the key sets maintain (rule 59).

use super::error::Result;
use super::handle::Session;

impl Session {
    /// Returns the number of keys in the cluster, in a time that does not depend on that number.
    ///
    /// The count of each key set is a linearizable read, but their sum is not a snapshot. A
    /// collection counts as one key.
    ///
    /// # Errors
    /// The client may not read all keys, or a key set did not respond within the timeout.
    pub async fn count_keys(&self) -> Result<u64> {
        self.engine().count_keys_in(None).await
    }
}
