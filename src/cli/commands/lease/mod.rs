//! `tandem lease`: leases, which let a group of keys expire together.

mod grant;
mod keep_alive;
mod list;
mod revoke;

use tandem_client::{Lease, block_on};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::print_stderr;

use crate::command::CommandEntry;
use crate::context::CommandContext;
use crate::failure::CommandError;

/// Manage leases, which let a group of keys expire together.
///
/// A lease expires with its keys unless it is renewed. Deleting a key, or overwriting it
/// without --lease, detaches the key from its lease. Each lease has the key lease/NAME, and
/// deleting that key revokes the lease.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {}

const EXAMPLES: &str = "\
Examples:
  tandem lease grant web-1 --ttl 60s
  tandem put services/web/1 10.0.0.7:80 --lease web-1
  tandem lease keep-alive web-1                  # runs until Ctrl-C
  tandem lease revoke web-1";

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<grant::Args>("grant"),
    CommandEntry::command::<keep_alive::Args>("keep-alive"),
    CommandEntry::command::<revoke::Args>("revoke"),
    CommandEntry::command::<list::Args>("list"),
];

/// Reads the lease `name`, without its keys. Prints an error if the lease does not exist.
pub(super) fn find(context: &CommandContext, name: &Key) -> Result<Option<Lease>, CommandError> {
    let lease = block_on(context.session().lease_without_keys(name.clone()))?;
    if lease.is_none() {
        print_stderr(format_args!("tandem: lease {} not found", text::in_quotes(name)));
    }
    Ok(lease)
}
