//! Handles an administrator's requests to restart a server or this metaserver.
//!
//! `admin restart` performs a rolling restart. Each request identifies a specific process, so a
//! retried request is idempotent.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, ToServer};
use tandem_protocol::types::{Member, WorkerId};
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::clients::{PendingClusterRequest, ReplySender};
use super::control::MetaDriver;
use super::majority::MajorityNode;
use crate::meta::runtime::MetaRuntime;
use crate::process;

/// The timeout for checking the installed binary and the configuration.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles restart requests.
#[derive(Clone)]
pub struct RestartHandler {
    /// Identifies this metaserver process.
    run: u64,
    due: Rc<Notify>,
    majority: Option<MajorityNode>,
    progress: Rc<Cell<RestartProgress>>,
}

/// The progress of this metaserver's restart. The administrator repeats the request meanwhile.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
enum RestartProgress {
    #[default]
    NotRequested,
    RestartingStandbys,
    /// The next request gets the refusal.
    StandbyFailed,
}

impl RestartHandler {
    pub fn new(majority: Option<MajorityNode>) -> RestartHandler {
        let since = clock::wall_clock().unix_timestamp_nanos();
        let run = u64::try_from(since).unwrap_or(0);
        RestartHandler { run, due: Rc::default(), majority, progress: Rc::default() }
    }

    /// Waits until this metaserver should restart.
    pub async fn until_due(&self) {
        self.due.notified().await;
    }

    /// Handles a restart request. Any other request is returned to the caller.
    pub fn take(
        &self,
        driver: &MetaDriver,
        pending: PendingClusterRequest,
    ) -> Option<PendingClusterRequest> {
        let answer = match pending.request {
            ClusterRequest::Restart { .. } | ClusterRequest::RestartSelf { .. }
                if !pending.admin =>
            {
                ClusterAnswer::Refused(ClusterRefusal::NotAdministrator)
            }
            ClusterRequest::Restart { .. } | ClusterRequest::RestartSelf { run: Some(_) }
                if driver.with(|machine, _| machine.is_stopping()) =>
            {
                ClusterAnswer::Refused(ClusterRefusal::Stopping)
            }
            ClusterRequest::Restart { member } => restart(driver, member),
            ClusterRequest::RestartSelf { run } if run != Some(self.run) => {
                ClusterAnswer::Runs { run: self.run }
            }
            ClusterRequest::RestartSelf { .. } => match self.progress.get() {
                RestartProgress::NotRequested => {
                    spawn_local(self.clone().restart_self(pending.reply));
                    return None;
                }
                RestartProgress::RestartingStandbys => ClusterAnswer::Runs { run: self.run },
                RestartProgress::StandbyFailed => {
                    self.progress.take();
                    ClusterAnswer::Refused(ClusterRefusal::NoProgram)
                }
            },
            _ => return Some(pending),
        };
        // The client may be gone.
        let _ = pending.reply.send(answer);
        None
    }

    /// Checks the installed binary, restarts the standbys, and then triggers this restart. The
    /// client may have disconnected by then.
    async fn restart_self(self, reply: ReplySender) {
        if !can_restart().await {
            let _ = reply.send(ClusterAnswer::Refused(ClusterRefusal::NoProgram));
            return;
        }
        let _ = reply.send(ClusterAnswer::Runs { run: self.run });
        if let Some(node) = &self.majority {
            let before = self.progress.replace(RestartProgress::RestartingStandbys);
            if before == RestartProgress::RestartingStandbys {
                return;
            }
            if !node.restart_standbys().await {
                return self.progress.set(RestartProgress::StandbyFailed);
            }
        }
        self.due.notify_one();
    }
}

/// Whether the installed binary runs and the configuration is valid.
pub async fn can_restart() -> bool {
    let (sender, result) = oneshot::channel();
    std::thread::spawn(move || sender.send(process::check_restart()));
    let result = timeout(CHECK_TIMEOUT, result).await.ok().and_then(Result::ok);
    match result
        .unwrap_or_else(|| Err("the check of its binary and configuration timed out".into()))
    {
        Ok(version) => {
            tracing::info!(%version, "restart requested");
            true
        }
        Err(error) => {
            tracing::error!("restart refused; the metaserver keeps running because {error}");
            false
        }
    }
}

/// Asks `member` to restart, if it is still the latest incarnation of its server.
fn restart(driver: &MetaDriver, member: Member) -> ClusterAnswer {
    driver.with(|machine, runtime: &mut MetaRuntime| {
        if machine.registered(member.server).is_none_or(|(latest, _)| latest != member) {
            return ClusterAnswer::Noted;
        }
        let mut links = runtime.servers.iter().rev();
        let link = links.find(|(_, connection)| {
            let hello = connection.hello();
            hello.from.is_some_and(|it| it.server == member.server)
                && hello.from_worker == WorkerId(0)
        });
        match link {
            None => ClusterAnswer::Refused(ClusterRefusal::UnknownMember(member)),
            Some((&link, _)) => {
                tracing::info!(%member, "requesting a server restart");
                runtime.send(link, &ToServer::Restart, false);
                ClusterAnswer::Noted
            }
        }
    })
}
