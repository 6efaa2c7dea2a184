//! Gets the overview for `status`.

use std::time::Duration;

use tandem_client::Client;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, Overview};

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;

/// Fetches all sections of the status, in one request.
pub async fn fetch(context: &CommandContext, timeout: Duration) -> Result<Overview, CommandError> {
    fetch_from(&context.client, timeout).await
}

/// Like `fetch`, with another client.
pub async fn fetch_from(client: &Client, timeout: Duration) -> Result<Overview, CommandError> {
    let answer = client.request(ClusterRequest::Overview, timeout).await;
    match metaserver::check_reply(answer)? {
        ClusterAnswer::Overview(overview) => Ok(*overview),
        _ => metaserver::unexpected_response(),
    }
}
