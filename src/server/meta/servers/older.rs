//! Refuses the connections of servers that are older than version 0.2.0 (rule 35).

use std::collections::BTreeSet;

use tandem_protocol::message::Hello;
use tandem_protocol::types::ServerId;
use tandem_protocol::wire::{self, HelloRefusal};

#[derive(Default)]
pub struct OlderServerFilter {
    /// The servers whose latest handshake was refused. They retry often, and are logged once.
    refused: BTreeSet<ServerId>,
}

impl OlderServerFilter {
    /// # Errors
    /// The server that sent `hello` is too old.
    pub fn check(&mut self, hello: &Hello) -> Result<(), HelloRefusal> {
        let checked = wire::check_version(hello.features);
        let Some(server) = hello.from.map(|it| it.server) else { return checked };
        if checked.is_ok() {
            self.refused.remove(&server);
        } else if self.refused.insert(server) {
            tracing::warn!(%server, "server refused: its version is older than 0.2.0; upgrade it");
        }
        checked
    }
}
