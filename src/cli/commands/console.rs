//! `tandem console`: prints a link with which the console shows keys and commands.

use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_config::Address;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, MetaserverState, SidecarAnswer, SidecarRequest,
};
use tandem_server::{Exit, print_stderr};

use crate::command::ClientTask;
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::{metaserver, status};

/// Print a console link that also shows keys and slow commands.
///
/// Anybody who has the link sees what this identity may read, for 8 hours or until the metaserver
/// restarts.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The address of the console [default: the metrics address in cluster.toml]
    #[arg(long, value_name = "URL")]
    url: Option<String>,
}

const EXAMPLES: &str = "\
Examples:
  tandem console
  tandem console --as ops --url https://tandem.example.com/";

impl ClientTask for Args {
    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let request = ClusterRequest::Sidecar(SidecarRequest::ConsoleToken);
        let unavailable = |message| CommandError { exit: Exit::Unavailable, message };
        let answer = block_on(context.client.request(request, context.timeout));
        let (token, lifetime) = match answer.map_err(|error| unavailable(error.to_string()))? {
            ClusterAnswer::Sidecar(ref answer)
                if let SidecarAnswer::ConsoleToken { token, lifetime } = &**answer =>
            {
                (token.clone(), Duration::from(*lifetime))
            }
            ClusterAnswer::Refused(refusal) => return Err(metaserver::refusal(refusal)),
            _ => return Err(unavailable("unexpected response from the metaserver".to_owned())),
        };
        let base = self.url.clone().or_else(|| configured_url(context)).unwrap_or_else(|| {
            print_stderr(format_args!("tandem: append this to the console's URL, or pass --url"));
            String::new()
        });
        let url = format!("{base}#token={token}");
        let json =
            || json!({ "url": url, "token": token, "expires_in_seconds": lifetime.as_secs() });
        context.succeed(json, &url)
    }
}

/// The console's address according to `cluster.toml`. If the metaservers listen on all addresses,
/// as after `tandem setup`, it is on the host of the active one, which alone accepts the token.
fn configured_url(context: &CommandContext) -> Option<String> {
    let cluster = context.config.cluster()?;
    let mut address = cluster.metrics_listen()?.clone();
    if address.ip().is_some_and(|it| it.ip().is_unspecified()) {
        let overview = block_on(status::fetch(context, context.timeout)).ok()?;
        let metaservers = tandem_server::status::metaservers(&overview);
        let active = metaservers.iter().find(|it| it.state == MetaserverState::Active)?;
        address = Address::parse(active.address.as_deref()?)?.at(address.port());
    }
    let has_tls = tandem_server::process_config::metrics_tls(cluster).is_some();
    Some(format!("{}://{address}/", if has_tls { "https" } else { "http" }))
}
