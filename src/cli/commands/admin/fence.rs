//! `tandem admin fence`: declares a server process dead.

use serde_json::json;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::types::{Incarnation, Member, ServerId};
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::{metaserver, status};

/// Declare a server process dead and abandon its data.
///
/// The cluster will never use the data of that process (incarnation) again. Make sure that
/// the process has stopped: the cluster cannot verify this.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Server ID and incarnation number as shown by `status`, such as s2.7.
    #[arg(value_parser = member)]
    member: Member,
    /// Fence the server even if it is running and key sets depend on it. Data that only this
    /// server holds is lost.
    #[arg(long)]
    accept_loss: bool,
}

/// Parses a server ID and an incarnation, such as `s2.7`.
fn member(text: &str) -> Result<Member, String> {
    let text = text.strip_prefix('s').unwrap_or(text);
    let parts = text.split_once('.').and_then(|(server, incarnation)| {
        let incarnation = Incarnation(incarnation.parse().ok()?);
        Some(Member { server: ServerId(server.parse().ok()?), incarnation })
    });
    parts.ok_or_else(|| "expected a server ID and an incarnation number, such as s2.7".to_owned())
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let Args { member, accept_loss } = *self;
        let request = if accept_loss {
            ClusterRequest::FenceAlive { member }
        } else {
            ClusterRequest::Fence { member }
        };
        match metaserver::request(context, request, context.timeout)? {
            ClusterAnswer::Fenced => {}
            _ => return metaserver::unexpected_response(),
        }
        let text = format!("{member} is fenced and now considered dead");
        context.succeed(|| json!({ "fenced": status::json::member(member) }), &text)
    }
}
