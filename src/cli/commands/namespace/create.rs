//! `tandem namespace create`: creates a namespace, and prints its URL.

use tandem_protocol::keyspace::NamespaceId;
use tandem_protocol::settings::{Namespace, NamespaceOptions};
use tandem_server::Exit;

use super::options::{self, OptionArgs};
use super::password::{NewPassword, random};
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;

/// Create a namespace, and print its URL.
///
/// The URL has a generated password, which the cluster stores only as a hash. It works at every
/// sidecar, with that sidecar's address.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the namespace, which is also its Redis user.
    #[arg(value_parser = options::name)]
    name: String,
    #[command(flatten)]
    options: OptionArgs,
    /// Spread the keys over all key sets, for data that exceeds one server. Commands on several
    /// keys are then slower, and events of different keys have no common order.
    #[arg(long)]
    sharded: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let password = NewPassword::generate()?;
        let namespace = Namespace {
            name: self.name.clone(),
            revision: 0,
            options: self.options.applied_to(NamespaceOptions::default()),
            passwords: vec![password.hash],
            declared_password: None,
        };
        namespaces::create(context, NamespaceId(random()?), self.sharded, namespace)?;
        password.print(context, &self.name)
    }
}
