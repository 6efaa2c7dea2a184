//! Decides when the cluster's format version is raised (rule 35). The version itself is part of the
//! cluster settings, which make it durable and distribute it.
//!
//! ```text
//!   the first registration in a new cluster --+
//!   `admin finalize-format` ------------------+--> the next version of the settings
//! ```
//!
//! Invariant: the format is raised only while no older server is connected. From then on the driver
//! refuses the handshakes of older servers, so none of them is ever admitted at a format
//! that it does not support.

use std::collections::BTreeMap;

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, FormatBlocker, FormatStatus};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{LinkId, ServerId};

use crate::context::ClusterStateRef;
use crate::settings::SettingsSync;

/// Tracks the servers that do not support the latest format.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct FormatGate {
    /// The open links of older servers, registered or not, with the latest format of each.
    older_links: BTreeMap<LinkId, (ServerId, FormatVersion)>,
}

impl FormatGate {
    pub(crate) fn on_older_link(&mut self, link: LinkId, server: ServerId, format: FormatVersion) {
        self.older_links.insert(link, (server, format));
    }

    pub(crate) fn on_link_down(&mut self, link: LinkId) {
        self.older_links.remove(&link);
    }

    /// The format to choose before a registration, if it is the cluster's first. A cluster of older
    /// servers gets their format, because they would all be refused otherwise.
    pub(crate) fn initial_format(&self, state: ClusterStateRef) -> Option<FormatVersion> {
        let is_new = !state.ledger.cluster().initialized && state.ledger.servers().next().is_none();
        let supported = self.older_links.values().map(|&(_, format)| format);
        is_new.then(|| supported.fold(state.options.new_format, FormatVersion::min))
    }

    /// `None` while the format is not chosen yet, or a server may still report a higher one.
    pub(crate) fn status(
        &self,
        state: ClusterStateRef,
        settings: &SettingsSync,
    ) -> Option<FormatStatus> {
        let version = state.ledger.format();
        let is_known =
            version == FormatVersion::LATEST || settings.confirmed_status(state).is_some();
        (is_known && state.ledger.cluster().initialized).then(|| FormatStatus {
            version,
            blockers: self.blockers(state, settings),
            pending: settings.servers_below(state, version),
        })
    }

    /// The answer to `RaiseFormat`.
    pub(crate) fn answer(&self, state: ClusterStateRef, settings: &SettingsSync) -> ClusterAnswer {
        match self.status(state, settings) {
            Some(status) => ClusterAnswer::Format(status),
            None if state.ledger.cluster().initialized => {
                ClusterAnswer::Refused(ClusterRefusal::Busy)
            }
            None => ClusterAnswer::Refused(ClusterRefusal::Unborn),
        }
    }

    fn blockers(&self, state: ClusterStateRef, settings: &SettingsSync) -> Vec<FormatBlocker> {
        if state.ledger.format() == FormatVersion::LATEST {
            return Vec::new();
        }
        // A server that is shutting down may come back with an older binary.
        let is_up = |server| {
            state.available(server).is_some_and(|it| state.is_responsive(it))
                && settings.is_subscribed(server)
        };
        let in_use = state.registry.servers_in_use(state.ledger).into_iter();
        let mut blockers: BTreeMap<ServerId, FormatBlocker> =
            in_use.filter(|&it| !is_up(it)).map(|it| (it, FormatBlocker::ServerDown(it))).collect();
        blockers
            .extend(self.older_links.values().map(|&(it, _)| (it, FormatBlocker::OlderServer(it))));
        blockers.into_values().collect()
    }
}
