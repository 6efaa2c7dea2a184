//! Refuses the connections of servers that are older than version 0.2.0, and of those that run
//! 0.2.0 on data of format 1 (rule 35) or in a cluster with namespaces (rule 84).

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{FEATURE_AUTOMATIC_FORMAT, FEATURE_NAMESPACES, FEATURES, Hello};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::ServerId;
use tandem_protocol::wire::{self, HelloRefusal};

#[derive(Default)]
pub struct OlderServerFilter {
    /// The servers whose latest handshake was refused. They retry often, and are logged once.
    refused: BTreeSet<ServerId>,
    /// The servers that have missed the raise from format 1.
    at_format_1: BTreeSet<ServerId>,
    has_namespaces: bool,
    pub had_field_ttls: bool,
    /// The features of each server's latest process. One that is down may return with them.
    features: BTreeMap<ServerId, u64>,
}

impl OlderServerFilter {
    pub fn require_namespaces(&mut self) {
        self.has_namespaces = true;
    }

    /// Returns whether the `common_features` have changed.
    pub fn on_connected(&mut self, server: ServerId, features: u64) -> bool {
        let before = self.common_features();
        self.features.insert(server, features);
        self.common_features() != before
    }

    pub fn retain_servers(&mut self, is_member: impl Fn(&ServerId) -> bool) {
        self.features.retain(|server, _| is_member(server));
    }

    pub fn common_features(&self) -> u64 {
        self.features.values().fold(FEATURES, |common, features| common & features)
    }

    /// Refuses a server of version 0.2.0 until it is upgraded, because that version would not
    /// rename its reserved keys.
    pub fn refuse_format_1(&mut self, server: ServerId) {
        if self.at_format_1.insert(server) {
            tracing::warn!(%server, "server refused: it runs 0.2.0 at format 1; upgrade it");
        }
    }

    /// # Errors
    /// The server that sent `hello` is too old.
    pub fn check(&mut self, hello: &Hello) -> Result<(), HelloRefusal> {
        let checked = wire::check_version(hello.features);
        let Some(server) = hello.from.map(|it| it.server) else { return checked };
        if hello.features & FEATURE_AUTOMATIC_FORMAT != 0 {
            self.at_format_1.remove(&server);
        } else if self.at_format_1.contains(&server) {
            return Err(HelloRefusal::OlderServer { format: FormatVersion::LATEST });
        }
        if checked.is_ok() && self.has_namespaces && hello.features & FEATURE_NAMESPACES == 0 {
            if self.refused.insert(server) {
                tracing::warn!(%server, "server refused: it cannot read the data; upgrade it");
            }
            return Err(HelloRefusal::OlderServer { format: FormatVersion::LATEST });
        }
        if checked.is_ok() {
            self.refused.remove(&server);
        } else if self.refused.insert(server) {
            tracing::warn!(%server, "server refused: its version is older than 0.2.0; upgrade it");
        }
        checked
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a server with data of format 1 stays out until it runs this version.
    //! Method: handshakes with the features of each version.

    use tandem_protocol::message::{FEATURES, FEATURES_OF_0_2_0};
    use tandem_protocol::types::Member;

    use super::*;

    #[test]
    fn a_server_that_has_missed_the_raise_needs_an_upgrade() {
        let hello = |server, features| {
            let from = Some(Member::unregistered(ServerId(server)));
            Hello { from, features, ..wire::client_hello(None) }
        };
        let mut filter = OlderServerFilter::default();
        filter.refuse_format_1(ServerId(1));
        assert!(filter.check(&hello(1, FEATURES_OF_0_2_0)).is_err());
        assert!(filter.check(&hello(2, FEATURES_OF_0_2_0)).is_ok());
        assert!(filter.check(&hello(1, FEATURES)).is_ok());
        // It may be rolled back later.
        assert!(filter.check(&hello(1, FEATURES_OF_0_2_0)).is_ok());
    }
}
