//! What a client learns from the cluster: the other metaservers, the servers, and the size limits
//! (rule 82).
//!
//! All clients of one `ClientBuilder` share it, so one of them asks for all threads of a sidecar.

use std::net::SocketAddr;
use std::time::Duration;

use tandem_config::Address;
use tandem_os::clock;
use tandem_protocol::message::SizeLimits;
use tandem_protocol::time::{Span, Time, backoff};
use tandem_protocol::types::ServerId;
use tandem_protocol::view::View;
use tandem_protocol::wire::Limits;
use tokio::sync::watch;
use tokio::time::sleep;

use super::transport::Events;

/// A client that has not heard from the metaserver for this long contacts it.
const REFRESH_AFTER: Span = Span::from_millis(60_000);

/// A cluster has at most nine metaservers.
pub(crate) const METASERVERS_MAX: usize = 16;

/// The limits on rows and on paged values, as in `ClusterAnswer::PagedSizeLimits`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ClusterLimits {
    pub(crate) rows: SizeLimits,
    pub(crate) paged_bytes_max: u32,
}

impl ClusterLimits {
    fn covers(self, other: ClusterLimits) -> bool {
        let longest = |it: ClusterLimits| it.rows.value_bytes_max.max(it.paged_bytes_max);
        self.rows.key_bytes_max >= other.rows.key_bytes_max && longest(self) >= longest(other)
    }

    /// `frames`, raised so that a row of these limits fits.
    pub(crate) fn raise(self, frames: Limits) -> Limits {
        Limits {
            key_bytes_max: frames.key_bytes_max.max(self.rows.key_bytes_max),
            value_bytes_max: frames.value_bytes_max.max(self.rows.value_bytes_max),
        }
    }
}

/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LearnedCluster(watch::Sender<LearnedState>);

#[derive(Debug, Default)]
struct LearnedState {
    metaservers: Vec<Address>,
    /// The first worker of each server in the view that any client has received last.
    servers: Vec<(ServerId, SocketAddr)>,
    /// The limits in the client's `cluster.toml`, if it has one.
    configured: Option<ClusterLimits>,
    reported: Option<ClusterLimits>,
    /// The reported limits that replace those with which the client has started.
    adopted: Option<ClusterLimits>,
    heard_at: Option<Time>,
}

impl LearnedCluster {
    pub(crate) fn with_limits(configured: ClusterLimits) -> LearnedCluster {
        let state = LearnedState { configured: Some(configured), ..LearnedState::default() };
        LearnedCluster(watch::Sender::new(state))
    }

    /// `configured`, followed by the other metaservers that the active one has named last.
    pub(crate) fn add_metaservers(&self, mut configured: Vec<Address>) -> Vec<Address> {
        for address in &self.0.borrow().metaservers {
            if !configured.contains(address) {
                configured.push(address.clone());
            }
        }
        configured
    }

    /// Where a new client gets its first view while no metaserver is active.
    pub(crate) fn servers(&self) -> Vec<(ServerId, SocketAddr)> {
        self.0.borrow().servers.clone()
    }

    pub(crate) fn on_view(&self, view: &View) {
        let servers = view.servers.iter().filter_map(|it| Some((it.id, *it.workers.first()?)));
        let servers = Vec::from_iter(servers);
        if !servers.is_empty() {
            // Only new clients read the servers, so nobody is woken.
            self.0.send_if_modified(|state| {
                state.servers = servers;
                false
            });
        }
    }

    pub(crate) fn limits(&self) -> Option<ClusterLimits> {
        self.0.borrow().adopted
    }

    pub(crate) fn on_metaservers(&self, named: &[String]) {
        let addresses = named.iter().take(METASERVERS_MAX).filter_map(|it| Address::parse(it));
        let addresses = Vec::from_iter(addresses);
        self.0.send_if_modified(|state| {
            state.heard_at = Some(clock::now());
            let has_changed = state.metaservers != addresses;
            state.metaservers = addresses;
            has_changed
        });
    }

    /// The metaserver restarts last, so during a rolling restart a file's higher limits are the
    /// newer ones. They hold until the metaserver's limits change.
    pub(crate) fn on_limits(&self, reported: ClusterLimits) {
        self.0.send_if_modified(|state| {
            state.heard_at = Some(clock::now());
            let is_newer = match state.reported.replace(reported) {
                Some(earlier) => earlier != reported,
                None => state.configured.is_none_or(|configured| reported.covers(configured)),
            };
            if is_newer {
                state.adopted = Some(reported);
            }
            is_newer
        });
    }

    /// Waits until the cluster is known to have several metaservers.
    pub(crate) async fn until_standbys_are_known(&self) {
        // `self` is a sender, so the channel stays open.
        let _ = self.0.subscribe().wait_for(|state| !state.metaservers.is_empty()).await;
    }

    /// Passes on the limits that any client learns, and requests the refreshes. Never returns.
    pub(crate) async fn follow(self, events: Events, mut jitter: u64) {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(limits) = changes.borrow_and_update().adopted {
                events.on_size_limits(limits);
            }
            // The jitter keeps the clients that start together from dialling together.
            let pause = backoff(&mut jitter, REFRESH_AFTER, REFRESH_AFTER, 0);
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = sleep(Duration::from(pause)) => {
                    let heard_at = self.0.borrow().heard_at;
                    if heard_at.is_none_or(|at| clock::now().since(at) >= REFRESH_AFTER) {
                        events.request_refresh();
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client follows the metaserver's latest addresses and limits, and keeps its own
    //! endpoints.
    //! Method: sequences of reports.

    use super::*;

    fn limits(value_bytes_max: u32) -> ClusterLimits {
        ClusterLimits { rows: SizeLimits { key_bytes_max: 9, value_bytes_max }, paged_bytes_max: 0 }
    }

    #[test]
    fn the_latest_metaservers_follow_the_configured_ones() {
        let learned = LearnedCluster::default();
        let after = |named: &[&str]| {
            learned.clone().on_metaservers(&Vec::from_iter(named.iter().map(ToString::to_string)));
            let all = learned.add_metaservers(Vec::from_iter(Address::parse("a:1")));
            Vec::from_iter(all.iter().map(ToString::to_string)).join(" ")
        };
        assert_eq!(after(&["a:1", "b:1", "not an address"]), "a:1 b:1");
        assert_eq!(after(&["c:1", "d:1"]), "a:1 c:1 d:1");
    }

    #[test]
    fn only_higher_limits_in_the_file_outlast_the_first_report() {
        let adopted = |learned: LearnedCluster, reports: &[u32]| {
            reports.iter().for_each(|&bytes| learned.on_limits(limits(bytes)));
            learned.limits().map(|it| it.rows.value_bytes_max)
        };
        let with_file = || LearnedCluster::with_limits(limits(20));
        assert_eq!(adopted(LearnedCluster::default(), &[10]), Some(10));
        assert_eq!(adopted(with_file(), &[30]), Some(30));
        assert_eq!(adopted(with_file(), &[10, 10]), None);
        assert_eq!(adopted(with_file(), &[20, 10]), Some(10));
    }
}
