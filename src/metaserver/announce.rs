//! Broadcasts the view changes of one handler, ahead of the handler's other messages.

use tandem_protocol::message::ToServer;
use tandem_protocol::view::ViewUpdate;

use crate::clock::TtlClockRelay;
use crate::context::MetaContext;
use crate::effect::MetaEffect;
use crate::repair::Repair;
use crate::state::{InitialViewMessage, Ledger};

/// Sends the view delta to every routed link, and the full view to new links. With `to_clients`,
/// also publishes the view to clients if it has changed.
pub(crate) fn announce(
    cx: &mut MetaContext,
    clock: &TtlClockRelay,
    repair: &Repair,
    to_clients: bool,
) {
    let delta = std::mem::take(cx.outbox.view_delta());
    let mut effects = Vec::new();
    let is_changed = !(delta.servers.is_empty() && delta.sets.is_empty() && delta.dead.is_empty());
    if is_changed {
        cx.ledger.cluster_mut().version.0 += 1;
        cx.outbox.invalidate_client_view();
    }
    if to_clients && cx.outbox.is_client_view_stale() {
        effects.push(cx.outbox.refresh_client_view(cx.ledger));
    }
    for (&link, &greeting) in &delta.new_links {
        if cx.registry.sender(cx.ledger, link).is_some() {
            clock.send_reading(cx, link);
            effects
                .push(MetaEffect::Send { link, message: full_view(cx.ledger, repair, greeting) });
        }
    }
    if is_changed || !delta.resigned.is_empty() {
        let update = ViewUpdate {
            version: cx.ledger.cluster().version,
            servers: delta.servers,
            sets: delta.sets.into_iter().map(|set| cx.ledger.set_entry(set)).collect(),
            dead: delta.dead,
            resigned: delta.resigned,
        };
        for link in cx.registry.routed_links().filter(|it| !delta.new_links.contains_key(it)) {
            effects.push(MetaEffect::Send { link, message: ToServer::Update(update.clone()) });
        }
    }
    cx.outbox.push_ahead(effects);
}

fn full_view(ledger: &Ledger, repair: &Repair, greeting: InitialViewMessage) -> ToServer {
    let view = ledger.view();
    match greeting {
        InitialViewMessage::Registered(member) => {
            ToServer::Registered { member, cluster: view.cluster, view }
        }
        InitialViewMessage::Update => ToServer::Update(ViewUpdate {
            resigned: repair.resignations().collect(),
            ..view.as_update()
        }),
    }
}
