//! Answers the range requests of other members, one at a time for each member (rule 76).

use std::collections::BTreeMap;

use tandem_protocol::message::{
    PeerMessage, RangeContent, RangeDetail, RangeReply, RangeRequest, RepairMessage, RowDigest,
};
use tandem_protocol::row::Row;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, LinkId, Member};

use crate::effect::{PageLimits, ReadToken, StoreRead};
use crate::links::PeerMessageSource;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The requests that have not been answered yet.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct RangeSource {
    requests: BTreeMap<Member, ReceivedRequest>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct ReceivedRequest {
    link: LinkId,
    request: RangeRequest,
    deadline: Time,
    /// `None` until this replica has committed the requested op.
    read: Option<ReadToken>,
}

impl RangeSource {
    pub fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Accepts a request, which replaces an earlier one of the same member.
    pub fn on_request(
        &mut self,
        ctx: &ReplicaContext<'_>,
        sender: PeerMessageSource,
        request: RangeRequest,
    ) {
        let link = sender.link;
        let deadline = fetch_deadline(ctx);
        self.requests
            .insert(sender.member, ReceivedRequest { link, request, deadline, read: None });
    }

    /// Reads the pages whose ops have committed.
    pub fn start_reads(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.requests.retain(|_, received| ctx.now < received.deadline);
        for ReceivedRequest { request, read, .. } in self.requests.values_mut() {
            let is_ready = state.is_consistent() && request.not_before <= state.log.committed();
            if read.is_none() && is_ready {
                let token = *read.insert(ctx.counters.next_read());
                read_page(ctx, state.set, token, request.keys.after.clone());
            }
        }
    }

    pub fn is_reading(&self, token: ReadToken) -> bool {
        self.requests.values().any(|received| received.read == Some(token))
    }

    /// The store has read a page up to the key `through`. `rows` is `None` if the page is damaged.
    pub fn on_page(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        rows: Option<Vec<Row>>,
        through: Option<Key>,
    ) {
        let mut finished = self.requests.extract_if(.., |_, it| it.read == Some(token));
        let Some((_, ReceivedRequest { link, request, .. })) = finished.next() else { return };
        let requested =
            rows.map(|rows| rows.into_iter().filter(|it| request.keys.contains(&it.key)));
        let content = match (requested, request.detail) {
            (None, _) => RangeContent::Damaged,
            (Some(rows), RangeDetail::Rows) => RangeContent::Rows(rows.collect()),
            (Some(rows), RangeDetail::Digests) => {
                RangeContent::Digests(rows.map(|row| RowDigest::of(&row)).collect())
            }
        };
        let reply = RangeReply { id: request.id, read_at: state.log.committed(), through, content };
        ctx.send(link, state.set, PeerMessage::repair(state.set, RepairMessage::Reply(reply)));
    }
}

/// Reads the rows after the key `after`, as many as in a chunk of a resync.
pub fn read_page(ctx: &mut ReplicaContext<'_>, set: KeySet, token: ReadToken, after: Option<Key>) {
    let size = PageLimits::new(ctx.limits.chunk_items_max, ctx.limits.chunk_bytes_max);
    ctx.effect(StoreRead::Range { set, token, prefix: Key::new(), after, size });
}

/// When a fetch that starts now is abandoned. The source may have to rewrite a table first.
pub fn fetch_deadline(ctx: &ReplicaContext<'_>) -> Time {
    ctx.now + ctx.progress_timeout().scaled(2, 1)
}
