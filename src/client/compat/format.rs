//! Finds out which format the cluster has (rule 35).
//!
//! The version only grows. So a client remembers that the cluster has a format permanently, and
//! that it lacks one for a short time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::select_ok;
use tandem_os::clock;
use tandem_protocol::message::{Command, TransactionNonce};
use tandem_protocol::row::LeaseId;
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;
use tandem_protocol::view::View;

use crate::{Error, ErrorKind, Result, Session};

/// How long a client assumes that a cluster is still at an older format.
const OLDER_FORMAT_TTL: Span = Span::from_millis(1_000);

/// The probe is hedged: after each delay it also goes to another server, so that one unavailable
/// key set does not delay operations on the others.
const PROBES_MAX: usize = 3;
const HEDGE_DELAY: Duration = Duration::from_millis(50);

/// What a client knows about the format version.
#[derive(Debug, Default)]
pub(crate) struct FormatCache {
    is_format_2: AtomicBool,
    /// A `Time`.
    format_1_until: AtomicU64,
    is_format_3: AtomicBool,
    below_format_3_until: AtomicU64,
}

impl FormatCache {
    pub(crate) fn is_format_2(&self) -> bool {
        self.is_format_2.load(Relaxed)
    }

    /// Whether a server has recently refused a command of format 2, and none has executed one.
    pub(crate) fn is_format_1(&self) -> bool {
        !self.is_format_2() && clock::now().0 < self.format_1_until.load(Relaxed)
    }

    pub(crate) fn is_format_3(&self) -> bool {
        self.is_format_3.load(Relaxed)
    }

    pub(crate) fn on_format_2(&self) {
        if !self.is_format_2() {
            self.is_format_2.store(true, Relaxed);
        }
    }

    pub(crate) fn on_format_1(&self) {
        self.format_1_until.store((clock::now() + OLDER_FORMAT_TTL).0, Relaxed);
    }
}

impl Error {
    /// Whether the last attempt was refused because the cluster is at format 1, or a server is too
    /// old for it. An earlier attempt may have got no response.
    pub(crate) fn is_refused_by_format(&self) -> bool {
        matches!(self.kind(), ErrorKind::FormatNotFinalized | ErrorKind::Unsupported)
    }

    /// Whether the operation had no effect, for one of these causes.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_format_2(&self) -> bool {
        self.had_no_effect() && self.is_refused_by_format()
    }
}

impl Session {
    /// Whether the cluster has format 2. True is final, and false may be up to a second old.
    ///
    /// # Errors
    /// No primary responded within the timeout.
    #[doc(hidden)]
    pub async fn supports_format_2(&self) -> Result<bool> {
        let format = self.format();
        if format.is_format_2() || format.is_format_1() {
            return Ok(format.is_format_2());
        }
        let sets = probed_sets(&self.view("reading the format version").await?);
        select_ok((0..).zip(sets).map(|(turn, set)| Box::pin(self.probe(turn, set)))).await?;
        Ok(format.is_format_2())
    }

    /// Looks up a lease that does not exist, which needs format 2 and no permission.
    async fn probe(&self, turn: u32, set: KeySet) -> Result<()> {
        if turn > 0 {
            self.sleep(HEDGE_DELAY * turn).await;
        }
        let find = Command::FindLease { lease: LeaseId { set, nonce: 0 } };
        self.learn_format(self.execute(find).await).map(drop)
    }

    /// Whether the cluster has format 3, which the primary of `key` is asked unless it is known.
    /// True is final, and false may be up to a second old.
    #[doc(hidden)]
    pub async fn supports_format_3(&self, key: &[u8]) -> Result<bool> {
        let format = self.format();
        if !format.is_format_3() && clock::now().0 >= format.below_format_3_until.load(Relaxed) {
            // No transaction has this nonce.
            let (set, nonce) = (self.spread().await?.key_set(key), TransactionNonce(0));
            match self.execute(Command::KeepAlive { set, nonce }).await {
                Ok(_) => format.is_format_3.store(true, Relaxed),
                Err(error) if error.is_refused_by_format() => {
                    format.below_format_3_until.store((clock::now() + OLDER_FORMAT_TTL).0, Relaxed);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(format.is_format_3())
    }

    /// Runs a request that needs format 2. Returns none at format 1.
    pub(crate) async fn unless_format_1<T>(
        &self,
        request: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        if self.format().is_format_1() { Ok(None) } else { self.learn_format(request.await) }
    }

    fn learn_format<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match &result {
            Ok(_) => self.format().on_format_2(),
            Err(error) if error.needs_format_2() => {
                self.format().on_format_1();
                return Ok(None);
            }
            Err(_) => {}
        }
        result.map(Some)
    }
}

/// Returns key sets with different primaries, and at least one key set.
fn probed_sets(view: &View) -> Vec<KeySet> {
    let (mut sets, mut servers) = (Vec::new(), Vec::new());
    for entry in &view.sets {
        if let Some(server) = entry.configuration.as_ref().map(|it| it.primary.server)
            && sets.len() < PROBES_MAX
            && !servers.contains(&server)
        {
            sets.push(entry.set);
            servers.push(server);
        }
    }
    if sets.is_empty() { vec![KeySet(0)] } else { sets }
}
