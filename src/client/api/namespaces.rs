//! Asks the servers about namespaces (rule 84). This needs no metaserver.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use tandem_os::clock;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, NamespaceAnswer, NamespaceRequest, WorkerAddress,
};
use tandem_protocol::time::Span;

use super::handle::Client;
use crate::runtime::mailbox::ClusterRequestRoute;

/// One server may be down, and another may have outdated settings.
const SERVERS_ASKED: usize = 3;

/// How long a negative answer waits for those of the other servers.
const GRACE: Span = Span::from_millis(250);

impl Client {
    /// Returns the first answer that has a namespace, or else the one from the newest settings.
    ///
    /// # Errors
    /// No server has answered.
    #[doc(hidden)]
    pub async fn ask_about_namespaces(
        &self,
        request: NamespaceRequest,
        timeout: Duration,
    ) -> Result<NamespaceAnswer, String> {
        let mut deadline = clock::now() + Span::from(timeout);
        let mut workers = self.first_workers(timeout).await?;
        let first = (self.shared.origin >> 64) as usize % workers.len().max(1);
        workers.rotate_left(first);
        let ask = |worker| self.ask_worker(worker, &request, timeout);
        let mut answers: FuturesUnordered<_> =
            workers.into_iter().take(SERVERS_ASKED).map(ask).collect();
        let session = self.session();
        let mut newest: Option<NamespaceAnswer> = None;
        while let Either::Left((Some(answer), _)) =
            select(answers.next(), pin!(session.sleep_until(deadline))).await
        {
            let Some(answer) = answer else { continue };
            if let NamespaceAnswer::Login { found: Some(_), .. } | NamespaceAnswer::List { .. } =
                answer
            {
                return Ok(answer);
            }
            deadline = deadline.min(clock::now() + GRACE);
            newest = newest.into_iter().chain([answer]).max_by_key(NamespaceAnswer::version);
        }
        newest.ok_or_else(|| "no server answers".to_owned())
    }

    /// The answers of all servers that respond within `timeout`.
    ///
    /// # Errors
    /// The client has no view of the cluster.
    #[doc(hidden)]
    pub async fn ask_all_about_namespaces(
        &self,
        request: NamespaceRequest,
        timeout: Duration,
    ) -> Result<Vec<NamespaceAnswer>, String> {
        let workers = self.first_workers(timeout).await?.into_iter();
        let answers = join_all(workers.map(|worker| self.ask_worker(worker, &request, timeout)));
        Ok(answers.await.into_iter().flatten().collect())
    }

    /// Returns `None` if the worker does not answer.
    #[doc(hidden)]
    pub async fn ask_worker(
        &self,
        worker: WorkerAddress,
        request: &NamespaceRequest,
        timeout: Duration,
    ) -> Option<NamespaceAnswer> {
        let request = ClusterRequest::Namespaces(request.clone());
        match self.send_request(request, ClusterRequestRoute::Worker(worker), timeout).await.ok()? {
            ClusterAnswer::Namespaces(answer) => Some(*answer),
            // The server's version has no namespaces.
            _ => Some(NamespaceAnswer::Unchanged { version: 0 }),
        }
    }

    /// One worker of each server that is not known to be dead.
    async fn first_workers(&self, timeout: Duration) -> Result<Vec<WorkerAddress>, String> {
        let view = self.view(timeout).await?;
        let live = view.servers.iter().filter(|server| !view.is_dead(server.member()));
        let first = live
            .filter_map(|it| Some(WorkerAddress { server: it.id, address: *it.workers.first()? }));
        Ok(first.collect())
    }
}
