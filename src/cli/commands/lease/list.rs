//! `tandem lease list`: prints each lease with its TTL and its keys.

use humantime::format_duration;
use tandem_client::block_on;
use tandem_protocol::text;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};

/// List all leases with their TTLs and keys.
#[derive(Debug, clap::Args)]
pub struct Args {}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        for lease in block_on(context.session().leases())? {
            let (name, ttl) = (lease.name(), lease.lifetime());
            match context.format {
                OutputFormat::Json => {
                    let mut object = output::bytes_field("lease", name);
                    let keys = lease.keys().map(|it| text::escaped(it).to_string());
                    object.insert("keys".to_owned(), keys.collect::<Vec<_>>().into());
                    object.insert("lifetime_ms".to_owned(), (ttl.as_millis() as u64).into());
                    output::json(&object.into())?;
                }
                OutputFormat::Table => {
                    let keys = lease.keys().map(|it| format!("\t{}", text::escaped(it)));
                    let (name, keys) = (text::escaped(name), keys.collect::<String>());
                    output::line(format_args!("{name}\t{}{keys}", format_duration(ttl)))?;
                }
            }
        }
        Ok(Exit::Success)
    }
}
