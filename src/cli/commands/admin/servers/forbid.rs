//! `tandem admin servers forbid`: drains a server and prevents it from rejoining.

use tandem_protocol::message::Membership;

use crate::command::{CliCommand, ValidatedTask};
use crate::commands::admin::moves::ServerMoveArgs;
use crate::parser::globals::GlobalOptions;

/// Drain a server and prevent it from rejoining.
///
/// Waits until the server's key sets have moved. The server is rejected at its next start, even
/// with a valid certificate. The default timeout is 1h.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: ServerMoveArgs,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(self.server.into_task(Membership::Forbidden))
    }
}
