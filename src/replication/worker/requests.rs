//! Validates client requests, and routes them to their replica.

use tandem_protocol::message::{Refusal, Reply, Request};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, RequestHandle};
use tandem_protocol::view::SetState;

use super::Worker;
use crate::effect::WorkerEffect;

impl Worker {
    pub(super) fn on_request(
        &mut self,
        now: Time,
        handle: RequestHandle,
        request: Request,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let refuse = |refusal| WorkerEffect::Reply { handle, reply: Reply::Refused(refusal) };
        let set = match self.route(&request) {
            Ok(set) => set,
            Err(refusal) => return effects.push(refuse(refusal)),
        };
        if self.relay(now, set, handle, &request.command, effects) {
            return;
        }
        let handled =
            self.with_replica(set, now, effects, |it, ctx| it.on_request(ctx, handle, request));
        if handled.is_none() {
            let configuration = self.view().configuration(set).cloned();
            effects.push(refuse(Refusal::NotPrimary { configuration }));
        }
    }

    /// The key set of a request, or the reason to refuse the request before a replica sees it.
    fn route(&self, request: &Request) -> Result<KeySet, Refusal> {
        let view = self.view();
        if self.shutdown.is_halting() {
            return Err(Refusal::Busy);
        }
        if self.me.is_none() || view.sets.is_empty() {
            return Err(Refusal::Uninitialized);
        }
        request.validate(self.policy.sizes)?;
        let set = request.command.set_in(view.spread());
        match view.set(set).ok_or(Refusal::UnknownSet)?.state {
            SetState::Unborn => Err(Refusal::Uninitialized),
            SetState::Lost => Err(Refusal::Lost),
            SetState::Available | SetState::Unavailable => Ok(set),
        }
    }
}
