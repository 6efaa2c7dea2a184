//! Gets the overview for `status`: in one request, or part by part from an older metaserver.
//!
//! A part whose request fails is listed in `Overview::unknown`, so that it is never mistaken for
//! "nothing to report". A metaserver that is too old to track a part has nothing to report.

use std::time::Duration;

use tandem_client::AskError;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest, Overview, UnknownSection,
};
use tandem_protocol::status::Status;

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;

/// Fetches all sections of the status. `timeout` applies to each request.
pub async fn fetch(context: &CommandContext, timeout: Duration) -> Result<Overview, CommandError> {
    fetch_with(async |it| context.client.request(it, timeout).await).await
}

/// Like `fetch`, with requests that `send` makes.
pub async fn fetch_with(
    mut send: impl AsyncFnMut(ClusterRequest) -> Result<ClusterAnswer, AskError>,
) -> Result<Overview, CommandError> {
    let answer = match send(ClusterRequest::Overview).await {
        Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => send(ClusterRequest::Status).await,
        answer => answer,
    };
    match metaserver::check_reply(answer)? {
        ClusterAnswer::Overview(overview) => Ok(*overview),
        ClusterAnswer::Status(status) => Ok(part_by_part(*status, send).await),
        _ => metaserver::unexpected_response(),
    }
}

/// The requests that predate `ClusterRequest::Overview`; new sections get none. Data loss comes
/// first, in case the metaserver stops answering.
const PARTS: [(&str, ClusterRequest); 9] = [
    ("losses", ClusterRequest::Losses),
    ("lost_early_writes", ClusterRequest::LostWrites),
    ("shortages", ClusterRequest::Shortages),
    ("space", ClusterRequest::Space),
    ("metaserver", ClusterRequest::OwnSpace),
    ("certificates", ClusterRequest::Credentials),
    ("ended_processes", ClusterRequest::Endings),
    ("failure_timeouts", ClusterRequest::Patience),
    ("load", ClusterRequest::Elastic(ElasticRequest::Report)),
];

/// Adds the other parts to `status`. After a request goes unanswered no more are sent, so a dead
/// metaserver costs one timeout.
async fn part_by_part(
    status: Status,
    mut send: impl AsyncFnMut(ClusterRequest) -> Result<ClusterAnswer, AskError>,
) -> Overview {
    let mut overview = Overview { status, ..Overview::default() };
    let mut unanswered = None;
    for (name, request) in PARTS {
        let answer = match unanswered.take() {
            Some(error) => Err(error),
            None => send(request.clone()).await,
        };
        let (reason, is_error) = match answer {
            Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => continue,
            Ok(ClusterAnswer::Refused(it)) => {
                (metaserver::refusal(it).message, it != ClusterRefusal::DiskFull)
            }
            Ok(answer) => match store(&mut overview, &request, answer) {
                Some(()) => continue,
                None => ("unexpected response from the metaserver".to_owned(), true),
            },
            Err(error) => (unanswered.insert(error).to_string(), true),
        };
        overview.unknown.push(UnknownSection { name, reason, is_error });
    }
    overview
}

/// `None` if `answer` is not an answer to `request`.
fn store(overview: &mut Overview, request: &ClusterRequest, answer: ClusterAnswer) -> Option<()> {
    match (request, answer) {
        (ClusterRequest::Losses, ClusterAnswer::Losses(it)) => overview.losses = it,
        (ClusterRequest::Shortages, ClusterAnswer::Shortages(it)) => overview.shortages = it,
        (ClusterRequest::Space, ClusterAnswer::Space(it)) => overview.spaces = it,
        (ClusterRequest::OwnSpace, ClusterAnswer::OwnSpace(it)) => {
            overview.metaserver_space = Some(it)
        }
        (ClusterRequest::Endings, ClusterAnswer::Endings(it)) => overview.process_exits = it,
        (ClusterRequest::Patience, ClusterAnswer::Patience(it)) => overview.failure_timeouts = it,
        (ClusterRequest::Elastic(ElasticRequest::Report), ClusterAnswer::Elastic(it)) => {
            overview.elastic = it
        }
        (ClusterRequest::LostWrites, ClusterAnswer::LostWrites(it)) => {
            overview.lost_writes = it;
        }
        (ClusterRequest::Credentials, ClusterAnswer::Credentials(it)) => {
            overview.certificates = Some(it)
        }
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    //! Goal: no failed request looks like "nothing to report".
    //! Method: a mock metaserver fails each request in turn, in each way.

    use tandem_client::block_on;

    use super::*;
    use crate::status::{json, table};

    /// The mock fails `failing` with `failure`, and is too old for all other requests.
    fn fetch_from_mock(
        failing: &ClusterRequest,
        failure: &Result<ClusterAnswer, AskError>,
    ) -> Overview {
        let older = Ok(ClusterAnswer::Refused(ClusterRefusal::Older));
        let overview = block_on(fetch_with(async |request| match request {
            ClusterRequest::Status => Ok(ClusterAnswer::Status(Box::default())),
            _ if request == *failing => failure.clone(),
            _ => older.clone(),
        }));
        overview.unwrap_or_else(|failure| panic!("{}", failure.message))
    }

    #[test]
    fn a_current_metaserver_gets_one_request_whatever_it_answers() {
        let answers = [
            (Ok(ClusterAnswer::Overview(Box::default())), true),
            (Ok(ClusterAnswer::Refused(ClusterRefusal::Outdated)), false),
            (Ok(ClusterAnswer::Noted), false),
            (Err(AskError::Unanswered { reason: "timeout".to_owned() }), false),
        ];
        for (answer, succeeds) in answers {
            let mut requests = Vec::new();
            let overview = block_on(fetch_with(async |request| {
                requests.push(request);
                answer.clone()
            }));
            assert_eq!(overview.is_ok(), succeeds, "{answer:?}");
            assert_eq!(requests, [ClusterRequest::Overview]);
        }
    }

    #[test]
    fn every_failed_request_is_reported() {
        let failures = [
            (Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)), true),
            (Ok(ClusterAnswer::Refused(ClusterRefusal::DiskFull)), false),
            (Ok(ClusterAnswer::Noted), true),
            (Err(AskError::Unanswered { reason: "timeout".to_owned() }), true),
        ];
        for (index, (name, request)) in PARTS.iter().enumerate() {
            for (failure, is_error) in &failures {
                let overview = fetch_from_mock(request, failure);
                let skipped = if failure.is_err() { PARTS.len() - index - 1 } else { 0 };
                assert_eq!(overview.unknown.len(), 1 + skipped, "{name}: {failure:?}");
                assert_eq!(overview.unknown[0].is_error, *is_error);
                assert_eq!(json(&overview)["unknown"][0]["part"], *name);
                assert!(table(&overview, false).contains(&format!("UNKNOWN: {name}")));
            }
        }
    }

    #[test]
    fn empty_answers_and_older_metaservers_are_not_failures() {
        let overview =
            fetch_from_mock(&ClusterRequest::Losses, &Ok(ClusterAnswer::Losses(Vec::new())));
        assert_eq!(json(&overview)["unknown"], serde_json::json!([]));
        assert!(!table(&overview, false).contains("UNKNOWN"));
    }
}
