//! `tandem example-config`: prints a `cluster.toml` for one machine.

use tandem_config::loopback_example;

use crate::command::{CliCommand, ValidatedTask};
use crate::parser::globals::GlobalOptions;

/// Print a cluster.toml for a single-machine cluster.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the cluster.
    #[arg(id = "cluster", long = "name", value_name = "NAME", default_value = "demo")]
    name: String,
    /// Number of servers, from 1 to 1000.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1000))]
    #[arg(value_name = "N")]
    servers: u16,
    /// First UDP port. The metaserver uses two consecutive ports, and each server one more.
    #[arg(long, default_value_t = 4700, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let Args { name, servers, port } = self;
        if u32::from(port) + u32::from(servers) + 1 > u32::from(u16::MAX) {
            let ports = u32::from(servers) + 2;
            return Err(format!(
                "--port {port} is too high: the cluster needs {ports} consecutive ports"
            ));
        }
        Ok(ValidatedTask::Print(loopback_example(&name, servers, port)))
    }
}
