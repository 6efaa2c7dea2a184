//! `tandem admin servers allow`: lets a forbidden or removed server rejoin.

use tandem_protocol::message::Membership;

use crate::command::{CliCommand, Task};
use crate::commands::admin::moves::MembershipArgs;
use crate::parser::globals::Globals;

/// Let a forbidden or removed server rejoin and receive key sets.
///
/// The default timeout is 1h.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: MembershipArgs,
}

impl CliCommand for Args {
    fn validate(self, _: &Globals) -> Result<Task, String> {
        Ok(self.server.into_task(Membership::Joined))
    }
}
