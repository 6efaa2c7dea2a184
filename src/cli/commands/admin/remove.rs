//! `tandem admin remove`: removes a drained server from the cluster.

use tandem_protocol::message::Membership;

use super::moves::ServerMoveArgs;
use crate::command::{CliCommand, ValidatedTask};
use crate::parser::globals::GlobalOptions;

/// Remove a drained server; it rejoins if started again.
///
/// The server must hold no key sets. `status` no longer lists the server, and the metaserver no
/// longer starts it. The server rejoins if you start it again; `admin servers forbid` prevents
/// that. The default timeout is 1h.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: ServerMoveArgs,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(self.server.into_task(Membership::Removed))
    }
}
