//! Space: followers report how full they are, and their primary refuses writes that grow (rule 16).
//!
//! A follower reports its level before its next acknowledgement: once after each first message, and
//! then when the level changes. Writes carry nothing extra for that. The primary considers its own
//! level and that of every follower whose acknowledgements it needs. A full follower is not a
//! failed one: it still acknowledges what it accepts.

use tandem_protocol::message::PeerMessage;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::Level;
use tandem_protocol::types::{Epoch, Member, ServerId};

use super::primary::Primary;
use super::{Context, Replica, Role, Sender};
use crate::effect::{Lane, WorkerEffect};

impl Primary {
    /// A full server among those that have to hold every write, if there is one.
    pub(super) fn full(&self, me: Member, level: Option<Level>) -> Option<ServerId> {
        if planted(Mutant::FullIgnored) {
            return None;
        }
        if level >= Some(Level::Hard) {
            return Some(me.server);
        }
        let mut needed = self
            .followers
            .iter()
            .filter(|&(&member, it)| it.run.is_none() || self.proposed == Some(member));
        needed.find(|(_, it)| it.level >= Level::Hard).map(|(member, _)| member.server)
    }
}

impl Replica {
    /// `Primary::full` for a primary; none for any other replica.
    pub(super) fn full(&self, ctx: &Context<'_>) -> Option<ServerId> {
        match &self.role {
            Role::Primary(primary) => primary.full(ctx.me, ctx.level),
            Role::Outside | Role::Secondary(_) | Role::Learner(_) => None,
        }
    }

    /// This server's level changed.
    pub fn on_own_level(&mut self, ctx: &mut Context<'_>) {
        match &self.role {
            Role::Secondary(_) | Role::Learner(_) => self.mark_dirty(ctx),
            Role::Primary(_) | Role::Outside => {}
        }
    }

    /// Tells the primary how full this server is, if it does not know.
    pub(super) fn tell_level(&mut self, ctx: &mut Context<'_>) {
        let following = match &mut self.role {
            Role::Secondary(secondary) => &mut secondary.following,
            Role::Learner(learner) => &mut learner.following,
            Role::Primary(_) | Role::Outside => return,
        };
        let (Some(link), Some(level)) = (following.link, ctx.level) else { return };
        if following.level == Some(level) {
            return;
        }
        following.level = Some(level);
        let set = self.set;
        let message = PeerMessage::Space { set, level };
        ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
    }

    /// The set is placed on other servers, which hold it as of `epoch`. Returns true for a
    /// secondary, which has to ask for its removal. A replica that is no member drops its records.
    pub fn on_unplaced(&mut self, ctx: &mut Context<'_>, epoch: Epoch) -> bool {
        if epoch != self.epoch() || self.inherits {
            return false;
        }
        match &self.role {
            Role::Secondary(_) => true,
            Role::Outside => {
                let named = self.configuration.as_ref().is_some_and(|it| it.contains(ctx.me));
                if !named {
                    self.drop_records(ctx);
                }
                false
            }
            Role::Primary(_) | Role::Learner(_) => false,
        }
    }

    /// A follower reports how full it is.
    pub(super) fn on_level(
        &mut self,
        ctx: &mut Context<'_>,
        Sender { member: peer, link }: Sender,
        level: Level,
    ) {
        let Role::Primary(primary) = &mut self.role else { return };
        let Some(follower) = primary.followers.entry(&peer) else { return };
        if follower.link != Some(link) {
            return;
        }
        let before = std::mem::replace(&mut follower.level, level);
        if level < Level::Hard && before >= Level::Hard {
            // The follower does not count as stuck for the time in which it was full.
            follower.moved = ctx.now;
            self.resume_run(ctx, peer);
        }
    }
}
