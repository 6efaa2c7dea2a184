//! Hot reloading of credentials, so that renewing a certificate needs no restart.
//!
//! One thread per process polls the files of all credentials in use. A renewal is not atomic: files
//! are replaced one by one, and some tools write them in place. New contents are therefore
//! debounced (two consecutive polls must read the same bytes) and validated: the key matches the
//! certificate, the certificate is valid and has the same identity as before, and its CA is in the
//! CA file if the previous certificate's CA was. Until then, the previous credentials stay in use.
//! A handshake uses the credentials that are current when it starts, and `trust` closes connections
//! whose CA was removed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, Thread};
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{CertificateValidity, Revocations};
use tandem_protocol::time::{Span, Time};
use tokio::sync::watch;

use super::certificate::UtcTime;
use crate::tls::credentials::TlsCredentials;
use crate::tls::pem_files::{CredentialsError, PemFiles, fault};

/// The polling interval, and the delay before the second poll that confirms a change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const DEBOUNCE: Duration = Duration::from_millis(200);

/// The interval between warnings about credentials that expire soon.
const WARNING_INTERVAL: Span = Span::from_millis(86_400_000);

/// Credentials that are reloaded when their files change, and the current revocation list.
#[derive(Clone, Debug)]
pub struct LiveCredentials(Arc<SharedCredentials>);

/// The state that all clones of a `LiveCredentials` share.
#[derive(Debug)]
struct SharedCredentials {
    credentials: watch::Sender<Arc<TlsCredentials>>,
    revocations: watch::Sender<Arc<Revocations>>,
}

impl LiveCredentials {
    /// Loads the files like `TlsCredentials::load`, and reloads them whenever they change.
    ///
    /// # Errors
    /// As for `TlsCredentials::load`. Errors during a reload are only logged.
    pub fn load(
        ca: &std::path::Path,
        certificate: &std::path::Path,
        key: &std::path::Path,
    ) -> Result<LiveCredentials, CredentialsError> {
        let files = PemFiles {
            authority: ca.to_owned(),
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        };
        // The clients in one process share their credentials, so that each file is polled once.
        let hash = files.read()?.hash();
        let is_same = |it: &&PolledCredentials| it.files == files && it.active_hash == hash;
        let shared = reloader().polled.iter().filter(is_same).find_map(|it| it.current.upgrade());
        if let Some(current) = shared {
            return Ok(LiveCredentials(current));
        }
        let (live, polled) = PolledCredentials::begin(files)?;
        register(polled);
        Ok(live)
    }

    /// The current credentials.
    #[must_use]
    pub fn current(&self) -> Arc<TlsCredentials> {
        self.0.credentials.borrow().clone()
    }

    /// Subscribes to renewals.
    #[must_use]
    pub fn renewals(&self) -> watch::Receiver<Arc<TlsCredentials>> {
        self.0.credentials.subscribe()
    }

    /// Replaces the revocations that every endpoint with these credentials enforces. It can be
    /// called from any thread, and does nothing if the list is unchanged.
    pub fn set_revocations(&self, revocations: &Revocations) {
        self.0.revocations.send_if_modified(|current| {
            let changed = **current != *revocations;
            if changed {
                self.warn_if_revoked(current, revocations);
                *current = Arc::new(revocations.clone());
            }
            changed
        });
    }

    fn warn_if_revoked(&self, before: &Revocations, after: &Revocations) {
        let id = self.current().certificate().id;
        if after.certificates.contains_key(&id) && !before.certificates.contains_key(&id) {
            tracing::error!(
                "this process's certificate {id} is revoked; install a new certificate"
            );
        }
    }

    /// Subscribes to the revocation list.
    pub(crate) fn revocations(&self) -> watch::Receiver<Arc<Revocations>> {
        self.0.revocations.subscribe()
    }
}

/// Credentials that never change.
impl From<Arc<TlsCredentials>> for LiveCredentials {
    fn from(credentials: Arc<TlsCredentials>) -> LiveCredentials {
        let credentials = watch::Sender::new(credentials);
        LiveCredentials(Arc::new(SharedCredentials {
            credentials,
            revocations: watch::Sender::default(),
        }))
    }
}

/// Polls all files immediately, without debouncing. An administrator requests this with a signal
/// after replacing the files.
pub fn reload_credentials() {
    let mut reloader = reloader();
    reloader.forced = true;
    if let Some(thread) = &reloader.thread {
        thread.unpark();
    }
}

/// The polling thread, and the credentials that it polls.
struct CredentialsReloader {
    polled: Vec<PolledCredentials>,
    /// `None` while there is nothing to poll.
    thread: Option<Thread>,
    forced: bool,
}

static RELOADER: Mutex<CredentialsReloader> =
    Mutex::new(CredentialsReloader { polled: Vec::new(), thread: None, forced: false });

fn reloader() -> MutexGuard<'static, CredentialsReloader> {
    RELOADER.lock().unwrap_or_else(PoisonError::into_inner)
}

fn register(polled: PolledCredentials) {
    let mut reloader = reloader();
    reloader.polled.push(polled);
    if reloader.thread.is_none() {
        match thread::Builder::new().name("certificates".to_owned()).spawn(poll_all) {
            Ok(started) => reloader.thread = Some(started.thread().clone()),
            Err(error) => tracing::warn!(
                "cannot start the certificate reload thread ({error}); renewed certificates will \
                 require a restart"
            ),
        }
    }
}

/// The polling thread. It exits when all polled credentials have been dropped.
fn poll_all() {
    let mut pause = POLL_INTERVAL;
    loop {
        thread::park_timeout(pause);
        let (mut polled, forced) = {
            let mut reloader = reloader();
            (std::mem::take(&mut reloader.polled), std::mem::take(&mut reloader.forced))
        };
        // Poll without the lock, so that `register` does not wait for a slow disk.
        pause = POLL_INTERVAL;
        polled.retain_mut(|it| match it.poll(forced) {
            CredentialsPollResult::Unused => false,
            CredentialsPollResult::Settled => true,
            CredentialsPollResult::Changing => {
                pause = DEBOUNCE;
                true
            }
        });
        let mut reloader = reloader();
        reloader.polled.append(&mut polled);
        if reloader.polled.is_empty() {
            reloader.thread = None;
            return;
        }
    }
}

/// The result of one poll.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CredentialsPollResult {
    /// The credentials have been dropped.
    Unused,
    /// The files are unchanged, or the change has been applied or rejected.
    Settled,
    /// The files have changed, and a second poll has to confirm the change.
    Changing,
}

/// One set of credentials, and the state of polling its files.
pub(crate) struct PolledCredentials {
    files: PemFiles,
    current: Weak<SharedCredentials>,
    /// The hash of the contents in use.
    active_hash: u64,
    /// The result of the last poll, if it differs from the contents in use.
    pending: Option<Result<u64, CredentialsError>>,
    /// The last logged reload error, so that it is logged only once.
    logged_error: Option<CredentialsError>,
    warned: Option<Time>,
}

impl PolledCredentials {
    /// Reads `files` for the first time.
    ///
    /// # Errors
    /// As for `TlsCredentials::load`.
    pub(crate) fn begin(
        files: PemFiles,
    ) -> Result<(LiveCredentials, PolledCredentials), CredentialsError> {
        let contents = files.read()?;
        let live = LiveCredentials::from(Arc::new(TlsCredentials::parse(&files, &contents)?));
        let (current, active_hash) = (Arc::downgrade(&live.0), contents.hash());
        Ok((
            live,
            PolledCredentials {
                files,
                current,
                active_hash,
                pending: None,
                logged_error: None,
                warned: None,
            },
        ))
    }

    /// Polls the files, and applies a valid change. `immediately` skips debouncing.
    pub(crate) fn poll(&mut self, immediately: bool) -> CredentialsPollResult {
        let Some(current) = self.current.upgrade() else { return CredentialsPollResult::Unused };
        let now = clock::wall_clock().unix_timestamp();
        self.warn(&current.credentials.borrow(), now);
        let read = self.files.read();
        let hash = read.as_ref().map_or_else(|error| Err(error.clone()), |it| Ok(it.hash()));
        if hash == Ok(self.active_hash) {
            (self.pending, self.logged_error) = (None, None);
            return CredentialsPollResult::Settled;
        }
        let seen_before = self.pending.as_ref() == Some(&hash);
        self.pending = Some(hash.clone());
        if !seen_before && !immediately {
            return CredentialsPollResult::Changing;
        }
        let before = current.credentials.borrow().clone();
        let renewed = read
            .and_then(|contents| TlsCredentials::parse(&self.files, &contents))
            .and_then(|renewed| self.validate(&before, &renewed, now).map(|()| renewed));
        match (renewed, hash) {
            (Ok(renewed), Ok(hash)) => {
                tracing::info!("reloaded certificates: {}", renewed.certificate());
                (self.active_hash, self.pending, self.logged_error) = (hash, None, None);
                current.credentials.send_replace(Arc::new(renewed));
            }
            (Err(error), _) | (Ok(_), Err(error)) => {
                if self.logged_error.as_ref() != Some(&error) {
                    tracing::warn!(
                        "cannot reload certificates; keeping the previous certificates: {error}"
                    );
                    self.logged_error = Some(error);
                }
            }
        }
        CredentialsPollResult::Settled
    }

    /// Checks that `renewed` may replace `before`.
    fn validate(
        &self,
        before: &TlsCredentials,
        renewed: &TlsCredentials,
        now: i64,
    ) -> Result<(), CredentialsError> {
        let (own, file) = (renewed.certificate(), &self.files.certificate);
        let facts = renewed.facts();
        if renewed.identity() != before.identity() {
            let (theirs, ours) = (renewed.identity(), before.identity());
            return Err(fault(
                file,
                &format!("was issued to {theirs}, but this process is {ours}"),
            ));
        }
        if own.valid_from > now {
            let message =
                format!("is not valid before {}; check the system clock", UtcTime(own.valid_from));
            return Err(CredentialsError { file: file.clone(), message });
        }
        if facts.ends < now {
            return Err(fault(file, &format!("expired at {}", UtcTime(facts.ends))));
        }
        if facts.authority_ends.is_none() && before.facts().authority_ends.is_some() {
            let ca = self.files.authority.display();
            return Err(fault(file, &format!("is not signed by a CA in {ca}")));
        }
        Ok(())
    }

    /// Warns about credentials that expire soon, at most once a day.
    fn warn(&mut self, credentials: &TlsCredentials, now: i64) {
        let checked = clock::now();
        if self.warned.is_some_and(|at| checked.since(at) < WARNING_INTERVAL) {
            return;
        }
        let CertificateValidity { ends, authority_ends, .. } = credentials.facts();
        let days = |end| CertificateValidity::days_left(end, now);
        let soon = |end: &i64| days(*end) < CertificateValidity::DAYS_LEFT_MIN;
        let identity = credentials.identity();
        if soon(&ends) {
            self.warned = Some(checked);
            tracing::warn!(
                "the certificate of {identity} expires at {}, in {} days; renew it with \
                 `tandem setup --renew` or `tandem-certs issue {} {} --force` (no restart is \
                 needed)",
                UtcTime(ends),
                days(ends),
                identity.role,
                identity.id
            );
        }
        if let Some(end) = authority_ends.filter(soon) {
            self.warned = Some(checked);
            tracing::warn!(
                "the CA that signed the certificate of {identity} expires at {}, in {} days; \
                 rotate the CA (see `tandem-certs add-ca --help`)",
                UtcTime(end),
                days(end)
            );
        }
    }
}
