//! Credentials that follow their files, so that a renewed certificate needs no restart.
//!
//! One thread of the process checks the files of all credentials in use. Files are replaced one
//! after the other, and some are written in place. So new content counts only when two checks in a
//! row found the same, and only if it is complete: the key fits the certificate, and the
//! certificate is valid and names the same party as before. Its authority must be in the file if
//! the previous one's was. Until then the previous credentials stay in use. Each handshake uses the
//! credentials of its time, and `trust` closes the connections whose CA has left the file.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, Thread};
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{CredentialFacts, Revocations};
use tandem_protocol::time::{Span, Time};
use tokio::sync::watch;

use super::certificate::Moment;
use crate::tls::credentials::Credentials;
use crate::tls::pem_files::{CredentialsError, PemFiles, fault};

/// Interval between checks of the files, and between the two checks that must find the same.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Interval between warnings that credentials expire soon.
const WARN_EVERY: Span = Span::from_millis(86_400_000);

/// A party's certificate, key and trusted authorities, as its files have them at the moment.
#[derive(Clone, Debug)]
pub struct LiveCredentials(Arc<Current>);

/// The state that all clones of a `LiveCredentials` share.
#[derive(Debug)]
struct Current {
    credentials: watch::Sender<Arc<Credentials>>,
    revocations: watch::Sender<Arc<Revocations>>,
}

impl LiveCredentials {
    /// Reads the files as `Credentials::load` does, and again whenever they change.
    ///
    /// # Errors
    /// As for `Credentials::load`. Errors in later changes are logged instead.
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
        // The clients of one program share their credentials, and the checks of their files.
        let print = files.read()?.print();
        let is_same = |it: &&Followed| it.files == files && it.used == print;
        let shared = follower().followed.iter().filter(is_same).find_map(|it| it.current.upgrade());
        if let Some(current) = shared {
            return Ok(LiveCredentials(current));
        }
        let (live, followed) = Followed::begin(files)?;
        follow(followed);
        Ok(live)
    }

    /// The credentials for a handshake that begins at this moment.
    #[must_use]
    pub fn now(&self) -> Arc<Credentials> {
        self.0.credentials.borrow().clone()
    }

    /// Reports every later renewal.
    #[must_use]
    pub fn renewals(&self) -> watch::Receiver<Arc<Credentials>> {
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
        let id = self.now().certificate().id;
        if after.certificates.contains_key(&id) && !before.certificates.contains_key(&id) {
            tracing::error!(
                "this process's certificate {id} is revoked; install a new certificate"
            );
        }
    }

    /// The current revocations, and every later change.
    pub(crate) fn revocations(&self) -> watch::Receiver<Arc<Revocations>> {
        self.0.revocations.subscribe()
    }
}

/// Credentials that never change.
impl From<Arc<Credentials>> for LiveCredentials {
    fn from(credentials: Arc<Credentials>) -> LiveCredentials {
        let credentials = watch::Sender::new(credentials);
        LiveCredentials(Arc::new(Current { credentials, revocations: watch::Sender::default() }))
    }
}

/// Checks all files at once, and uses new content without a second check. An administrator asks for
/// this by a signal once the files are complete.
pub fn read_credentials_again() {
    let mut follower = follower();
    follower.asked = true;
    if let Some(thread) = &follower.thread {
        thread.unpark();
    }
}

/// The thread that checks files, and the credentials that it follows.
struct Follower {
    followed: Vec<Followed>,
    /// None while nothing is followed.
    thread: Option<Thread>,
    asked: bool,
}

static FOLLOWER: Mutex<Follower> =
    Mutex::new(Follower { followed: Vec::new(), thread: None, asked: false });

fn follower() -> MutexGuard<'static, Follower> {
    FOLLOWER.lock().unwrap_or_else(PoisonError::into_inner)
}

fn follow(followed: Followed) {
    let mut follower = follower();
    follower.followed.push(followed);
    if follower.thread.is_none() {
        match thread::Builder::new().name("certificates".to_owned()).spawn(look_at_all) {
            Ok(started) => follower.thread = Some(started.thread().clone()),
            Err(error) => tracing::warn!(
                "cannot start the certificate reload thread ({error}); renewed certificates will \
                 require a restart"
            ),
        }
    }
}

/// The thread's loop. It ends when none of the credentials that it follows is in use.
fn look_at_all() {
    let mut pause = LOOK_EVERY;
    loop {
        thread::park_timeout(pause);
        let (mut followed, asked) = {
            let mut follower = follower();
            (std::mem::take(&mut follower.followed), std::mem::take(&mut follower.asked))
        };
        // The lock is not held during the checks, so that `follow` does not wait for a slow disk.
        pause = LOOK_EVERY;
        followed.retain_mut(|it| match it.look(asked) {
            Seen::Unused => false,
            Seen::Settled => true,
            Seen::Changing => {
                pause = LOOK_AGAIN;
                true
            }
        });
        let mut follower = follower();
        follower.followed.append(&mut followed);
        if follower.followed.is_empty() {
            follower.thread = None;
            return;
        }
    }
}

/// The result of a check.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Seen {
    /// The credentials are not in use.
    Unused,
    /// There is nothing new, or it was judged.
    Settled,
    /// There is new content, which may not be complete.
    Changing,
}

/// Credentials in use, and their files.
pub(crate) struct Followed {
    files: PemFiles,
    current: Weak<Current>,
    /// The hash of the contents in use.
    used: u64,
    /// The result of the last check, if it differs from the contents in use.
    found: Option<Result<u64, CredentialsError>>,
    /// The last logged reason why new content is not used.
    told: Option<CredentialsError>,
    warned: Option<Time>,
}

impl Followed {
    /// Reads `files` for the first time.
    ///
    /// # Errors
    /// As for `Credentials::load`.
    pub(crate) fn begin(files: PemFiles) -> Result<(LiveCredentials, Followed), CredentialsError> {
        let contents = files.read()?;
        let live = LiveCredentials::from(Arc::new(Credentials::judge(&files, &contents)?));
        let (current, used) = (Arc::downgrade(&live.0), contents.print());
        Ok((live, Followed { files, current, used, found: None, told: None, warned: None }))
    }

    /// Checks the files, and uses new content that is complete. `at_once` does not wait for a
    /// second check.
    pub(crate) fn look(&mut self, at_once: bool) -> Seen {
        let Some(current) = self.current.upgrade() else { return Seen::Unused };
        let now = clock::wall_clock().unix_timestamp();
        self.warn(&current.credentials.borrow(), now);
        let read = self.files.read();
        let print = read.as_ref().map_or_else(|error| Err(error.clone()), |it| Ok(it.print()));
        if print == Ok(self.used) {
            (self.found, self.told) = (None, None);
            return Seen::Settled;
        }
        let seen_before = self.found.as_ref() == Some(&print);
        self.found = Some(print.clone());
        if !seen_before && !at_once {
            return Seen::Changing;
        }
        let before = current.credentials.borrow().clone();
        let renewed = read
            .and_then(|contents| Credentials::judge(&self.files, &contents))
            .and_then(|renewed| self.fits(&before, &renewed, now).map(|()| renewed));
        match (renewed, print) {
            (Ok(renewed), Ok(print)) => {
                tracing::info!("reloaded certificates: {}", renewed.certificate());
                (self.used, self.found, self.told) = (print, None, None);
                current.credentials.send_replace(Arc::new(renewed));
            }
            (Err(error), _) | (Ok(_), Err(error)) => {
                if self.told.as_ref() != Some(&error) {
                    tracing::warn!(
                        "cannot reload certificates; keeping the previous certificates: {error}"
                    );
                    self.told = Some(error);
                }
            }
        }
        Seen::Settled
    }

    /// Whether `renewed` may replace `before`.
    fn fits(
        &self,
        before: &Credentials,
        renewed: &Credentials,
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
            let what =
                format!("is not valid before {}; check the system clock", Moment(own.valid_from));
            return Err(CredentialsError { file: file.clone(), what });
        }
        if facts.ends < now {
            return Err(fault(file, &format!("expired at {}", Moment(facts.ends))));
        }
        if facts.authority_ends.is_none() && before.facts().authority_ends.is_some() {
            let ca = self.files.authority.display();
            return Err(fault(file, &format!("is not signed by a CA in {ca}")));
        }
        Ok(())
    }

    /// Warns of credentials that expire soon, at most once a day.
    fn warn(&mut self, credentials: &Credentials, now: i64) {
        let asked = clock::now();
        if self.warned.is_some_and(|at| asked.since(at) < WARN_EVERY) {
            return;
        }
        let CredentialFacts { ends, authority_ends, .. } = credentials.facts();
        let days = |end| CredentialFacts::days_left(end, now);
        let soon = |end: &i64| days(*end) < CredentialFacts::DAYS_LEFT_MIN;
        let identity = credentials.identity();
        if soon(&ends) {
            self.warned = Some(asked);
            tracing::warn!(
                "the certificate of {identity} expires at {}, in {} days; renew it with \
                 `tandem-certs issue {} {} --force` (no restart is needed)",
                Moment(ends),
                days(ends),
                identity.role,
                identity.id
            );
        }
        if let Some(end) = authority_ends.filter(soon) {
            self.warned = Some(asked);
            tracing::warn!(
                "the CA that signed the certificate of {identity} expires at {}, in {} days; \
                 rotate the CA (see `tandem-certs add-ca --help`)",
                Moment(end),
                days(end)
            );
        }
    }
}
