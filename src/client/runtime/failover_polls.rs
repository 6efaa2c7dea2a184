//! Failover notifications for a client with watches or other long polls (rule 24).
//!
//! A watch request may wait for a long time, so a missing reply does not show that its primary is
//! gone. The client therefore keeps a long poll (`ClusterRequest::AwaitFailover`) at a few servers,
//! which answer with their view as soon as a key set has lost its primary. It polls one server more
//! than a key set has replicas: the view that reports a failover may still name the failed server,
//! and one of the others survives every further failure that the cluster tolerates.

use std::collections::BTreeMap;

use tandem_protocol::message::{ClusterRequest, Command};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, Member, ServerId};
use tandem_protocol::view::View;

use crate::connect::pool::{LinkPool, LinkStatus};
use crate::connect::request_ids::FAILOVER_POLL_ID;
use crate::connect::transport::{Endpoint, Transport};

/// Polls start this long after a watch, so that a short one opens no connections for them.
const START_DELAY: Span = Span::from_millis(100);

/// A server whose link failed is polled again after this time.
const RETRY_DELAY: Span = Span::from_millis(2_000);

#[inline]
fn awaits_lease_or_key(command: &Command) -> bool {
    matches!(command, Command::Lease(_) | Command::AwaitChange { .. }) && command.is_long_poll()
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum FailoverPollState {
    Dialling(LinkId),
    Sent(LinkId),
    /// The server is of an older version. Another link may reach a newer one.
    Unsupported(LinkId),
    RetryAt(Time),
}

/// The long polls of one client.
#[derive(Debug)]
pub(crate) struct FailoverPolls {
    /// Spreads the polls of many clients over the servers.
    offset: usize,
    /// The number of open sessions that belong to watches, and of long polls for a lease or a key.
    watches: usize,
    /// By incarnation, because a link to a killed process looks alive for seconds.
    polls: BTreeMap<Member, FailoverPollState>,
    due: Option<Time>,
}

impl FailoverPolls {
    pub(crate) fn new(offset: usize) -> FailoverPolls {
        FailoverPolls { offset, watches: 0, polls: BTreeMap::new(), due: None }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.due
    }

    pub(crate) fn on_watch_opened(&mut self, now: Time) {
        self.watches += 1;
        self.schedule(now + START_DELAY);
    }

    pub(crate) fn on_watch_closed(&mut self) {
        self.watches -= 1;
    }

    /// A session has started an operation.
    #[inline]
    pub(crate) fn on_begin(&mut self, now: Time, command: &Command) {
        if awaits_lease_or_key(command) {
            self.on_watch_opened(now);
        }
    }

    #[inline]
    pub(crate) fn on_end(&mut self, command: &Command) {
        if awaits_lease_or_key(command) {
            self.on_watch_closed();
        }
    }

    fn schedule(&mut self, at: Time) {
        if self.watches > 0 {
            self.due = Some(self.due.map_or(at, |due| due.min(at)));
        }
    }

    /// A newer view may have other servers.
    pub(crate) fn on_view(&mut self, now: Time) {
        self.schedule(now + START_DELAY);
    }

    pub(crate) fn on_up(&mut self, now: Time, link: LinkId) {
        if self.polls.values().any(|it| *it == FailoverPollState::Dialling(link)) {
            self.schedule(now);
        }
    }

    pub(crate) fn on_down(&mut self, now: Time, link: LinkId) {
        let polls = [
            FailoverPollState::Dialling(link),
            FailoverPollState::Sent(link),
            FailoverPollState::Unsupported(link),
        ];
        if let Some(poll) = self.polls.values_mut().find(|it| polls.contains(it)) {
            *poll = FailoverPollState::RetryAt(now + RETRY_DELAY);
            self.schedule(now + RETRY_DELAY);
        }
    }

    /// A poll was answered with a view, or refused.
    pub(crate) fn on_answer(&mut self, now: Time, link: LinkId, is_view: bool) {
        if let Some(poll) = self.polls.values_mut().find(|it| **it == FailoverPollState::Sent(link))
        {
            *poll = if is_view {
                FailoverPollState::RetryAt(now)
            } else {
                FailoverPollState::Unsupported(link)
            };
            self.schedule(now);
        }
    }

    /// Sends the polls that are due.
    pub(crate) fn step(
        &mut self,
        now: Time,
        cluster: &str,
        view: &View,
        pool: &mut LinkPool,
        transport: &mut impl Transport,
    ) {
        if self.due.take_if(|due| *due <= now).is_none() || self.watches == 0 {
            return;
        }
        self.polls.retain(|it, _| view.server(it.server).is_some_and(|now| now.member() == *it));
        for entry in self.choose(view).into_iter().filter_map(|it| view.server(it)) {
            let member = entry.member();
            match self.polls.get(&member) {
                Some(FailoverPollState::Sent(_) | FailoverPollState::Unsupported(_)) => continue,
                Some(&FailoverPollState::RetryAt(at)) if at > now => {
                    self.schedule(at);
                    continue;
                }
                Some(FailoverPollState::Dialling(_) | FailoverPollState::RetryAt(_)) | None => {}
            }
            let Some(&address) = entry.workers.first() else { continue };
            let endpoint = Endpoint::server(cluster, member.server, address);
            let poll = match pool.connect_since(transport, &endpoint, member) {
                LinkStatus::Dialling(link) => FailoverPollState::Dialling(link),
                LinkStatus::Up(link) => {
                    let request = ClusterRequest::AwaitFailover { after: view.version };
                    transport.request(link, FAILOVER_POLL_ID, &request);
                    FailoverPollState::Sent(link)
                }
            };
            self.polls.insert(member, poll);
        }
    }

    /// The servers to poll. Only those that hold replicas count, because the others may be down.
    fn choose(&self, view: &View) -> Vec<ServerId> {
        let configurations = || view.sets.iter().filter_map(|it| it.configuration.as_ref());
        let replicas = configurations().map(|it| it.copies()).max().unwrap_or(0);
        let mut servers: Vec<_> =
            configurations().flat_map(|it| it.members()).map(|it| it.server).collect();
        servers.sort_unstable();
        servers.dedup();
        let first = self.offset % servers.len().max(1);
        servers.rotate_left(first);
        servers.truncate(replicas.max(2) + 1);
        servers
    }
}
