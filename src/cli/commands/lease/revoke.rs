//! `tandem lease revoke`: deletes a lease and its keys.

use std::ffi::OsString;

use tandem_client::block_on;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

/// Revoke a lease and delete its keys.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the lease.
    #[arg(value_name = "NAME")]
    lease: OsString,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(LeaseRevokeTask { name: values::bytes("NAME", self.lease)? }))
    }
}

#[derive(Debug)]
struct LeaseRevokeTask {
    name: Key,
}

impl ClientTask for LeaseRevokeTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let Some(lease) = super::find(context, &self.name)? else { return Ok(Exit::NotFound) };
        block_on(lease.revoke())?;
        Ok(Exit::Success)
    }
}
