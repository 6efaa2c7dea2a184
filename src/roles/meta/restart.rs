//! Restarts that an administrator asks for: of a server, or of this metaserver.
//!
//! The command `admin restart` restarts one process after the other. Each request names the process
//! that it means, so that none restarts twice.

use std::io;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::clients::Asked;
use super::control::Driver;
use super::shell::MetaShell;
use crate::clock;
use crate::process;
use crate::protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, FEATURE_RESTART, ToServer,
};
use crate::protocol::types::{Member, WorkerId};

/// How long the next program may take to tell its version.
const VERSION_WITHIN: Duration = Duration::from_secs(5);

/// What became of a request.
pub enum Taken {
    Answered,
    /// This metaserver is to start over.
    StartsOver,
    /// It asks for something else.
    Other(Asked),
}

/// Answers requests for restarts.
pub struct Restarts {
    /// This process of the metaserver.
    run: u64,
}

impl Restarts {
    pub fn new() -> Restarts {
        let since = clock::wall_clock().unix_timestamp_nanos();
        Restarts { run: u64::try_from(since).unwrap_or(0) }
    }

    pub async fn take(&self, driver: &Driver, asked: Asked) -> Taken {
        let (answer, starts_over) = match asked.request {
            ClusterRequest::Restart { .. } | ClusterRequest::RestartSelf { .. } if !asked.admin => {
                (ClusterAnswer::Refused(ClusterRefusal::NotAdministrator), false)
            }
            ClusterRequest::Restart { .. } | ClusterRequest::RestartSelf { run: Some(_) }
                if driver.with(|machine, _| machine.is_stopping()) =>
            {
                (ClusterAnswer::Refused(ClusterRefusal::Stopping), false)
            }
            ClusterRequest::Restart { member } => (restart(driver, member), false),
            ClusterRequest::RestartSelf { run } if run != Some(self.run) => {
                (ClusterAnswer::Runs { run: self.run }, false)
            }
            ClusterRequest::RestartSelf { .. } if !has_program().await => {
                (ClusterAnswer::Refused(ClusterRefusal::NoProgram), false)
            }
            ClusterRequest::RestartSelf { .. } => (ClusterAnswer::Runs { run: self.run }, true),
            _ => return Taken::Other(asked),
        };
        // The client may be gone.
        let _ = asked.reply.send(answer);
        if starts_over { Taken::StartsOver } else { Taken::Answered }
    }
}

/// Whether the program in this one's place runs. A metaserver that cannot start over stays.
async fn has_program() -> bool {
    let (tell, told) = oneshot::channel();
    // This thread goes on reading heartbeats meanwhile.
    std::thread::spawn(move || tell.send(process::next_version()));
    let told = timeout(VERSION_WITHIN, told).await.ok().and_then(Result::ok);
    match told.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
        Ok(version) => {
            tracing::info!(%version, "asked to start over");
            true
        }
        Err(error) => {
            tracing::error!(
                "asked to start over, and goes on as it is, because its program cannot be run: \
                 {error}"
            );
            false
        }
    }
}

/// Has `member` start over, if it is still the latest incarnation of its server.
fn restart(driver: &Driver, member: Member) -> ClusterAnswer {
    driver.with(|machine, shell: &mut MetaShell| {
        if machine.registered(member.server).is_none_or(|(latest, _)| latest != member) {
            return ClusterAnswer::Noted;
        }
        let mut links = shell.servers.iter().rev();
        let link = links.find(|(_, connection)| {
            let hello = connection.hello();
            hello.from.is_some_and(|it| it.server == member.server)
                && hello.from_worker == WorkerId(0)
        });
        match link {
            None => ClusterAnswer::Refused(ClusterRefusal::UnknownMember(member)),
            Some((_, connection)) if connection.hello().features & FEATURE_RESTART == 0 => {
                ClusterAnswer::Refused(ClusterRefusal::Older)
            }
            Some((&link, _)) => {
                tracing::info!(%member, "is to start over");
                shell.send(link, &ToServer::StartOver, false);
                ClusterAnswer::Noted
            }
        }
    })
}
