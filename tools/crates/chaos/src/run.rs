//! One run: start, an undisturbed phase, the faults, healing, and the final reads.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use tandem_client::Client;
use tandem_history::History;
use tandem_local::{Plan, wait};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::apps::{self, Apps};
use crate::audit::{self, Followers, Recording};
use crate::cluster::{Stage, complaints};
use crate::disks::{self, Disks, Syncs};
use crate::judge;
use crate::load::{Load, Sample};
use crate::nemesis::power::CHECKPOINT_LOG;
use crate::nemesis::{Cast, Cuts, Harm, Kind, Nemesis, Schedule, WHOLE, is_whole};
use crate::nodes::Node;
use crate::observer::{self, Observer, RecoverySeen};
use crate::picture;
use crate::relay::{self, Board, Traffic};
use crate::summary::{Summary, seconds};
use crate::timeline::{Record, Timeline};
use crate::topology::Topology;
use crate::verdict::Verdict;
use crate::{Arguments, DiskKind, Engine};

/// The undisturbed phase: at most this long, and at most a sixth of the run.
const CALM_MAX: Duration = Duration::from_secs(8);

/// Attempts to read a key at the end, when no fault is in force.
const LAST_READS_MAX: u32 = 3;

/// The records of a run.
pub struct Outcome {
    pub seed: u64,
    pub key_sets: u16,
    /// When the load began.
    pub begin: Time,
    /// When the faults began.
    pub calm_end: Time,
    /// When the faults ended.
    pub chaos_end: Time,
    /// When the load was asked to end; operations in flight are answered later.
    pub end: Time,
    pub grace: Span,
    pub faults: Vec<Record>,
    /// The results of the power cuts, if there were any.
    pub cuts: Option<Cuts>,
    /// What the run was asked to do and could not, as text.
    pub not_tried: Option<String>,
    pub samples: Vec<Sample>,
    pub fortunes: Vec<observer::Sample>,
    pub recoveries: Vec<RecoverySeen>,
    pub traffic: Traffic,
    pub history: History,
    /// None if the applications could not be controlled.
    pub apps: Option<apps::Report>,
}

/// Does the whole run.
///
/// # Errors
/// The run could not be done; failures of the cluster are in the summary.
pub fn run(arguments: &Arguments, seed: u64, verdict: &Verdict) -> Result<Summary> {
    let folder = &arguments.folder;
    let kinds = arguments.kinds();
    let names: Vec<&str> = kinds.iter().map(|it| it.name()).collect();
    println!(
        "Chaos for {}, seed {seed}: {} servers ({}), {} copies of {} key sets, {} clients; \
         nemesis {}",
        arguments.length_words(),
        arguments.servers,
        arguments.engine_words(seed),
        arguments.replicas,
        arguments.key_sets,
        arguments.clients,
        names.join(",")
    );
    ensure!(
        arguments.replicas <= arguments.servers,
        "{} copies of everything need as many servers",
        arguments.replicas
    );
    ensure!(
        !arguments.cuts_power() || arguments.nemesis == [Kind::Power],
        "power cuts go alone: name no other kind beside them"
    );
    ensure!(
        !arguments.cuts_power() || arguments.engine == Engine::Durable,
        "what is in memory only is gone with the power: leave --engine memory out"
    );
    ensure!(
        arguments.cuts_power() || !(arguments.never_sync || arguments.disks_lie),
        "disks lie about what they have synced where the power is cut: add --nemesis power"
    );
    ensure!(
        arguments.cuts_power() || !arguments.lose_state,
        "the metaserver's state is lost where the power is cut: add --nemesis power"
    );
    tandem_local::scratch::clear(folder)?;
    let history = arguments.history.clone().unwrap_or_else(|| folder.join("history.jsonl"));
    let (outcome, recording) = torture(arguments, seed, &history, verdict)?;
    for line in complaints(&folder.join("logs"))? {
        verdict.note(format!("a log tells of what must not be: {line}"));
    }
    if let Some(apps) = &outcome.apps {
        apps.judge(verdict);
    }
    let findings = judge::judge(&outcome, verdict);
    let audit = recording.map(|it| audit::audit(arguments, &outcome, it, verdict)).transpose()?;
    let summary = Summary::new(arguments, &outcome, &findings, audit.as_ref(), verdict.broken());
    if let Some(path) = &arguments.report {
        std::fs::write(path, picture::draw(&outcome, &findings, &summary))
            .with_context(|| format!("writing {}", path.display()))?;
        println!("  the picture of the run is {}", path.display());
    }
    Ok(summary)
}

/// Builds the network and the cluster, and runs the load under faults. A run that has already
/// failed has no recording to audit.
fn torture(
    arguments: &Arguments,
    seed: u64,
    history: &Path,
    verdict: &Verdict,
) -> Result<(Outcome, Option<Recording>)> {
    let stop = Arc::new(AtomicBool::new(false));
    let board = Board::default();
    let stage = build(arguments, seed, &board)?;
    let (disks, not_tried) = disks_of(arguments, &stage)?;
    stage.start_all()?;
    let observer = Observer::start(stage.connect(Node::Observer)?, verdict.clone(), stop.clone())?;
    wait::until("a whole cluster at the start", WHOLE, || is_whole(&observer.status()?))?;
    stage.watch(verdict.clone(), stop.clone())?;
    let mut load = Load::new(history, arguments.key_sets, seed, verdict.clone())?;
    let followers = Followers::start(arguments, seed, &stage, verdict)?;
    let apps = Apps::start(&stage, &board, verdict, seed, arguments.lose_state)?;
    let begin = clock::now();
    populate(arguments, &stage, &mut load)?;
    let length = Duration::from_secs(u64::from(arguments.seconds));
    let calm = CALM_MAX.min(length / 6);
    std::thread::sleep(calm);
    let calm_end = clock::now();
    let at = seconds(calm_end.since(begin));
    println!("  {at:7.1} s  undisturbed so far: {} operations done", load.done());
    let timeline = Timeline::default();
    let nemesis = Nemesis {
        stage: stage.clone(),
        board: board.clone(),
        observer: observer.clone(),
        timeline: timeline.clone(),
        verdict: verdict.clone(),
        origin: begin,
        stop: stop.clone(),
    };
    let disturbed =
        disturb(arguments, seed, &nemesis, &load, disks.as_ref(), begin + Span::from(length));
    let cuts = disturbed.unwrap_or_else(|error| {
        verdict.note(format!("{error:#}"));
        None
    });
    apps.heal();
    board.heal();
    let chaos_end = clock::now();
    println!("  {:7.1} s  healed", seconds(chaos_end.since(begin)));
    // Lost data never returns, and the failure is already noted.
    let whole = || if verdict.is_broken() { Ok(()) } else { is_whole(&observer.status()?) };
    if let Err(error) = wait::until("a whole cluster at the end", WHOLE, whole) {
        verdict.note(format!("{error:#}"));
    }
    // The sessions end one after the other, so missing writes after this time mean nothing.
    let end = clock::now();
    let samples = load.stop()?;
    let (aged, old) = load.aged_reads();
    println!("  {aged} reads allowed an old value, and {old} got one");
    read_all(&stage, &load, verdict)?;
    let apps = apps.finish().inspect_err(|error| verdict.note(format!("{error:#}"))).ok();
    let recording = Some(followers).filter(|_| !verdict.is_broken()).and_then(|followers| {
        let finished = followers.finish(&stage, load.take_other_writes());
        finished.inspect_err(|error| verdict.note(format!("{error:#}"))).ok()
    });
    stop.store(true, Ordering::Relaxed);
    stage.stop()?;
    let outcome = Outcome {
        seed,
        key_sets: arguments.key_sets,
        begin,
        calm_end,
        chaos_end,
        end,
        grace: stage.config.timing().grace,
        faults: timeline.records(),
        cuts,
        not_tried,
        samples,
        fortunes: observer.samples(),
        recoveries: observer.recoveries(),
        traffic: board.traffic(),
        history: load.close()?,
        apps,
    };
    Ok((outcome, recording))
}

/// Injects faults until `end`, or does the requested power cuts.
fn disturb(
    arguments: &Arguments,
    seed: u64,
    nemesis: &Nemesis,
    load: &Load,
    disks: Option<&Disks>,
    end: Time,
) -> Result<Option<Cuts>> {
    if arguments.cuts_power() {
        let Arguments { rounds, disks_lie: forget_newest, never_sync, lose_state, .. } = *arguments;
        let harm = Harm { forget_newest, never_sync, lose_state };
        return nemesis.cut_power(load, disks, harm, rounds, seed).map(Some);
    }
    let (servers, clients) = (arguments.servers, arguments.clients);
    let durable = arguments.engine == Engine::Durable;
    let cast = Cast { servers, clients, kills: arguments.replicas - 1, durable };
    nemesis.run(Schedule::new(seed, cast, arguments.kinds()), end)?;
    Ok(None)
}

/// The disks whose power will be cut; or none, and a text about what cannot be tested without them.
fn disks_of(arguments: &Arguments, stage: &Stage) -> Result<(Option<Disks>, Option<String>)> {
    if !arguments.cuts_power() {
        return Ok((None, None));
    }
    let made = match arguments.disks {
        DiskKind::Folders => Err(anyhow!("--disks folders")),
        DiskKind::Auto | DiskKind::Images => {
            Disks::make(&stage.config, &arguments.folder.join("disks"))
        }
    };
    match made {
        Ok(disks) => {
            let syncs = if arguments.never_sync { Syncs::Never } else { Syncs::Real };
            stage.set_environment(disks.environment(syncs));
            Ok((Some(disks), None))
        }
        Err(error) if arguments.disks == DiskKind::Images || arguments.never_sync => {
            Err(error.context(format!("no disks of their own: {}", disks::REMEDY)))
        }
        Err(error) => {
            disks::release(&arguments.folder)?;
            let words = format!(
                "the loss of what no disk had synced, because there are no disks of their own \
                 ({error:#}): cuts only killed every process. To try it {}",
                disks::REMEDY
            );
            println!("  NOT tried: {words}");
            Ok((None, Some(words)))
        }
    }
}

/// Adds all clients to the load.
fn populate(arguments: &Arguments, stage: &Stage, load: &mut Load) -> Result<()> {
    for node in (1..=arguments.clients).map(Node::Client) {
        load.join(node, &stage.connect(node)?, arguments.key_sets)?;
    }
    load.join_pinned(Node::Client(1), stage, arguments.key_sets)
}

/// Builds the network with the relay, and the cluster's files.
fn build(arguments: &Arguments, seed: u64, board: &Board) -> Result<Stage> {
    let nodes = Node::all(arguments.servers, arguments.clients);
    let topology = Topology::new(&nodes)?;
    let plan = Plan {
        name: "chaos".to_owned(),
        servers: arguments.servers.into(),
        replicas: arguments.replicas.into(),
        key_sets: arguments.key_sets,
        workers: arguments.workers(seed),
        durable: arguments.engine == Engine::Durable,
        settings: arguments.cuts_power().then(|| CHECKPOINT_LOG.to_owned()).into_iter().collect(),
        ..Plan::default()
    };
    let stage = Stage::create(&arguments.binary, &arguments.folder, topology, plan)?;
    let config = &stage.config;
    let servers = config.servers().iter().flat_map(|it| it.advertise.iter().copied());
    let meta = [config.meta().advertise, config.meta().client_advertise];
    let listening = meta.into_iter().chain(servers).collect();
    topology.on_hub(|| relay::start(board.clone(), listening, seed))??;
    Ok(stage)
}

/// Reads every key once more from a new client, and scans every key set. After a key that does not
/// answer, its key set is not asked again. If the run has failed before, the first such key ends
/// the reads.
fn read_all(stage: &Stage, load: &Load, verdict: &Verdict) -> Result<()> {
    let client: Client = stage.connect(Node::Client(1))?;
    let key_sets = stage.config.key_sets();
    let tries = if verdict.is_broken() { 1 } else { LAST_READS_MAX };
    let mut silent: BTreeSet<KeySet> = BTreeSet::new();
    for key in load.used() {
        let set = placement::key_set(key.as_bytes(), key_sets);
        let mut answered = silent.contains(&set);
        for _ in 0..tries {
            answered = answered || load.read(&client, load.new_process(), &key)?;
        }
        if !answered {
            silent.insert(set);
            verdict.note(format!("at the end '{key}' cannot be read"));
            if tries == 1 {
                return Ok(());
            }
        }
    }
    for set in (0..key_sets).map(KeySet) {
        let mut answered = silent.contains(&set);
        for _ in 0..tries {
            answered = answered || load.scan(&client, set)?;
        }
        if !answered {
            verdict.note(format!("at the end key set {set} cannot be scanned"));
        }
    }
    Ok(())
}
