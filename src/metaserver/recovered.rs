//! Recovered servers (rules 7, 11 and 12): dead members whose memory may come back.
//!
//! With durable servers, a proof of death is about a process only: the next process may have its
//! memory. That is possible until the server registers without that memory, or is fenced. Until
//! then the dead member is not removed without its primary's confirmation, and its key sets are not
//! lost.

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Member;

use super::MetaServer;

/// After the whole cluster was down, servers get this long to come back, so that the first one does
/// not become the only copy of data that the others hold as well.
const RETURN_WAIT: Span = Span::from_millis(5_000);

impl MetaServer {
    /// Whether `member` is dead, and its server may still come back with its memory.
    pub(super) fn may_return(&self, member: Member) -> bool {
        let row = self.ledger.server(member.server);
        let latest = row.is_some_and(|row| row.entry.member() == member && row.dead && !row.fenced);
        self.settings.durable && latest
    }

    /// Whether `member` is dead, and its memory cannot come back.
    pub(super) fn is_gone(&self, member: Member) -> bool {
        self.ledger.is_dead(member) && !self.may_return(member)
    }

    /// Whether a dead primary's role is kept for its recovered server: it was found dead as this
    /// metaserver started, so the whole cluster may have been down.
    pub(super) fn waits_for_return(&self, now: Time, primary: Member) -> bool {
        now < self.settled_at() + RETURN_WAIT
            && self.found_dead.contains(&primary)
            && self.may_return(primary)
    }

    /// Whether a dead secondary stays a member for its recovered server, even if its primary
    /// confirms the removal: every server was found dead, and the first one that comes back must
    /// not remove the others.
    pub(super) fn returns_with_all(&self, now: Time, secondary: Member) -> bool {
        let found = |server| self.found_dead.iter().any(|it| it.server == server);
        self.waits_for_return(now, secondary) && self.ledger.servers().all(|it| found(it.entry.id))
    }

    /// Notes a death that this metaserver learns of soon after its start.
    pub(super) fn note_death(&mut self, member: Member) {
        if self.settings.durable && self.handled_at < self.settled_at() {
            self.found_dead.insert(member);
        }
    }
}
