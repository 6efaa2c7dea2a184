//! `tandem scan`: lists the keys with a prefix in key order.

use std::io::{self, Write};

use bytes::Bytes;
use tandem_client::{ScanOptions, block_on};
use tandem_protocol::keyspace::unqualify;
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, CommandSyntax, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::parser::options::KeyPrefixArgs;

/// List keys and values in key order.
///
/// Keys are fetched in pages. Each page is consistent within its key set, but the scan as a
/// whole is not a snapshot. A collection is listed with its type instead of a value.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    prefix: KeyPrefixArgs,
    /// Print at most N keys [default: no limit]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Print keys without their values.
    #[arg(long)]
    keys_only: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem scan user/ --limit 10
  tandem scan --prefix user/ --keys-only";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax::PREFIX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let Args { prefix, limit, keys_only } = self;
        Ok(ValidatedTask::client(ScanTask { prefix: prefix.validate()?, limit, keys_only }))
    }
}

#[derive(Debug)]
pub(super) struct ScanTask {
    pub(super) prefix: Bytes,
    pub(super) limit: Option<u64>,
    pub(super) keys_only: bool,
}

impl ClientTask for ScanTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let ScanTask { ref prefix, limit, keys_only } = *self;
        let prefix = context.keyspace.qualify_prefix(prefix);
        let mut left = limit.unwrap_or(u64::MAX);
        let page_items_max = ScanOptions::default().page_items_max;
        let page_items_max =
            u32::try_from(left).map_or(page_items_max, |it| it.min(page_items_max));
        let options = ScanOptions { page_items_max, ..ScanOptions::default() };
        let session = context.session();
        let mut scan = if keys_only {
            session.scan_keys(prefix, options)
        } else {
            session.scan(prefix, options)
        };
        let mut out = io::BufWriter::new(io::stdout().lock());
        while left > 0 {
            let Some(mut record) = block_on(scan.next_key())? else { break };
            record.key = unqualify(&record.key);
            left -= 1;
            let shows_type = !keys_only || context.format == OutputFormat::Json;
            if record.kind.is_collection() && shows_type {
                output::collection(&mut out, context.format, &record)?;
            } else {
                let value = (!keys_only).then_some(&record.value);
                let format = context.format.of_lines();
                output::record(&mut out, format, &record.key, value, record.revision)?;
            }
        }
        out.flush()?;
        Ok(Exit::Success)
    }
}
