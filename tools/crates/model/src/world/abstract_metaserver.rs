//! A nondeterministic metaserver: it may take any step that the rules allow, at any time. Safety
//! must not depend on when or why a metaserver acts.
//!
//! It follows these rules, and announces nothing before it is durable:
//! - a configuration changes by compare-and-set on the epoch, to any subset of the members with any
//!   of them as primary, or to what a request asks for;
//! - a learner is added only at its primary's request, and only as the latest incarnation of its
//!   server;
//! - a refusal is final for its request;
//! - only a registered successor, or the end of the process, proves an incarnation dead.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{
    ReconfigurationId, ReconfigurationKind, ReconfigurationRefusal, ToServer,
};
use tandem_protocol::mutants::Mutant;
use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, Incarnation, LossEpoch, Member, ServerId, ViewVersion,
};
use tandem_protocol::view::{Resignation, ServerEntry, SetEntry, SetState, View, ViewUpdate};

use super::checker::SET;

/// A request in flight to the metaserver.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct PendingChange {
    pub id: ReconfigurationId,
    pub epoch: Epoch,
    pub kind: ReconfigurationKind,
}

/// The metaserver's durable state, and the messages in flight to it.
#[derive(Clone, Debug, Hash)]
pub struct AbstractMetaserver {
    pub configuration: Configuration,
    /// The latest incarnation of each server.
    pub latest: Vec<Incarnation>,
    pub dead: BTreeSet<Member>,
    /// The highest refused request of each member in this epoch.
    refused: BTreeMap<Member, u64>,
    resigned: BTreeSet<Resignation>,
    /// Requests and resignations in flight.
    pub inbox: BTreeSet<PendingChange>,
    pub pending_resignations: BTreeSet<Resignation>,
    /// The planted bug, if any.
    mutant: Option<Mutant>,
}

#[must_use]
pub fn server_id(server: usize) -> ServerId {
    ServerId(server as u16 + 1)
}

#[must_use]
pub fn index_of(server: ServerId) -> usize {
    usize::from(server.0) - 1
}

impl AbstractMetaserver {
    /// The first `members` of `servers` servers are members.
    #[must_use]
    pub fn new(servers: usize, members: usize, mutant: Option<Mutant>) -> AbstractMetaserver {
        let latest: Vec<Incarnation> = (1..=servers as u64).map(Incarnation).collect();
        let member = |server: usize| Member {
            server: server_id(server),
            incarnation: Incarnation(server as u64 + 1),
        };
        let configuration = Configuration {
            loss_epoch: LossEpoch(0),
            epoch: Epoch(1),
            primary: member(0),
            secondaries: (1..members).map(member).collect(),
        };
        AbstractMetaserver {
            configuration,
            latest,
            dead: BTreeSet::new(),
            refused: BTreeMap::new(),
            resigned: BTreeSet::new(),
            inbox: BTreeSet::new(),
            pending_resignations: BTreeSet::new(),
            mutant,
        }
    }

    /// The latest member on a server.
    #[must_use]
    pub fn member(&self, server: usize) -> Member {
        Member { server: server_id(server), incarnation: self.latest[server] }
    }

    /// Whether a member is proven dead, or has a successor.
    #[must_use]
    pub fn is_dead(&self, member: Member) -> bool {
        self.dead.contains(&member) || self.latest[index_of(member.server)] > member.incarnation
    }

    fn entries(&self) -> Vec<ServerEntry> {
        let servers = self.latest.iter().enumerate();
        servers
            .map(|(server, &incarnation)| ServerEntry {
                id: server_id(server),
                incarnation,
                workers: Vec::new(),
            })
            .collect()
    }

    fn set_entry(&self) -> SetEntry {
        let configuration = Some(self.configuration.clone());
        SetEntry { set: SET, configuration, state: SetState::Available }
    }

    /// The full state, for a server that registers.
    #[must_use]
    pub fn view(&self) -> View {
        View {
            cluster: ClusterId::default(),
            version: ViewVersion(0),
            sets: vec![self.set_entry()],
            servers: self.entries(),
            dead: self.dead.iter().copied().collect(),
        }
    }

    /// The full state, for a server that reconnects.
    #[must_use]
    pub fn greeting(&self) -> ViewUpdate {
        ViewUpdate { resigned: self.resigned.iter().copied().collect(), ..self.view().as_update() }
    }

    /// An update with the configuration.
    #[must_use]
    pub fn configuration_update(&self) -> ViewUpdate {
        ViewUpdate { sets: vec![self.set_entry()], ..ViewUpdate::default() }
    }

    /// Installs the next epoch with these members.
    pub fn install(&mut self, primary: Member, secondaries: Vec<Member>) {
        let (loss_epoch, epoch) = (self.configuration.loss_epoch, self.configuration.epoch.next());
        self.configuration = Configuration { loss_epoch, epoch, primary, secondaries };
        self.refused.clear();
    }

    /// The members after a request is granted, if the rules allow that.
    ///
    /// # Errors
    /// The refusal that the rules demand.
    pub fn validate(
        &self,
        request: &PendingChange,
    ) -> Result<(Member, Vec<Member>), ReconfigurationRefusal> {
        let now = &self.configuration;
        if request.epoch != now.epoch {
            return Err(ReconfigurationRefusal::WrongEpoch);
        }
        let refused = self.refused.get(&request.id.member);
        if refused.is_some_and(|&number| number >= request.id.number)
            && self.mutant != Some(Mutant::RefusalForgotten)
        {
            return Err(ReconfigurationRefusal::RefusedBefore);
        }
        let by_primary = now.primary == request.id.member;
        match request.kind {
            ReconfigurationKind::Add { .. }
            | ReconfigurationKind::HandOver { .. }
            | ReconfigurationKind::Reaffirm
                if !by_primary =>
            {
                Err(ReconfigurationRefusal::WrongRole)
            }
            ReconfigurationKind::Add { learner, .. } => {
                if self.is_dead(learner) && self.mutant != Some(Mutant::DeadLearnerAdded) {
                    return Err(ReconfigurationRefusal::Superseded);
                }
                if now.members().any(|it| it.server == learner.server) {
                    return Err(ReconfigurationRefusal::NotAllowed);
                }
                let mut secondaries = now.secondaries.clone();
                secondaries.push(learner);
                Ok((now.primary, secondaries))
            }
            ReconfigurationKind::HandOver { to } => {
                if self.is_dead(to) || !now.secondaries.contains(&to) {
                    return Err(ReconfigurationRefusal::NotAllowed);
                }
                let role = |it: Member| if it == to { now.primary } else { it };
                Ok((to, now.secondaries.iter().copied().map(role).collect()))
            }
            ReconfigurationKind::Reaffirm => Ok((now.primary, now.secondaries.clone())),
        }
    }

    /// Records a refusal.
    pub fn refuse(&mut self, request: &PendingChange) {
        let number = self.refused.entry(request.id.member).or_default();
        *number = (*number).max(request.id.number);
    }

    /// Receives a primary's resignation; returns the update about it, or none if it was known.
    pub fn receive_resignation(&mut self, resignation: Resignation) -> Option<ToServer> {
        self.pending_resignations.remove(&resignation);
        let resigned = vec![resignation];
        let update = ViewUpdate { resigned, ..ViewUpdate::default() };
        self.resigned.insert(resignation).then_some(ToServer::Update(update))
    }

    /// Whether this resignation was received before.
    #[must_use]
    pub fn knows(&self, resignation: &Resignation) -> bool {
        self.resigned.contains(resignation)
    }

    /// Loses all messages in flight from `member`.
    pub fn lose(&mut self, member: Member) {
        self.inbox.retain(|it| it.id.member != member);
        self.pending_resignations.retain(|it| it.member != member);
    }

    /// Every configuration that may be installed now: any subset of the members, with any living
    /// one as primary.
    #[must_use]
    pub fn choices(&self) -> Vec<(Member, Vec<Member>)> {
        let mut members: Vec<Member> = self.configuration.members().collect();
        if self.mutant == Some(Mutant::LearnerPromoted) {
            let all = (0..self.latest.len()).map(|server| self.member(server));
            members.extend(all.filter(|it| !self.configuration.contains(*it)));
        }
        let mut choices = Vec::new();
        for mask in 1_u32..1 << members.len() {
            let chosen = |index: &usize| mask & 1 << index != 0;
            let stay: Vec<Member> =
                (0..members.len()).filter(chosen).map(|index| members[index]).collect();
            for &primary in stay.iter().filter(|&&it| !self.is_dead(it)) {
                let mut secondaries: Vec<Member> =
                    stay.iter().copied().filter(|&it| it != primary).collect();
                secondaries.sort_unstable();
                choices.push((primary, secondaries));
            }
        }
        choices
    }
}
