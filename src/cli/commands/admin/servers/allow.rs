//! `tandem admin servers allow`: lets a forbidden or removed server rejoin.

use tandem_protocol::message::Membership;

use crate::command::{CliCommand, ValidatedTask};
use crate::commands::admin::moves::ServerMoveArgs;
use crate::parser::globals::GlobalOptions;

/// Let a forbidden or removed server rejoin and receive key sets.
///
/// The default timeout is 1h.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: ServerMoveArgs,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(self.server.into_task(Membership::Joined))
    }
}
