//! Runs the commands of one connection on its session.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tandem_client::{Only, Session};
use tandem_protocol::types::KeySet;
use tandem_session::pipeline::{ConnectionId, RecentKeySets};

use super::cluster::ClusterAccess;
use super::shared::pipelines::RespPipeline;
use crate::resp::reply::RespReply;

/// An `Err` is a failure of the cluster or a limit of the sidecar. An error that depends on the
/// data, such as `WRONGTYPE`, is an ordinary reply.
pub type CommandResult = Result<RespReply, RespReply>;

/// For each watched key, the condition that it is unchanged.
pub type WatchGuards = BTreeMap<Bytes, Only>;

/// Runs `INFO` with these sections, for a script.
pub type InfoSource = Rc<dyn Fn(Vec<Bytes>) -> LocalBoxFuture<'static, RespReply>>;

#[derive(Clone)]
pub struct CommandRunner {
    pub cluster: Rc<ClusterAccess>,
    pub session: Session,
    /// The key sets whose commits the connection may share with others.
    pub recent_sets: Rc<RefCell<RecentKeySets>>,
    pub(super) info: InfoSource,
}

impl CommandRunner {
    pub fn new(cluster: Rc<ClusterAccess>, session: Session, info: InfoSource) -> CommandRunner {
        CommandRunner { cluster, session, recent_sets: Rc::default(), info }
    }

    /// A runner of the same connection, with other timeouts.
    pub fn with_session(&self, session: Session) -> CommandRunner {
        CommandRunner { session, ..self.clone() }
    }

    /// A transaction counts as one key, because most keys of a script are the same every time.
    pub(super) fn note_used(&self, sets: &BTreeSet<KeySet>) {
        let Some(partitioner) = self.cluster.known_partitioner() else { return };
        let mut recent_sets = self.recent_sets.borrow_mut();
        recent_sets.advance(partitioner.count);
        sets.iter().for_each(|&set| recent_sets.insert(set));
    }

    /// Runs a pipeline until its next commands have outcomes. Returns none during a shutdown.
    pub async fn run_pipeline(
        &self,
        connection: ConnectionId,
        pipeline: RespPipeline,
    ) -> Option<RespPipeline> {
        self.cluster.pipelines.run(connection, self.session.clone(), pipeline).await
    }
}
