//! The active metaserver's source of `/console.json`.

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::message::Overview;
use tandem_protocol::time::{Span, Time};
use tokio::sync::Mutex;

use crate::console::events::EventLog;
use crate::console::json;
use crate::meta::clients::MetaStatusSources;

/// Viewers share a response for this long, so that their number does not affect the control thread.
const RESPONSE_AGE_MAX: Span = Span::from_millis(500);

pub struct ConsoleSource {
    name: String,
    facts: MetaStatusSources,
    events: EventLog,
    latest: Mutex<Option<(Time, Bytes)>>,
}

impl ConsoleSource {
    pub fn new(name: &str, facts: MetaStatusSources, events: EventLog) -> ConsoleSource {
        ConsoleSource { name: name.to_owned(), facts, events, latest: Mutex::default() }
    }

    /// The content of `/console/keys.json` for the holder of `token`.
    pub fn keys_json(&self, token: &str) -> Option<String> {
        Some(self.facts.sidecars.profile_json(token)?.to_string())
    }

    /// The response. `overview` queries the state machine, and runs only if none is cached.
    pub async fn json(&self, overview: impl Future<Output = Option<Overview>>) -> Option<Bytes> {
        let mut latest = self.latest.lock().await;
        if let Some((at, body)) = &*latest
            && clock::now().since(*at) < RESPONSE_AGE_MAX
        {
            return Some(body.clone());
        }
        let mut overview = overview.await?;
        self.facts.add_to(&mut overview);
        let now = clock::wall_clock().unix_timestamp();
        let shown = json::active(&self.name, &overview, &self.events, now);
        let body = Bytes::from(shown.to_string());
        *latest = Some((clock::now(), body.clone()));
        Some(body)
    }
}
