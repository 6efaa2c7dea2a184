//! One message of every variant, with its name, for the golden bytes and the round trips.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};

use crate::message::*;
use crate::space::{Resource, SpaceLevel, SpaceUsage};
use crate::time::{Span, Time};
use crate::types::*;
use crate::view::{Resignation, ServerEntry, SetEntry, SetState, View, ViewUpdate};
use crate::wire::compat::{decode_answer, decode_request, encode_answer, encode_request, released};
use crate::wire::*;

mod clock;
pub(super) mod commands;
mod data;
mod disks;
mod losses;
mod majority;
mod meta;
mod namespaces;
mod obstacles;
mod overview;
mod repairs;
mod revisions;
mod rows;
mod scrubs;
mod settings;
mod shortages;
mod sidecars;
mod sizes;
mod slow_disks;
mod transactions;

const CREDENTIALS: CertificateValidity = CertificateValidity {
    ends: 1_827_000_000,
    authority_ends: Some(2_110_000_000),
    authorities: 2,
};

/// A message of any kind.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Message {
    Hello(Hello),
    HelloAck(HelloAck),
    HelloRefused(HelloRefusal),
    Lane(KeySet),
    Peer(PeerMessage),
    ToMeta(ToMeta),
    ToServer(ToServer),
    Request(released::Request),
    Answer(released::Answer),
    Command(Request),
    Reply(Reply),
    ClusterRequest(ClusterRequest),
    ClusterAnswer(ClusterAnswer),
    VoterReport(crate::majority::VoterReport),
}

impl Message {
    pub(super) fn encode(&self, out: &mut BytesMut, id: u64) -> Result<(), WireError> {
        let limits = &Limits::default();
        match self {
            Message::Hello(it) => encode_hello(out, limits, it),
            Message::HelloAck(it) => encode_hello_ack(out, limits, it),
            Message::HelloRefused(it) => encode_hello_refused(out, limits, it),
            Message::VoterReport(it) => encode_voter_report(out, limits, it),
            Message::Lane(it) => encode_lane(out, limits, it),
            Message::Peer(it) => encode_peer(out, limits, it),
            Message::ToMeta(it) => encode_to_meta(out, limits, it),
            Message::ToServer(it) => encode_to_server(out, limits, it),
            Message::Request(it) => encode_request(out, limits, id, it),
            Message::Command(it) => encode_command(out, limits, id, it),
            Message::Reply(it) => encode_reply(out, limits, id, it),
            Message::Answer(it) => encode_answer(out, limits, id, it),
            Message::ClusterRequest(it) => encode_cluster_request(out, limits, id, it),
            Message::ClusterAnswer(it) => encode_cluster_answer(out, limits, id, it),
        }
    }

    /// The frame that a peer receives for this message.
    pub(super) fn frame(&self, id: u64) -> FrameBuf {
        let mut buffer = BytesMut::new();
        self.encode(&mut buffer, id).expect("within the limits");
        let frame = FrameDecoder::new(Limits::default()).next(&mut buffer);
        frame.expect("a good frame").expect("a complete frame")
    }

    pub(super) fn decode(frame: &FrameBuf) -> Result<Message, WireError> {
        Ok(match frame.kind {
            Kind::Hello => Message::Hello(decode_hello(frame)?),
            Kind::HelloAck => Message::HelloAck(decode_hello_ack(frame)?),
            Kind::HelloRefused => Message::HelloRefused(decode_hello_refused(frame)?),
            Kind::VoterReport => Message::VoterReport(decode_voter_report(frame)?),
            Kind::Lane => Message::Lane(decode_lane(frame)?),
            Kind::Peer => Message::Peer(decode_peer(frame)?),
            Kind::ToMeta => Message::ToMeta(decode_to_meta(frame)?),
            Kind::ToServer => Message::ToServer(decode_to_server(frame)?),
            Kind::Request => Message::Request(decode_request(frame)?),
            Kind::Command => Message::Command(decode_command(frame)?),
            Kind::Reply => Message::Reply(decode_reply(frame)?),
            Kind::Answer => Message::Answer(decode_answer(frame)?),
            Kind::ClusterRequest => Message::ClusterRequest(decode_cluster_request(frame)?),
            Kind::ClusterAnswer => Message::ClusterAnswer(decode_cluster_answer(frame)?),
        })
    }
}

pub(super) const SET: KeySet = KeySet(300);

const EPOCH: Epoch = Epoch(7);

const POSITION: Position = Position { loss_epoch: LossEpoch(1), epoch: EPOCH, op: Op(1_000) };

const REVISION: Revision = Revision { loss_epoch: LossEpoch(1), op: Op(999) };

const SPACE: SpaceUsage =
    SpaceUsage { level: SpaceLevel::High, of: Resource::Memory, used: 93_000, capacity: 100_000 };

const ASK: LeaseRequest = LeaseRequest { sent: Time(123_456_789), lease: Span(150_000_000) };

fn member(server: u16) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(40 + u64::from(server)) }
}

fn configuration() -> Configuration {
    let secondaries = vec![member(2), member(3)];
    Configuration { loss_epoch: LossEpoch(1), epoch: EPOCH, primary: member(1), secondaries }
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn origin() -> Origin {
    Origin {
        session: SessionId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
        number: RequestNumber(12),
        answered_below: RequestNumber(9),
        base: REVISION,
    }
}

fn entry(change: EntryChange, written: Written) -> Rc<ReplicationLogEntry> {
    let origin = Some(origin());
    Rc::new(ReplicationLogEntry {
        epoch: EPOCH,
        first_epoch: Epoch(6),
        op: Op(1_000),
        origin,
        key: bytes("key"),
        change,
        written,
    })
}

fn record() -> Record {
    Record { key: bytes("key"), value: bytes("value"), revision: REVISION }
}

fn cluster() -> ClusterId {
    ClusterId([0xab; 16])
}

fn server_entry() -> ServerEntry {
    let workers = vec![
        std::net::SocketAddr::from(([127, 0, 0, 1], 7_001)),
        std::net::SocketAddr::from(([0, 0, 0, 0, 0, 0, 0, 1], 7_002)),
    ];
    ServerEntry { id: ServerId(1), incarnation: Incarnation(41), workers }
}

fn registration() -> Registration {
    Registration {
        server: ServerId(1),
        workers: server_entry().workers,
        cluster: Some(cluster()),
        highest_epoch: EPOCH,
        inherits: Some(Incarnation(40)),
        process: 4_242,
    }
}

fn set_entry(set: u16, state: SetState) -> SetEntry {
    let configuration = (state != SetState::Unborn).then(configuration);
    SetEntry { set: KeySet(set), configuration, state }
}

fn view() -> View {
    use SetState::{Available, Lost, Unavailable, Unborn};
    let states = [Unborn, Available, Unavailable, Lost];
    let sets = states.into_iter().zip(0..).map(|(state, set)| set_entry(set, state)).collect();
    let (version, servers, dead) = (ViewVersion(99), vec![server_entry()], vec![member(4)]);
    View { cluster: cluster(), version, sets, servers, dead }
}

fn update() -> ViewUpdate {
    ViewUpdate {
        version: ViewVersion(100),
        servers: vec![server_entry()],
        sets: vec![set_entry(5, SetState::Available)],
        dead: vec![member(4)],
        resigned: vec![Resignation { set: SET, epoch: EPOCH, member: member(1) }],
    }
}

fn state_report() -> WorkerStateReport {
    let View { cluster, version, sets, servers, dead } = view();
    let replica = ReplicaStateReport {
        set: SET,
        activity: Some(ReplicaActivity::Open),
        is_complete: true,
        proposed: Some(member(3)),
    };
    let replicas = vec![replica, ReplicaStateReport { activity: None, proposed: None, ..replica }];
    WorkerStateReport { round: 5, cluster, version, process: 4_242, servers, dead, sets, replicas }
}

/// All samples, in the order of the kinds and of their variants.
pub(super) fn all() -> Vec<(&'static str, Message)> {
    let mut samples = vec![("lane", Message::Lane(SET))];
    samples.extend(hellos());
    let peers = peers().into_iter().chain(differences());
    samples.extend(peers.map(|(name, it)| (name, Message::Peer(it))));
    samples.extend(to_metas().into_iter().map(|(name, it)| (name, Message::ToMeta(it))));
    samples.extend(to_servers().into_iter().map(|(name, it)| (name, Message::ToServer(it))));
    samples.extend(data::requests().into_iter().map(|(name, it)| (name, Message::Request(it))));
    samples.extend(data::answers().into_iter().map(|(name, it)| (name, Message::Answer(it))));
    samples
        .extend(meta::requests().into_iter().map(|(name, it)| (name, Message::ClusterRequest(it))));
    samples
        .extend(meta::answers().into_iter().map(|(name, it)| (name, Message::ClusterAnswer(it))));
    samples.extend(disks::all());
    samples.extend(losses::all());
    samples.extend(shortages::all());
    samples.extend(clock::all());
    samples.extend(slow_disks::all());
    samples.extend(revisions::all());
    samples.extend(repairs::all());
    samples.extend(sizes::all());
    samples.extend(scrubs::all());
    samples.extend(obstacles::all());
    samples.extend(majority::all());
    samples.extend(overview::all());
    samples.extend(rows::all());
    samples.extend(settings::all());
    samples.extend(commands::all());
    samples.extend(transactions::all());
    samples.extend(sidecars::all());
    samples.extend(namespaces::all());
    samples
}

fn hellos() -> Vec<(&'static str, Message)> {
    let hello = |purpose| Hello {
        version_min: 1,
        version_max: 300,
        features: 5,
        cluster: cluster(),
        purpose,
        from: Some(member(1)),
        from_worker: WorkerId(1),
        to: Some(member(2)),
    };
    let bases = vec![(SET, REVISION)];
    let from = Some(member(2));
    let ack = HelloAck { version: 1, features: 5, cluster: cluster(), from, bases };
    let role = "client".to_owned();
    let refused = |name, it| (name, Message::HelloRefused(it));
    vec![
        ("hello.replication", Message::Hello(hello(LinkPurpose::Replication))),
        ("hello.bulk", Message::Hello(hello(LinkPurpose::Bulk))),
        ("hello.calls", Message::Hello(hello(LinkPurpose::Calls))),
        ("hello.control", Message::Hello(hello(LinkPurpose::Control))),
        ("hello.client", Message::Hello(hello(LinkPurpose::Client))),
        ("hello_ack", Message::HelloAck(ack)),
        refused("refused.version", HelloRefusal::Version { min: 1, max: 2 }),
        refused("refused.other_cluster", HelloRefusal::OtherCluster { ours: cluster() }),
        refused("refused.role", HelloRefusal::Role { role, purpose: LinkPurpose::Bulk }),
        refused(
            "refused.wrong_sender",
            HelloRefusal::WrongSender {
                certificate: "tandem://demo/server/2".to_owned(),
                claimed: Some(member(1)),
            },
        ),
        refused(
            "refused.wrong_destination",
            HelloRefusal::WrongDestination { ours: Some(member(1)), meant: None },
        ),
        refused(
            "refused.wrong_purpose",
            HelloRefusal::WrongPurpose { purpose: LinkPurpose::Control },
        ),
        refused("refused.superseded", HelloRefusal::Superseded { member: member(1) }),
        refused("refused.full", HelloRefusal::Full),
        refused("refused.not_ready", HelloRefusal::NotReady),
    ]
}

fn peers() -> Vec<(&'static str, PeerMessage)> {
    let set = SET;
    let epoch = EPOCH;
    let run = CopyRunId(3);
    let record_of = |written| DedupRecord {
        session: SessionId(77),
        number: RequestNumber(11),
        answered_below: RequestNumber(9),
        position: POSITION,
        written,
    };
    let dedup = DedupSnapshot {
        horizon: Op(10),
        records: vec![record_of(Written::Stored), record_of(Written::Counter(-5))],
    };
    let entries = vec![
        entry(EntryChange::Put(bytes("value")), Written::Stored),
        entry(EntryChange::Delete, Written::Deleted),
        entry(EntryChange::Put(bytes("-9")), Written::Counter(-9)),
    ];
    let configuration = configuration();
    vec![
        (
            "peer.new_epoch",
            PeerMessage::NewEpoch {
                set,
                configuration: configuration.clone(),
                committed: Op(998),
                prepared: Op(1_000),
                lease_request: ASK,
            },
        ),
        (
            "peer.prepare",
            PeerMessage::Prepare { set, epoch, entries, commit: Op(999), lease_request: ASK },
        ),
        ("peer.ack", PeerMessage::Ack { set, epoch, accepted: Op(1_000), sent: ASK.sent }),
        ("peer.fenced", PeerMessage::Fenced { set, configuration: configuration.clone() }),
        ("peer.resigned", PeerMessage::Resigned { set, epoch, member: member(1) }),
        (
            "peer.run_start",
            PeerMessage::RunStart {
                set,
                run,
                configuration,
                committed: Op(999),
                dedup,
                lease_request: ASK,
            },
        ),
        (
            "peer.copy_chunk",
            PeerMessage::LegacyCopyChunk {
                set,
                run,
                after: Some(bytes("a")),
                through: None,
                read_at: Op(999),
                records: vec![record()],
            },
        ),
        (
            "peer.resync_flow",
            PeerMessage::ResyncFlow { set, run, flow: ResyncFlowState::Throttled },
        ),
        ("peer.resync_cancelled", PeerMessage::ResyncCancelled { set, run }),
        (
            "peer.copy_outcomes",
            PeerMessage::CopyOutcomes {
                set,
                run,
                outcomes: vec![transactions::recorded_outcome()],
            },
        ),
        ("peer.outcomes_copied", PeerMessage::OutcomesCopied { set, run }),
        ("peer.release_outcomes", PeerMessage::ReleaseOutcomes(transactions::outcome_release())),
        ("peer.chunk_stored", PeerMessage::ChunkStored { set, run, through: Some(bytes("z")) }),
        ("peer.run_lost", PeerMessage::RunLost { set, run }),
        (
            "peer.beacon",
            PeerMessage::Beacon { number: 4, lease_request: ASK, sets: vec![(set, epoch)] },
        ),
        (
            "peer.grant",
            PeerMessage::Grant { number: 4, sent: ASK.sent, sets: vec![(set, epoch, Op(1_000))] },
        ),
    ]
}

/// The messages of an incremental copy.
fn differences() -> Vec<(&'static str, PeerMessage)> {
    let (set, run) = (SET, CopyRunId(3));
    vec![
        ("peer.run_base", PeerMessage::RunBase { set, run, base: Op(900) }),
        (
            "peer.copy_changes",
            PeerMessage::LegacyCopyChanges {
                set,
                run,
                after: Op(900),
                ends: Op(950),
                through: Some(bytes("z")),
                read_at: Op(999),
                records: vec![record()],
                deleted: vec![bytes("y")],
            },
        ),
        (
            "peer.run_expiries",
            PeerMessage::RunExpiries {
                set,
                run,
                keys: vec![(bytes("x"), Expiry(1_795_000_000_000))],
            },
        ),
        ("peer.space", PeerMessage::Space { set, level: SpaceLevel::Hard }),
    ]
}

fn to_metas() -> Vec<(&'static str, ToMeta)> {
    use ReplicaActivity::{Learner, Open, Paused, Reconciling, Resigned, Secondary};
    let (set, epoch, nonce) = (SET, EPOCH, 8);
    let report = |activity| {
        let (committed, prepared) = (Op(999), Op(1_000));
        ReplicaHeartbeat { set, epoch, activity, committed, prepared }
    };
    let activities = [Open, Paused, Reconciling, Resigned, Secondary, Learner { complete: true }];
    let probe =
        ProbeReport { set, epoch, lease_may_be_held: true, last_epoch: epoch, last_op: Op(1_000) };
    let id = ReconfigurationId { member: member(1), number: 2 };
    let change = |kind| ToMeta::Change { id, set, epoch, kind };
    let add = ReconfigurationKind::Add { learner: member(3), recovery: RecoveryId(6) };
    vec![
        ("to_meta.register", ToMeta::Register(registration())),
        (
            "to_meta.heartbeat",
            ToMeta::Heartbeat { sequence: 5, sets: activities.into_iter().map(report).collect() },
        ),
        ("to_meta.probe_answer", ToMeta::ProbeAnswer { nonce, reports: vec![probe] }),
        (
            "to_meta.removal_confirmed",
            ToMeta::RemovalConfirmed {
                nonce,
                member: member(2),
                sets: vec![(set, epoch, Op(1_000))],
            },
        ),
        (
            "to_meta.complaint",
            ToMeta::FollowerUnresponsive { member: member(2), sets: vec![(set, epoch)] },
        ),
        ("to_meta.change.add", change(add)),
        ("to_meta.change.hand_over", change(ReconfigurationKind::HandOver { to: member(2) })),
        ("to_meta.change.reaffirm", change(ReconfigurationKind::Reaffirm)),
        ("to_meta.resigned", ToMeta::Resigned { set, epoch, member: member(1) }),
        ("to_meta.leaving", ToMeta::Leaving),
        ("to_meta.left", ToMeta::Left),
        ("to_meta.space", ToMeta::Space(SPACE)),
        ("to_meta.depart", ToMeta::RequestRemoval { sets: vec![(set, epoch)] }),
        ("to_meta.testimony", ToMeta::StateReport(Box::new(state_report()))),
        ("to_meta.quiet", ToMeta::Quiesced),
        ("to_meta.halted", ToMeta::Halted),
        ("to_meta.credentials", ToMeta::Credentials(CREDENTIALS)),
    ]
}

fn to_servers() -> Vec<(&'static str, ToServer)> {
    use ReconfigurationRefusal::{
        NotAllowed, RefusedBefore, StaleRecovery, Superseded, WrongEpoch, WrongRole,
    };
    let sets = vec![(SET, EPOCH)];
    let (nonce, recovery, learner, to) = (8, RecoveryId(6), member(3), member(2));
    let id = ReconfigurationId { member: member(1), number: 2 };
    let changed = |outcome| ToServer::Changed { id, set: SET, outcome };
    let refused = ToServer::RegistrationRefused;
    vec![
        (
            "to_server.registered",
            ToServer::Registered { member: member(1), cluster: cluster(), view: view() },
        ),
        ("to_server.unknown_server", refused(RegistrationRefusal::UnknownServer)),
        ("to_server.other_cluster", {
            refused(RegistrationRefusal::OtherCluster { ours: cluster() })
        }),
        ("to_server.metaserver_empty", refused(RegistrationRefusal::MetaserverEmpty)),
        ("to_server.superseded", refused(RegistrationRefusal::Superseded)),
        ("to_server.update", ToServer::Update(update())),
        ("to_server.heartbeat_echo", ToServer::HeartbeatEcho { sequence: 5 }),
        ("to_server.probe", ToServer::Probe { nonce, suspect: member(1), sets: sets.clone() }),
        (
            "to_server.confirm_removal",
            ToServer::ConfirmRemoval { nonce, member: member(2), sets: sets.clone() },
        ),
        ("to_server.copy", ToServer::Copy { recovery, learner, sets: sets.clone() }),
        ("to_server.cancel_copy", ToServer::CancelCopy { learner, sets: vec![SET] }),
        ("to_server.hand_over", ToServer::HandOver { to, sets: sets.clone() }),
        ("to_server.resign", ToServer::Resign { sets: sets.clone() }),
        ("to_server.changed", changed(Ok(configuration()))),
        ("to_server.changed.wrong_epoch", changed(Err(WrongEpoch))),
        ("to_server.changed.wrong_role", changed(Err(WrongRole))),
        ("to_server.changed.superseded", changed(Err(Superseded))),
        ("to_server.changed.stale_recovery", changed(Err(StaleRecovery))),
        ("to_server.changed.refused_before", changed(Err(RefusedBefore))),
        ("to_server.changed.not_allowed", changed(Err(NotAllowed))),
        (
            "to_server.confirm_leave",
            ToServer::ConfirmLeave { nonce, member: member(2), sets: sets.clone() },
        ),
        ("to_server.released", ToServer::Released),
        ("to_server.unplaced", ToServer::NotInTarget { sets }),
        ("to_server.metaserver_outdated", refused(RegistrationRefusal::MetaserverOutdated)),
        ("to_server.testify", ToServer::ReportState { round: 5 }),
        ("to_server.quiesce", ToServer::Quiesce),
        ("to_server.halt", ToServer::Halt),
    ]
}
